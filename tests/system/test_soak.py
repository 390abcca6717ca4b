"""Run every kind of waiting job for 30 minutes while workers restart.

The jobs are unique, debounced, limited, batched and scheduled. At the end, every queue
must still be processed and no run may be left waiting.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from uuid import uuid4

import pytest

import actorjobs as aj
from tests.brokers.topologies import forget
from tests.system.apps.soak_app import KEYS, callback, debounced, limited, part, scheduled, unique
from tests.system.support.checker import TERMINAL
from tests.system.support.fleet import Fleet, choose_seed
from tests.system.test_crash import STALL_TIMEOUT, WORKERS, wait_until_finished

SECONDS = float(os.environ.get("ACTORJOBS_SOAK_SECONDS", "1800"))
DISPATCHES_PER_SECOND = 10
"""The dispatch rate per kind of job."""
RESTART_INTERVAL = 15


async def add_batch(app: aj.Runtime, key: int) -> aj.RunHandle[None]:
    """Dispatch a batch and a separate chain, and return the chain's last run."""
    async with app.batch(f"soak {key}", then=callback) as batch:
        await batch.dispatch_many([part.envelope(key=n) for n in range(key)])
    return await aj.chain(part.step(key), part.step(key)).dispatch()


async def restart(fleet: Fleet, rng: random.Random, deadline: float) -> int:
    """Terminate or kill workers at random, and replace them."""
    count = 0
    while (left := deadline - time.monotonic()) > 0:
        await asyncio.sleep(min(left, RESTART_INTERVAL * rng.uniform(0.5, 1.5)))
        process = rng.choice(fleet.processes)
        rng.choice((process.terminate, process.kill))()
        await process.wait()
        count += await fleet.replace_dead()
    return count


@pytest.mark.extended
@pytest.mark.timeout(SECONDS + 2 * STALL_TIMEOUT + 120)
async def test_every_queue_drains_after_long_run_with_restarts(
    postgres_url: str, rabbitmq_server: str, tmp_path: Path
) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    namespace = f"soak-{uuid4().hex[:12]}"
    settings = {"STORE_URL": postgres_url, "BROKER_URL": rabbitmq_server, "NAMESPACE": namespace}
    fleet = Fleet(
        "tests.system.apps.soak_app:runtime", {f"ACTORJOBS_{name}": value for name, value in settings.items()}, tmp_path
    )
    jobs = [unique, debounced, limited, part, callback, scheduled]
    app = aj.Runtime(store=postgres_url, broker=rabbitmq_server, namespace=namespace, jobs=jobs)
    kinds: list[Callable[[int], Awaitable[aj.RunHandle[None]]]] = [
        unique.dispatch,
        debounced.options(delay=0.2).dispatch,
        limited.dispatch,
        lambda key: add_batch(app, key),
    ]

    async def dispatch(kind: Callable[[int], Awaitable[aj.RunHandle[None]]], deadline: float) -> int:
        count = 0
        while time.monotonic() < deadline:
            await kind(rng.randrange(KEYS))
            count += 1
            await asyncio.sleep(rng.expovariate(DISPATCHES_PER_SECOND))
        return count

    try:
        async with app.client():
            for _ in range(WORKERS):
                await fleet.start()
            deadline = time.monotonic() + SECONDS
            async with asyncio.TaskGroup() as tasks:
                restarts = tasks.create_task(restart(fleet, rng, deadline))
                counts = [tasks.create_task(dispatch(kind, deadline)) for kind in kinds]
            try:
                last = [await kind(0) for kind in kinds]
                last += [await app.schedules.run_now(schedule.name) for schedule in await app.schedules.list()]
                finished = [await app.runs.wait(run.id, STALL_TIMEOUT) for run in last]
                for schedule in await app.schedules.list():
                    await app.schedules.pause(schedule.name)
                await wait_until_finished(app, fleet)
                left = [
                    run for state in aj.RunState if state not in TERMINAL for run in await app.runs.list(state=state)
                ]
            finally:
                await fleet.stop()
    finally:
        await forget(rabbitmq_server, namespace)
    print(f"\nseed {seed}: {restarts.result()} restarts, dispatches {[count.result() for count in counts]}")
    assert [run.state for run in finished] == [aj.RunState.SUCCEEDED] * len(last), f"seed {seed}: {finished}"
    assert not left, f"seed {seed}: {[(run.id, run.job, run.state) for run in left]}"
