"""Kill workers at random under load. No run is lost or duplicated, and poison runs are detected."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import time
from pathlib import Path
from uuid import uuid4

import pytest

import actorjobs as aj
from actorjobs.config import EMBEDDED
from tests.brokers.topologies import forget
from tests.support.poison import skip_loss_delays
from tests.system.apps import crash_app
from tests.system.support.checker import TERMINAL, DispatchRecord, find_violations, read_effects, summarize
from tests.system.support.fleet import Fleet, choose_seed

WORKERS = 4
KILL_INTERVAL = 1.5
MIN_KILLS = 3
KILLERS = 2
DISPATCHES_PER_SECOND = 60
SECONDS = float(os.environ.get("ACTORJOBS_CRASH_SECONDS", "10"))
STALL_TIMEOUT = float(os.environ.get("ACTORJOBS_CRASH_STALL_SECONDS", "400"))
"""The seconds without progress after which the remaining runs are considered stuck.

A slow machine needs a long time for all runs, but not for a single one.
"""


async def produce(dispatched: dict[str, DispatchRecord], rng: random.Random, deadline: float, killers: int) -> None:
    """Dispatch a mix of runs, and cancel some of them shortly afterward."""
    while time.monotonic() < deadline:
        kind = "plain"
        options = {}
        payload = crash_app.Work(kind="plain")
        roll = rng.random()
        if killers and roll < 0.01:
            kind = "killer"
            payload = crash_app.Work(kind="killer")
            killers -= 1
        elif roll < 0.2:
            payload = crash_app.Work(kind="plain", seconds=rng.uniform(0.1, 0.8))
        elif roll < 0.3:
            payload = crash_app.Work(kind="plain", failures=rng.choice((1, 2)))
        elif roll < 0.36:
            options = {"delay": rng.uniform(0.5, 5)}
        elif roll < 0.42:
            kind = "canceled"
            options = {"delay": rng.uniform(0.0, 1.0)}
        handle = await crash_app.work.dispatch(payload, **options)
        dispatched[handle.id] = DispatchRecord(kind)
        if kind == "canceled":
            await asyncio.sleep(rng.uniform(0, 0.2))
            run = await handle.cancel()
            dispatched[handle.id] = DispatchRecord(
                kind, canceled_waiting=run.state is aj.RunState.CANCELED and run.attempt == 0
            )
        await asyncio.sleep(rng.expovariate(DISPATCHES_PER_SECOND))


async def kill(fleet: Fleet, rng: random.Random, deadline: float) -> int:
    kills = 0
    while time.monotonic() < deadline or kills < MIN_KILLS:
        await asyncio.sleep(rng.uniform(0.5, 1.5) * KILL_INTERVAL)
        await fleet.replace_dead()
        victim = rng.choice(fleet.processes)
        if victim.returncode is None:
            victim.kill()
            await victim.wait()
            kills += 1
        await fleet.replace_dead()
    return kills


async def wait_until_finished(runtime: aj.Runtime, fleet: Fleet) -> None:
    """Wait until all runs have finished or have stopped making progress.

    The random kills have ended, so the long delays of suspects are skipped.
    """
    before = -1
    deadline = 0.0
    while True:
        await fleet.replace_dead()
        await skip_loss_delays(runtime)
        counts = (await runtime.runs.counts()).states
        left = sum(counts[state] for state in aj.RunState if state not in TERMINAL)
        if left != before:
            before = left
            deadline = time.monotonic() + STALL_TIMEOUT
        if left == 0 or time.monotonic() > deadline:
            return
        await asyncio.sleep(0.3)


@pytest.mark.long
async def test_no_run_is_lost_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    await run_crash_test(system_store_url, EMBEDDED, "default", tmp_path)


@pytest.mark.parametrize(
    ("seconds", "killers"),
    [pytest.param(3, 0, id="short"), pytest.param(SECONDS, KILLERS, id="full", marks=pytest.mark.long)],
)
async def test_no_run_is_lost_on_rabbitmq(
    postgres_url: str, rabbitmq_server: str, tmp_path: Path, seconds: float, killers: int
) -> None:
    namespace = f"crash-{uuid4().hex[:12]}"
    try:
        await run_crash_test(postgres_url, rabbitmq_server, namespace, tmp_path, seconds=seconds, killers=killers)
    finally:
        await forget(rabbitmq_server, namespace)


async def run_crash_test(
    store: str, broker: str, namespace: str, directory: Path, *, seconds: float = SECONDS, killers: int = KILLERS
) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    effects = directory / "effects"
    effects.mkdir()
    settings = {"STORE_URL": store, "BROKER_URL": broker, "NAMESPACE": namespace}
    environment = {f"ACTORJOBS_{name}": value for name, value in settings.items()}
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment | {"CRASH_EFFECTS": str(effects)}, directory)
    dispatched: dict[str, DispatchRecord] = {}
    runtime = aj.Runtime(store=store, broker=broker, namespace=namespace, jobs=[crash_app.work])
    async with runtime.client():
        for _ in range(WORKERS):
            await fleet.start()
        deadline = time.monotonic() + seconds
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(produce(dispatched, rng, deadline, killers))
            kills = tasks.create_task(kill(fleet, rng, deadline))
        try:
            await wait_until_finished(runtime, fleet)
        finally:
            statuses = await fleet.stop()
        runs = {run_id: await runtime.runs.get(run_id) for run_id in dispatched}
        attempts = {run_id: await runtime.runs.attempts(run_id) for run_id in dispatched}
    errors = find_violations(dispatched, runs, attempts, read_effects(effects))
    print(f"\nseed {seed}: {kills.result()} kills, {summarize(runs, attempts)}")
    assert not errors, f"seed {seed}: {len(errors)} violations, including:\n" + "\n".join(errors[:20])
    # A process that is still importing has no signal handler yet.
    assert set(statuses) <= {0, -signal.SIGTERM}, statuses
