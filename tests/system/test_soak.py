"""Half an hour of unique, debounced, limited, batched and scheduled jobs, while workers are restarted: `make soak`. At
the end every queue is served, and nothing waits."""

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
from tests.system.support.fleet import Fleet, seed_of_test
from tests.system.test_crash import IDLE_POLL_INTERVAL, WORKERS, until_all_over

SECONDS = float(os.environ.get("ACTORJOBS_SOAK_SECONDS", "1800"))
DISPATCHES_PER_SECOND = 10
"""Of each kind."""
RESTART_EVERY_SECONDS = 15


async def add_batch(app: aj.Runtime, key: int) -> aj.RunHandle[None]:
    """Returns the last run of a chain beside it."""
    async with app.batch(f"soak {key}", then=callback) as batch:
        await batch.dispatch_many([part.envelope(key=n) for n in range(key)])
    return await aj.chain(part.step(key), part.step(key)).dispatch()


async def restart(fleet: Fleet, dice: random.Random, until: float) -> int:
    """End workers in good order or at once, and replace them."""
    count = 0
    while (left := until - time.monotonic()) > 0:
        await asyncio.sleep(min(left, RESTART_EVERY_SECONDS * dice.uniform(0.5, 1.5)))
        process = dice.choice(fleet.processes)
        dice.choice((process.terminate, process.kill))()
        await process.wait()
        count += await fleet.replace_dead()
    return count


@pytest.mark.soak
@pytest.mark.timeout(SECONDS + 2 * IDLE_POLL_INTERVAL + 120)
async def test_every_queue_is_served_in_the_end(postgres_url: str, rabbitmq_server: str, tmp_path: Path) -> None:
    seed = seed_of_test()
    dice, namespace = random.Random(seed), f"soak-{uuid4().hex[:12]}"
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

    async def dispatch(kind: Callable[[int], Awaitable[aj.RunHandle[None]]], until: float) -> int:
        count = 0
        while time.monotonic() < until:
            await kind(dice.randrange(KEYS))
            count += 1
            await asyncio.sleep(dice.expovariate(DISPATCHES_PER_SECOND))
        return count

    try:
        async with app.client():
            for _ in range(WORKERS):
                await fleet.start()
            until = time.monotonic() + SECONDS
            async with asyncio.TaskGroup() as tasks:
                restarts = tasks.create_task(restart(fleet, dice, until))
                counts = [tasks.create_task(dispatch(kind, until)) for kind in kinds]
            try:
                last = [await kind(0) for kind in kinds]
                last += [await app.schedules.run_now(one.name) for one in await app.schedules.list()]
                ended = [await app.runs.wait(run.id, IDLE_POLL_INTERVAL) for run in last]
                for one in await app.schedules.list():
                    await app.schedules.pause(one.name)
                await until_all_over(app, fleet)
                left = [
                    run for state in aj.RunState if state not in TERMINAL for run in await app.runs.list(state=state)
                ]
            finally:
                await fleet.stop()
    finally:
        await forget(rabbitmq_server, namespace)
    print(f"\nseed {seed}: {restarts.result()} restarts, dispatches {[count.result() for count in counts]}")
    assert [run.state for run in ended] == [aj.RunState.SUCCEEDED] * len(last), f"seed {seed}: {ended}"
    assert not left, f"seed {seed}: {[(run.id, run.job, run.state) for run in left]}"
