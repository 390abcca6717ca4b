"""Kill workers at random while schedules run. Each tick creates one run or counts as missed."""

from __future__ import annotations

import asyncio
import random
import time
from collections import defaultdict
from datetime import datetime, timedelta
from itertools import groupby, takewhile
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._model.timing import MAX_CATCH_UP
from tests.system.apps.schedule_app import NIGHT, FastClock, work
from tests.system.support.fleet import Fleet

WORKERS = 4
SPEED = 240.0
"""The clock's speed, at which four minutes pass per second."""
UNTIL = NIGHT + timedelta(hours=2.5)
TIMES: dict[str, dict[str, Any]] = {
    "often": {"cron": "* * * * *", "tz": "Europe/Berlin"},
    "in-steps": {"cron": "*/7 1-3 * * *", "tz": "Europe/Berlin"},
    "at-fixed-times": {"cron": "0,20,40 1,2,3,4 * * *", "tz": "Europe/Berlin"},
    "every-five-minutes": {"every": 300},
}


@pytest.mark.long
async def test_schedules_survive_dst_change_while_workers_are_killed(tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/runs.db"
    began = time.time()
    seed = time.time_ns() % 1_000_000
    rng = random.Random(seed)
    schedules = [aj.Schedule(name, job=work, misfire="all", **times) for name, times in TIMES.items()]
    environment = {"SCHEDULE_BEGAN": str(began), "SCHEDULE_SPEED": str(SPEED), "ACTORJOBS_STORE_URL": store}
    fleet = Fleet("tests.system.apps.schedule_app:runtime", environment, tmp_path)
    clock = FastClock(began, SPEED)
    async with aj.Runtime(store=store, jobs=[work], clock=clock).client() as runtime:
        first = {schedule.name: (await runtime.schedules.put(schedule)).next_at for schedule in schedules}
        for _ in range(WORKERS):
            await fleet.start()
        kills = 0
        while clock.now() < UNTIL or not kills or not await have_ticked(runtime):
            await asyncio.sleep(rng.uniform(0.2, 1.5))
            started = fleet.started
            if len(started) > 1:  # Otherwise all workers could be starting for longer than catch-up covers.
                victim = rng.choice(started)
                victim.kill()
                await victim.wait()
                kills += 1
            await fleet.replace_dead()
        await fleet.stop()
        ticks = await load_ticks(runtime)
        stored = {schedule.name: schedule for schedule in await runtime.schedules.list()}
    missed = {name: schedule.missed for name, schedule in stored.items()}
    print(f"\nseed {seed}: {kills} kills, {sum(map(len, ticks.values()))} ticks, missed {missed}")
    assert [name for name, schedule in stored.items() if schedule.last_error] == []
    for schedule in schedules:
        created = sorted(ticks[schedule.name])
        begin = first[schedule.name]
        assert begin is not None
        expected = [begin, *takewhile(created[-1].__ge__, schedule.timing.ticks_after(begin))]
        assert created == [tick for tick in expected if tick in created], f"{schedule.name}, seed {seed}"
        assert len(created) + missed[schedule.name] == len(expected), f"{schedule.name}, seed {seed}"
        # Ticks are missed only after all workers were starved of CPU. The latest ticks are then caught up.
        streaks = [(is_created, len(list(group))) for is_created, group in groupby(expected, created.__contains__)]
        assert all(count >= MAX_CATCH_UP for is_created, count in streaks[1:] if is_created), (
            f"{schedule.name}, seed {seed}"
        )


async def have_ticked(runtime: aj.Runtime) -> bool:
    """Return whether every schedule has created a run since the time change."""
    ticks = [schedule.last_tick_at for schedule in await runtime.schedules.list()]
    return all(tick is not None and tick > NIGHT + timedelta(hours=1.5) for tick in ticks)


async def load_ticks(runtime: aj.Runtime) -> dict[str, list[datetime]]:
    """Return the ticks that created a run, by schedule name."""
    ticks = defaultdict[str, list[datetime]](list)
    cursor = None
    is_first = True
    while is_first or cursor is not None:
        page = await runtime.runs.list(limit=1000, cursor=cursor)
        cursor = page.cursor
        is_first = False
        for run in page:
            ticks[run.meta["schedule"]].append(datetime.fromisoformat(run.meta["tick"]))
    return ticks
