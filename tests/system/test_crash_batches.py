"""Batches and chains while worker processes are killed at random: no callback is lost, and none starts twice."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

import actorjobs as aj
from tests.features.test_batches import ended
from tests.system.apps import crash_app
from tests.system.support.fleet import seed_of_test
from tests.system.test_crash import SECONDS, WORKERS, Fleet, kill, until_all_over

DURATION_BUCKETS = 4


async def produce(runtime: aj.Runtime, dice: random.Random, until: float) -> tuple[list[str], list[str]]:
    """Make batches and chains all the time. Returns their ids: those of a chain are of its last step."""
    batches: list[str] = []
    chains: list[str] = []
    done = crash_app.callback
    while time.monotonic() < until:
        name = f"batch {len(batches)}"
        async with (
            runtime.batch(name, then=done, catch=done, finally_=done) as batch,
            batch.batch("in", then=done) as in_,
        ):
            members = [crash_app.part.envelope(n=n, children=dice.choice((0, 0, 1))) for n in range(dice.randint(0, 9))]
            await batch.dispatch_many(members)
            await in_.dispatch(aj.chain(*[crash_app.part.step()] * 2))
        batches += [batch.id, in_.id]
        chains.append((await aj.chain(*(crash_app.part.step() for _ in range(DURATION_BUCKETS))).dispatch()).id)
        await asyncio.sleep(dice.expovariate(20))
    return batches, chains


async def broken(runtime: aj.Runtime, batch_id: str) -> Iterable[str]:
    """What is wrong with a batch and its callbacks."""
    info = await runtime.batches.get(batch_id)
    members = [run async for run in aj.Batch(batch_id, runtime).runs()]
    if info.state != "succeeded" or info.done != info.total:
        return [f"{info}"]
    over = max([run.finished_at for run in members if run.finished_at is not None], default=info.created_at)
    found: list[str] = []
    for word, count in (("then", 1), ("finally", int(info.parent is None)), ("catch", 0)):
        callbacks = await runtime.runs.list(batch=f"{word}:{batch_id}")
        if len(callbacks) != count:
            found.append(f"{info} has {len(callbacks)} callbacks for {word}")
        for run in callbacks:
            succeeded = [one for one in await runtime.runs.attempts(run.id) if one.outcome is aj.Outcome.SUCCEEDED]
            if run.state != "succeeded" or len(succeeded) != 1:
                found.append(f"{word} of {info} is {run.state} after {run.attempt} attempts")
            elif run.available_at < over or run.result != len(members):
                found.append(
                    f"{word} of {info} saw {run.result} of {len(members)} runs, {run.available_at - over} late"
                )
    return found


@pytest.mark.long
async def test_every_callback_comes_once_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    seed = seed_of_test()
    dice = random.Random(seed)
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "CRASH_EFFECTS": str(tmp_path)}
    environment["ACTORJOBS_COUNT_LOST_ATTEMPTS"] = "false"  # a run that is hit five times in a row is not to blame
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment, tmp_path)
    runtime = aj.Runtime(store=system_store_url, jobs=[crash_app.part, crash_app.callback])
    async with runtime.client():
        for _ in range(WORKERS):
            await fleet.start()
        until = time.monotonic() + SECONDS
        async with asyncio.TaskGroup() as tasks:
            produced = tasks.create_task(produce(runtime, dice, until))
            kills = tasks.create_task(kill(fleet, dice, until))
        batches, chains = produced.result()
        try:
            await until_all_over(runtime, fleet)
            for batch_id in batches:  # callbacks come to exist when they are due
                await ended(runtime, aj.Batch(batch_id, runtime))
            wrong = [words for batch_id in batches for words in await broken(runtime, batch_id)]
            runs = [await runtime.runs.get(run_id) for run_id in chains]
            wrong += [f"chain {run.id} is {run.state}: {run.result}" for run in runs if run.result != DURATION_BUCKETS]
        finally:
            await fleet.stop()
    print(f"\nseed {seed}: {kills.result()} kills, {len(batches)} batches, {len(chains)} chains")
    assert not wrong, f"seed {seed}: {len(wrong)} promises broken, among them:\n" + "\n".join(wrong[:20])
