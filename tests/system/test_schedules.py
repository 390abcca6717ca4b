"""Four worker processes, killed at random moments: each tick makes one run, or is counted as missed."""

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
from tests.system.apps.schedule_app import NIGHT, QuickClock, work
from tests.system.support.fleet import Fleet

WORKERS = 4
SPEED = 240.0
"""In a second four minutes pass."""
UNTIL = NIGHT + timedelta(hours=2.5)
TIMES: dict[str, dict[str, Any]] = {
    "often": {"cron": "* * * * *", "tz": "Europe/Berlin"},
    "in-steps": {"cron": "*/7 1-3 * * *", "tz": "Europe/Berlin"},
    "at-fixed-times": {"cron": "0,20,40 1,2,3,4 * * *", "tz": "Europe/Berlin"},
    "every-five-minutes": {"every": 300},
}


@pytest.mark.long
async def test_the_clocks_change_while_workers_are_killed(tmp_path: Path) -> None:
    store, began, dice = f"sqlite:///{tmp_path}/runs.db", time.time(), random.Random(seed := time.time_ns() % 1_000_000)
    schedules = [aj.Schedule(name, job=work, misfire="all", **times) for name, times in TIMES.items()]
    environment = {"SCHEDULE_BEGAN": str(began), "SCHEDULE_SPEED": str(SPEED), "ACTORJOBS_STORE_URL": store}
    fleet, clock = Fleet("tests.system.apps.schedule_app:runtime", environment, tmp_path), QuickClock(began, SPEED)
    async with aj.Runtime(store=store, jobs=[work], clock=clock).client() as runtime:
        first = {one.name: (await runtime.schedules.put(one)).next_at for one in schedules}
        for _ in range(WORKERS):
            await fleet.start()
        kills = 0
        while clock.now() < UNTIL or not kills or not await have_ticked(runtime):
            await asyncio.sleep(dice.uniform(0.2, 1.5))
            at_work = fleet.in_flight
            if len(at_work) > 1:  # all could be starting for longer than missed ticks are made up
                victim = dice.choice(at_work)
                victim.kill()
                await victim.wait()
                kills += 1
            await fleet.replace_dead()
        await fleet.stop()
        ticks, told = await ticks_of(runtime), {one.name: one for one in await runtime.schedules.list()}
    missed = {name: one.missed for name, one in told.items()}
    print(f"\nseed {seed}: {kills} kills, {sum(map(len, ticks.values()))} ticks, missed {missed}")
    assert [name for name, one in told.items() if one.last_error] == []
    for schedule in schedules:
        made, begin = sorted(ticks[schedule.name]), first[schedule.name]
        assert begin is not None
        expected = [begin, *takewhile(made[-1].__ge__, schedule.timing.ticks_after(begin))]
        assert made == [tick for tick in expected if tick in made], f"{schedule.name}, seed {seed}"
        assert len(made) + missed[schedule.name] == len(expected), f"{schedule.name}, seed {seed}"
        # Ticks are missed only when no worker has had the processor for long: then the latest are made up.
        in_a_row = [(is_made, len([*some])) for is_made, some in groupby(expected, made.__contains__)]
        assert all(count >= MAX_CATCH_UP for is_made, count in in_a_row[1:] if is_made), f"{schedule.name}, seed {seed}"


async def have_ticked(runtime: aj.Runtime) -> bool:
    """Whether each schedule has made a run after the clocks had changed."""
    ticks = [one.last_tick_at for one in await runtime.schedules.list()]
    return all(tick is not None and tick > NIGHT + timedelta(hours=1.5) for tick in ticks)


async def ticks_of(runtime: aj.Runtime) -> dict[str, list[datetime]]:
    """The ticks for which each schedule made a run."""
    ticks, cursor, is_first = defaultdict[str, list[datetime]](list), None, True
    while is_first or cursor is not None:
        page = await runtime.runs.list(limit=1000, cursor=cursor)
        cursor, is_first = page.cursor, False
        for run in page:
            ticks[run.meta["schedule"]].append(datetime.fromisoformat(run.meta["tick"]))
    return ticks
