"""Jobs with deferred annotations (Python 3.14 and later, no `__future__` import)."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from pydantic import BaseModel
from typing_extensions import TypeAliasType

import actorjobs as aj

if TYPE_CHECKING:
    from tests.jobs.declare.test_function import Services


class Welcome(BaseModel):
    email: str


Mail = TypeAliasType("Mail", Welcome)


def define_with_unknown_services() -> Any:
    @aj.job("late:services")
    def send(payload: Mail, ctx: aj.JobContext[Services]) -> None: ...

    return send


def define_class_with_unknown_services() -> Any:
    class Send(aj.Job[Mail, None]):
        name = "late:class"

        async def perform(self, payload: Mail, ctx: aj.JobContext[Services]) -> None: ...

    return Send


def open_with_unknown_services() -> aj.Runtime:
    async def timed(ctx: aj.JobContext[Services], call_next: Any) -> Any: ...

    @asynccontextmanager
    async def services() -> AsyncGenerator[Services]:
        yield None  # type: ignore[misc]

    return aj.Runtime(jobs=[], middleware=[timed], context=services)


def define_with_unknown_payload() -> Any:
    @aj.job("late:payload")
    def send(payload: Services) -> None: ...

    return send
