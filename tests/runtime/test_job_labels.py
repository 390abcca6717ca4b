"""Tests for the job metadata that workers publish to clients without the app."""

from __future__ import annotations

from typing import Annotated

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._admin.operators.titles import JobLabels
from actorjobs._codec.redaction import REDACTED
from actorjobs._runtime.runtime import get_admin, get_definitions
from tests.conftest import MakeRuntime


class Confirmation(BaseModel):
    order_id: int
    pin: Annotated[str, Field(repr=False)]


@aj.job("mail:confirm", title="order confirmation", display_fields=["order_id", "customer"])
async def confirm(order_id: int, customer: str, pin: Annotated[str, Field(repr=False)]) -> None: ...


@aj.job("mail:other")
async def other(payload: Confirmation) -> None: ...


@pytest.mark.slow
async def test_job_labels_come_from_worker_metadata(make_runtime: MakeRuntime) -> None:
    async with make_runtime(confirm, other) as runtime, make_runtime().client() as client:
        workers = await client.store.workers.list()
        for labels in (JobLabels(get_definitions(client), workers), JobLabels(get_definitions(runtime), ())):
            assert (labels.title("mail:confirm"), [*labels.display_fields("mail:confirm")]) == (
                "order confirmation",
                ["order_id", "customer"],
            )
            for job in ("mail:other", "mail:nowhere"):
                assert (labels.title(job), [*labels.display_fields(job)]) == (None, [])


async def test_secret_fields_are_redacted_without_the_definition(make_runtime: MakeRuntime) -> None:
    async with make_runtime(confirm), make_runtime().client() as client:
        redactors = await get_admin(client).reports.redactors()
        assert redactors.for_job("mail:confirm").content({"pin": "1234", "order_id": 7}) == {
            "pin": REDACTED,
            "order_id": 7,
        }
