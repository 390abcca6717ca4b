"""Policies and limits apply to the compact envelopes of a bulk dispatch as they do to any others."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime

ROWS = [{"number": number} for number in range(6)]


class Imports:
    """A job that takes ten seconds, and records its order and its concurrency per tenant."""

    def __init__(self, **options: Any) -> None:
        self.clock = aj.VirtualClock()
        self.started: list[tuple[str | None, int]] = []
        self.peak = Counter[str | None]()
        running = Counter[str | None]()

        @aj.job("bulk:import", **options)
        async def job(ctx: aj.JobContext, number: int) -> None:
            self.started.append((ctx.tenant, number))
            running[ctx.tenant] += 1
            self.peak |= running
            await self.clock.sleep(10)
            running[ctx.tenant] -= 1

        self.job = job

    async def dispatch_and_drain(self, runtime: aj.Runtime, **options: Any) -> None:
        with aj.tenant("acme"):
            await runtime.dispatch_many(self.job.options(**options).envelopes(ROWS))
        with aj.tenant("globex"):
            async with runtime.store.engine.begin() as tx:
                await runtime.dispatch_many(self.job.options(**options).envelopes(ROWS), tx=tx)
        await self.clock.advance(200)
        assert len(self.started) == 2 * len(ROWS)


async def test_policy_sees_every_envelope_before_anything_is_stored(make_runtime: MakeRuntime, every_url: str) -> None:
    seen: list[tuple[str, int]] = []

    class Policy:
        async def allows(self, access: aj.types.Access) -> bool:
            if access.envelope is None:
                return True
            await asyncio.sleep(0)
            number: int = access.envelope.payload["number"]
            seen.append((access.envelope.id, number))
            return number != 4

    job = Imports().job
    async with make_runtime(job, store=every_url, policy=Policy()).client() as runtime:
        with pytest.raises(aj.errors.PolicyDenied, match=r"^Envelope 4: "):
            await runtime.dispatch_many(job.envelopes(ROWS))
        assert list(await runtime.runs.list()) == []
        seen.clear()
        await runtime.dispatch_many(job.envelopes(ROWS[:4]))
        stored = [(run.id, run.payload["number"]) for run in await runtime.runs.list()]
    assert sorted(seen) == sorted(stored)
    assert [number for _, number in seen] == [0, 1, 2, 3]


@pytest.mark.slow_variants
async def test_error_of_a_limit_key_is_numbered_without_its_cause(make_runtime: MakeRuntime) -> None:
    refusal = aj.PayloadInvalid("The row has no account.")

    def find_account(payload: Any) -> str:
        raise refusal from ValueError("The token is hunter2.")

    job = Imports(limits=aj.Concurrency(1, by=find_account)).job
    async with make_runtime(job).client() as runtime:
        for _ in range(2):
            with pytest.raises(aj.PayloadInvalid, match=r"^Envelope 0: The row has no account\.$") as raised:
                await runtime.dispatch_many(job.envelopes(ROWS))
            assert (raised.value.__cause__, raised.value.__suppress_context__) == (None, True)


@pytest.mark.slow_variants
@pytest.mark.parametrize("key", ["tenant", "job=bulk:import", "queue=default"])
async def test_cap_applies(make_runtime: MakeRuntime, every_url: str, key: str) -> None:
    imports = Imports()
    async with make_runtime(imports.job, store=every_url, clock=imports.clock) as runtime:
        await runtime.limits.set(key, concurrency=2)
        await imports.dispatch_and_drain(runtime)
    assert imports.peak == {"acme": 2, "globex": 2}


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("limit", "peak"),
    [(aj.Ordered(by="tenant"), 1), (aj.Concurrency(2), 2), (aj.Concurrency(1, by="number"), len(ROWS))],
    ids=["tenant", "job", "payload"],
)
async def test_limit_of_the_job_applies_in_another_queue(
    make_runtime: MakeRuntime, every_url: str, limit: Any, peak: int
) -> None:
    imports = Imports(limits=[limit])
    async with make_runtime(imports.job, store=every_url, clock=imports.clock, queues={"other": 20}) as runtime:
        await imports.dispatch_and_drain(runtime, queue="other")
    assert imports.peak == {"acme": peak, "globex": peak}
    if isinstance(limit, aj.Ordered):
        assert [number for tenant, number in imports.started if tenant == "globex"] == list(range(len(ROWS)))
