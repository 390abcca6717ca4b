"""Four worker processes, killed at random moments under load: nothing is lost or doubled, and poison is found."""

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
from tests.system.apps import crash_app
from tests.system.support.checker import TERMINAL, Told, read_effects, summary, violations
from tests.system.support.fleet import Fleet, seed_of_test

WORKERS = 4
KILL_EVERY_SECONDS = 1.5
LEAST_KILLS = 3
KILLERS = 2
DISPATCHES_PER_SECOND = 60
SECONDS = float(os.environ.get("ACTORJOBS_CRASH_SECONDS", "10"))
IDLE_POLL_INTERVAL = float(os.environ.get("ACTORJOBS_CRASH_QUIET", "400"))
"""Runs of which none ends for so long stand still. A slow machine takes long for all of them, but not for one."""


async def produce(told: dict[str, Told], dice: random.Random, until: float, killers: int) -> None:
    """Dispatch a mix of work; now and then cancel what was just asked for."""
    while time.monotonic() < until:
        kind, options, payload = "plain", {}, crash_app.Work(kind="plain")
        roll = dice.random()
        if killers and roll < 0.01:
            kind, payload, killers = "killer", crash_app.Work(kind="killer"), killers - 1
        elif roll < 0.2:
            payload = crash_app.Work(kind="plain", seconds=dice.uniform(0.1, 0.8))
        elif roll < 0.3:
            payload = crash_app.Work(kind="plain", failures=dice.choice((1, 2)))
        elif roll < 0.36:
            options = {"delay": dice.uniform(0.5, 5)}
        elif roll < 0.42:
            kind, options = "canceled", {"delay": dice.uniform(0.0, 1.0)}
        handle = await crash_app.work.dispatch(payload, **options)
        told[handle.id] = Told(kind)
        if kind == "canceled":
            await asyncio.sleep(dice.uniform(0, 0.2))
            run = await handle.cancel()
            told[handle.id] = Told(kind, canceled_waiting=run.state is aj.RunState.CANCELED and run.attempt == 0)
        await asyncio.sleep(dice.expovariate(DISPATCHES_PER_SECOND))


async def kill(fleet: Fleet, dice: random.Random, until: float) -> int:
    kills = 0
    while time.monotonic() < until or kills < LEAST_KILLS:
        await asyncio.sleep(dice.uniform(0.5, 1.5) * KILL_EVERY_SECONDS)
        await fleet.replace_dead()
        victim = dice.choice(fleet.processes)
        if victim.returncode is None:
            victim.kill()
            await victim.wait()
            kills += 1
        await fleet.replace_dead()
    return kills


async def until_all_over(runtime: aj.Runtime, fleet: Fleet) -> None:
    """Return when all runs are over, or stand still."""
    before, deadline = -1, 0.0
    while True:
        await fleet.replace_dead()
        counts = await runtime.runs.count_by_state()
        left = sum(counts[state] for state in aj.RunState if state not in TERMINAL)
        if left != before:
            before, deadline = left, time.monotonic() + IDLE_POLL_INTERVAL
        if left == 0 or time.monotonic() > deadline:
            return
        await asyncio.sleep(0.3)


@pytest.mark.long
async def test_nothing_is_lost_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    await crash(system_store_url, EMBEDDED, "default", tmp_path)


@pytest.mark.system
@pytest.mark.parametrize(
    ("seconds", "killers"),
    # A run that kills its worker takes half a minute of backoff to become poison.
    [pytest.param(3, 0, id="short"), pytest.param(SECONDS, KILLERS, id="full", marks=pytest.mark.long)],
)
async def test_nothing_is_lost_on_rabbitmq(
    postgres_url: str, rabbitmq_server: str, tmp_path: Path, seconds: float, killers: int
) -> None:
    namespace = f"crash-{uuid4().hex[:12]}"
    try:
        await crash(postgres_url, rabbitmq_server, namespace, tmp_path, seconds=seconds, killers=killers)
    finally:
        await forget(rabbitmq_server, namespace)


async def crash(
    store: str, broker: str, namespace: str, folder: Path, *, seconds: float = SECONDS, killers: int = KILLERS
) -> None:
    seed = seed_of_test()
    dice = random.Random(seed)
    effects = folder / "effects"
    effects.mkdir()
    settings = {"STORE_URL": store, "BROKER_URL": broker, "NAMESPACE": namespace}
    environment = {f"ACTORJOBS_{name}": value for name, value in settings.items()}
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment | {"CRASH_EFFECTS": str(effects)}, folder)
    told: dict[str, Told] = {}
    runtime = aj.Runtime(store=store, broker=broker, namespace=namespace, jobs=[crash_app.work])
    async with runtime.client():
        for _ in range(WORKERS):
            await fleet.start()
        until = time.monotonic() + seconds
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(produce(told, dice, until, killers))
            kills = tasks.create_task(kill(fleet, dice, until))
        try:
            await until_all_over(runtime, fleet)
        finally:
            statuses = await fleet.stop()
        runs = {run_id: await runtime.runs.get(run_id) for run_id in told}
        attempts = {run_id: await runtime.runs.attempts(run_id) for run_id in told}
    broken = violations(told, runs, attempts, read_effects(effects))
    print(f"\nseed {seed}: {kills.result()} kills, {summary(runs, attempts)}")
    assert not broken, f"seed {seed}: {len(broken)} promises broken, among them:\n" + "\n".join(broken[:20])
    # A process that is still importing when the signal comes has nothing to drain.
    assert set(statuses) <= {0, -signal.SIGTERM}, statuses
