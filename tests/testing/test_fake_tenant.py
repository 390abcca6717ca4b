"""Tests that a directly called handler sees the tenant of its fake context."""

from __future__ import annotations

import asyncio

from pydantic import BaseModel

import actorjobs as aj
from actorjobs.testing import fake_context


class Empty(BaseModel):
    pass


@aj.job("tenant:async")
async def on_loop(ctx: aj.JobContext) -> str | None:
    await asyncio.sleep(0)
    return aj.current_tenant()


@aj.job("tenant:sync")
def in_thread(ctx: aj.JobContext) -> str | None:
    return aj.current_tenant()


class Base(aj.Job[Empty, str | None]):
    async def perform(self, payload: Empty, ctx: aj.JobContext) -> str | None:
        return aj.current_tenant()


class Inherits(Base):
    name = "tenant:class"


async def test_every_kind_of_job_sees_the_tenant() -> None:
    ctx = fake_context(tenant="acme")
    assert aj.current_tenant() is None
    assert await on_loop(ctx) == "acme"
    assert in_thread(ctx=ctx) == "acme"
    assert await Inherits().perform(Empty(), ctx) == "acme"
    assert aj.current_tenant() is None


async def test_a_context_without_a_tenant_keeps_the_current_one() -> None:
    with aj.tenant("outer"):
        assert await on_loop(fake_context()) == "outer"
