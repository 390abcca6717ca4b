"""Kill workers at random while batches and chains run. No callback is lost or duplicated."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

import actorjobs as aj
from tests.features.batches.test_batches import ended
from tests.system.apps import crash_app
from tests.system.support.fleet import choose_seed
from tests.system.test_crash import SECONDS, WORKERS, Fleet, kill, wait_until_finished

CHAIN_LENGTH = 4


async def produce(runtime: aj.Runtime, rng: random.Random, deadline: float) -> tuple[list[str], list[str]]:
    """Create batches and chains until the deadline.

    Return the IDs of the batches and of the last link of each chain.
    """
    batches: list[str] = []
    chains: list[str] = []
    callback = crash_app.callback
    first, link = crash_app.part.step(0), crash_app.part.step()
    while time.monotonic() < deadline:
        name = f"batch {len(batches)}"
        async with (
            runtime.batch(name, then=callback, catch=callback, finally_=callback) as batch,
            batch.batch("in", then=callback) as inner,
        ):
            members = [crash_app.part.envelope(n=n, children=rng.choice((0, 0, 1))) for n in range(rng.randint(0, 9))]
            await batch.dispatch_many(members)
            await inner.dispatch(aj.chain(first, link))
        batches += [batch.id, inner.id]
        chains.append((await aj.chain(first, *[link] * (CHAIN_LENGTH - 1)).dispatch()).id)
        await asyncio.sleep(rng.expovariate(20))
    return batches, chains


async def check_batch(runtime: aj.Runtime, batch_id: str) -> Iterable[str]:
    """Return the violations in a batch and its callbacks."""
    info = await runtime.batches.get(batch_id)
    members = [run async for run in aj.types.Batch(batch_id, runtime).runs()]
    if info.state != "succeeded" or info.done != info.total:
        return [f"{info}"]
    finished_at = max([run.finished_at for run in members if run.finished_at is not None], default=info.created_at)
    # Both batches include the inner chain, of whose two links a callback sees only the last.
    expected = len(members) - 1 if info.parent is None else 1
    errors: list[str] = []
    for kind, count in (("then", 1), ("finally", int(info.parent is None)), ("catch", 0)):
        callbacks = await runtime.runs.list(batch=f"{kind}:{batch_id}")
        if len(callbacks) != count:
            errors.append(f"{info} has {len(callbacks)} callbacks for {kind}")
        for run in callbacks:
            succeeded = [
                attempt
                for attempt in await runtime.runs.attempts(run.id)
                if attempt.outcome is aj.types.Outcome.SUCCEEDED
            ]
            if run.state != "succeeded" or len(succeeded) != 1:
                errors.append(f"{kind} of {info} is {run.state} after {run.attempt} attempts")
            elif run.available_at < finished_at or run.result != expected:
                errors.append(
                    f"{kind} of {info} saw {run.result} of {expected} runs, {run.available_at - finished_at} late"
                )
    return errors


@pytest.mark.long
async def test_each_callback_runs_once_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "CRASH_EFFECTS": str(tmp_path)}
    environment["ACTORJOBS_COUNT_LOST_ATTEMPTS"] = "false"  # Random kills must not poison a run.
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment, tmp_path)
    runtime = aj.Runtime(store=system_store_url, jobs=[crash_app.part, crash_app.callback])
    async with runtime.client():
        for _ in range(WORKERS):
            await fleet.start()
        deadline = time.monotonic() + SECONDS
        async with asyncio.TaskGroup() as tasks:
            produced = tasks.create_task(produce(runtime, rng, deadline))
            kills = tasks.create_task(kill(fleet, rng, deadline))
        batches, chains = produced.result()
        try:
            await wait_until_finished(runtime, fleet)
            for batch_id in batches:  # Callback runs are created only when they are due.
                await ended(runtime, aj.types.Batch(batch_id, runtime))
            errors = [error for batch_id in batches for error in await check_batch(runtime, batch_id)]
            runs = [await runtime.runs.get(run_id) for run_id in chains]
            errors += [f"chain {run.id} is {run.state}: {run.result}" for run in runs if run.result != CHAIN_LENGTH]
        finally:
            await fleet.stop()
    print(f"\nseed {seed}: {kills.result()} kills, {len(batches)} batches, {len(chains)} chains")
    assert not errors, f"seed {seed}: {len(errors)} violations, including:\n" + "\n".join(errors[:20])
