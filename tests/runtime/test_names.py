"""What workers say of their jobs to a process that does not have the application."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._codec.redaction import REDACTED
from actorjobs._runtime.redaction import RedactorRegistry
from actorjobs._runtime.titles import JobLabels
from tests.conftest import MakeRuntime


class Confirmation(BaseModel):
    order_id: int
    pin: Annotated[str, Field(repr=False)]


@aj.job("mail:confirm", title="order confirmation", display_fields=["order_id", "customer"], aliases=["mail:old"])
async def confirm(order_id: int, customer: str, pin: Annotated[str, Field(repr=False)]) -> None: ...


@aj.job("mail:other")
async def other(payload: Confirmation) -> None: ...


async def test_what_people_call_a_job_is_known_from_the_workers(make_runtime: MakeRuntime) -> None:
    async with make_runtime(confirm, other) as runtime, make_runtime().client() as client:
        workers = await client.store.workers.list()
        for names in (JobLabels(client, workers), JobLabels(runtime, ())):
            for job in ("mail:confirm", "mail:old"):
                assert (names.title(job), [*names.display_fields(job)]) == (
                    "order confirmation",
                    ["order_id", "customer"],
                )
            for job in ("mail:other", "mail:nowhere"):
                assert (names.title(job), [*names.display_fields(job)]) == (None, [])


async def test_what_is_secret_is_known_under_old_names_too(make_runtime: MakeRuntime) -> None:
    async with make_runtime(confirm), make_runtime().client() as client:
        redactors = await RedactorRegistry(client).refresh()
        for job in ("mail:confirm", "mail:old"):
            assert redactors.for_job(job).content({"pin": "1234", "order_id": 7}) == {"pin": REDACTED, "order_id": 7}
