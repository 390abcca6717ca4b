"""Members of string enums, which stand for their values in every kind of name."""

from __future__ import annotations

from enum import Enum, StrEnum
from functools import partial
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness


@pytest.mark.slow_variants
@pytest.mark.parametrize("create_enum", [partial(Enum, type=str), StrEnum], ids=["mixin", "StrEnum"])
async def test_member_is_stored_and_found_as_its_value(every_url: str, create_enum: Any) -> None:
    name = create_enum("Name", {"MEMBER": "mail"}).MEMBER

    @aj.job(
        name,
        queue=name,
        tags={name},
        routing_keys=[name],
        display_fields=[name],
        messages={name: int},
        unique=aj.Unique(by=[name]),
        limits=[aj.Concurrency(1, by=name, key=name), aj.Rate(100, by=lambda _: name, key="computed")],
    )
    async def send(ctx: aj.DurableContext, mail: str) -> int:
        with ctx.scope(name):
            await ctx.step(name, int)
        await ctx.step(name, int)
        await ctx.sleep(name, 1)
        return await ctx.wait_for(name)

    queues = {name: aj.Queue(fair_by=name, weights={name: 2})}
    schedule = aj.Schedule(name, job=send, payload={name: "scheduled"}, cron="0 0 29 2 *")
    async with JobHarness(send, store=every_url, namespace=name, queues=queues, schedules=[schedule]) as harness:
        runtime = harness.runtime
        job = send.options(tenant=name, idempotency_key=name, meta={name: {name: name}})
        handle = await job.dispatch(name)
        await runtime.runs.send(job.key(name), name, 7, key=name)
        await harness.advance(2)
        assert await handle.result() == 7

        filters = dict.fromkeys(["job", "queue", "tenant", "tag", "idempotency_key"], name)
        [run] = await runtime.runs.list(**filters, payload={name: name})
        with aj.acting_as(name):
            await runtime.queues.pause(name, reason=name)
            await runtime.schedules.pause(name, reason=name)
            await runtime.limits.pause(name)
            await runtime.runs.replay(run.id, again=True)
        async with runtime.batch(name, key=name):
            pass
        stored = [
            await runtime.runs.list(),
            await runtime.runs.steps(run.id),
            await runtime.batches.list(name=name),
            await runtime.queues.list(),
            await runtime.schedules.get(name),
            await runtime.limits.list(),
            await runtime.audit.list(principal=name),
            runtime.settings.namespace,
        ]
        assert all(stored)
        assert "MEMBER" not in repr(stored)
