"""The names, keys, and arguments of a durable context's operations."""

from __future__ import annotations

from datetime import datetime
from uuid import UUID

import pytest

import actorjobs as aj
from actorjobs._jobs.durable.context import MAX_NAME_LENGTH
from actorjobs.errors import InvalidOption
from actorjobs.testing import fake_context
from tests.jobs.durable.support import Attempt, Handler


def test_uuid_depends_on_the_job_tenant_key_and_name() -> None:
    fields = {"job": "a", "tenant": "a", "idempotency_key": "a"}
    ctx = fake_context(**fields)
    others = [fake_context(**fields | {name: "b"}).uuid("id") for name in fields]
    with ctx.scope(1):
        others.append(ctx.uuid("id"))
    assert len({ctx.uuid("id"), ctx.uuid("other"), *others}) == 6
    assert ctx.uuid("id") == fake_context(**fields).uuid("id")


async def test_scopes_prefix_operations_but_not_messages() -> None:
    attempt = Attempt(messages={"m": [1]})

    async def handler(ctx: aj.DurableContext) -> None:
        with ctx.scope(7), ctx.scope(UUID(int=1)):
            await ctx.wait_for("m")
        await attempt.step("a" * MAX_NAME_LENGTH)

    await attempt.run(handler)
    assert attempt.states == {f"7/{UUID(int=1)}/wait_for(m)": "done", "a" * MAX_NAME_LENGTH: "done"}


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda ctx: ctx.sleep("a" * (MAX_NAME_LENGTH - 1), 1), "with its scope"),
        (lambda ctx: ctx.sleep("a", datetime.fromisoformat("2030-01-01")), "timezone-aware"),
        (lambda ctx: ctx.step("a", None), "Expected a function"),
        (lambda ctx: ctx.dispatch("a"), "Expected a job"),
        (lambda ctx: ctx.wait_any("a"), "needs messages or runs"),
        (lambda ctx: ctx.wait_for(aj.RunHandle(ctx.run_id, job="a", decode=str)), "cannot wait for itself"),
        (lambda ctx: ctx.gather(1), "Expected coroutines"),
        (lambda ctx: ctx.record_step_in(None), "inside a step"),
    ],
)
async def test_invalid_argument_is_rejected(call: Handler, message: str) -> None:
    ctx = fake_context()
    with ctx.scope("s"), pytest.raises(InvalidOption, match=message):
        await call(ctx)
