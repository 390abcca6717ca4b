"""Run pairs of commands concurrently on the database servers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import combinations_with_replacement
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.recovery.shop import JOBS, Shop, charge, effects, failing, order, price, saga

pytestmark = pytest.mark.long

Command = Callable[[aj.Runtime, str, str], Awaitable[object]]
"""A function of the runtime, the ID of a dead letter, and the tenant of its scenario."""

COMMANDS: dict[str, Command] = {
    "retry": lambda runtime, run_id, _: runtime.runs.retry(run_id),
    "replay": lambda runtime, run_id, _: runtime.runs.replay(run_id),
    "cancel": lambda runtime, run_id, _: runtime.runs.cancel(run_id, children=True),
    "delete": lambda runtime, run_id, _: runtime.runs.delete(run_id),
    "retry all": lambda runtime, _, tenant: runtime.runs.retry_many(tenant=tenant),
    "replay all": lambda runtime, _, tenant: runtime.runs.replay_many(tenant=tenant),
    "cancel all": lambda runtime, _, tenant: runtime.runs.cancel_many(tenant=tenant),
    "delete all": lambda runtime, _, tenant: runtime.runs.delete_many(tenant=tenant, state="dead_lettered"),
}
REFUSALS = (aj.RunStateConflict, aj.DuplicateRun, aj.RunNotFound)


async def start_batch(runtime: aj.Runtime) -> aj.RunHandle[Any]:
    async with runtime.batch("order", then=charge.envelope("ship")) as batch:
        await batch.dispatch(charge, "b")
        return await batch.dispatch(charge, "a")


APPLICATIONS: dict[str, Callable[[aj.Runtime], Awaitable[aj.RunHandle[Any]]]] = {
    "keyed": lambda _: charge.options(idempotency_key="k").dispatch("a"),
    "parent": lambda _: order.dispatch(["a", "b"]),
    "saga": lambda _: saga.dispatch(),
    "batch": start_batch,
    "latest": lambda _: price.dispatch(1, "a"),
}


@pytest.mark.parametrize("application", APPLICATIONS)
async def test_concurrent_commands_repeat_no_effect(any_url: str, application: str) -> None:
    start = APPLICATIONS[application]

    async def redeliver(runtime: aj.Runtime, _: str, tenant: str) -> None:
        with aj.tenant(tenant):
            await runtime.dispatch(charge.options(idempotency_key="k"), "a")

    async def apply(command: Command, runtime: aj.Runtime, run_id: str, tenant: str) -> None:
        with suppress(*REFUSALS):
            await command(runtime, run_id, tenant)

    commands = COMMANDS | ({"redeliver": redeliver} if application == "keyed" else {})
    async with JobHarness(*JOBS, store=any_url, namespace="races") as harness:
        shop = Shop(harness)
        # The second operator has connections and transactions of its own.
        async with aj.Runtime(store=any_url, jobs=JOBS, namespace="races", clock=shop.clock).client() as other:
            for number, names in enumerate(combinations_with_replacement(commands, 2)):
                tenant = f"tenant-{number}"
                with aj.tenant(tenant), shop.runtime.override():
                    failing.update({"a", "b", "ship"})
                    handle = await shop.fail(start(shop.runtime))
                effects.clear()
                await shop.runtime.queues.pause("default")
                await shop.work()
                pairs = zip(names, (shop.runtime, other), strict=True)
                await asyncio.gather(*(apply(commands[name], runtime, handle.id, tenant) for name, runtime in pairs))
                await shop.runtime.queues.resume("default")
                await shop.work()
                await shop.runs.retry_many(tenant=tenant)
                await shop.work()
                assert len(effects) == len(set(effects)), (names, effects)
                assert not {"ship", "refund"} <= set(effects), names
                if application in ("parent", "batch") and "ship" in effects:
                    assert {"a", "b"} <= set(effects), names
