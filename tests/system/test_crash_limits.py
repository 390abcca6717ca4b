"""Limits while worker processes are killed at random: never more at work than allowed, and nothing waits for ever."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime
from pathlib import Path

import pytest
from sqlalchemy import select

import actorjobs as aj
from actorjobs._store.schema.tables import attempts
from tests.system.apps import crash_app
from tests.system.support.fleet import seed_of_test
from tests.system.test_crash import SECONDS, WORKERS, Fleet, kill, until_all_over

CUSTOMERS = 8


async def produce(dice: random.Random, until: float) -> int:
    """Dispatch runs all the time, more than the limits let through."""
    count = 0
    while time.monotonic() < until:
        customer, failures = dice.randrange(CUSTOMERS), dice.choice((0, 0, 0, 1))
        delay = dice.choice((None, None, dice.uniform(0.1, 2)))
        await crash_app.limited.options(delay=delay).dispatch(customer, dice.uniform(0.01, 0.2), failures)
        count += 1
        await asyncio.sleep(dice.expovariate(1.5 * crash_app.PER_SECOND))
    return count


def at_work(folder: Path) -> Mapping[str, list[tuple[float, float]]]:
    """By customer, from when to when handlers worked, as they themselves have written."""
    spans: dict[tuple[str, int], tuple[str, float, float]] = {}
    for file in folder.glob("*.jsonl"):
        for text in file.read_text().splitlines():
            line = json.loads(text)
            attempt, word = (line["run"], line["attempt"]), line["event"]
            if word.startswith("start"):
                spans[attempt] = (word.split()[1], line["mono"], line["mono"])
            elif attempt in spans:
                customer, began, _ = spans[attempt]
                spans[attempt] = (customer, began, line["mono"])
    found = defaultdict[str, list[tuple[float, float]]](list)
    for customer, began, ended in spans.values():
        found[customer].append((began, ended))
    return found


def most_at_once(spans: Iterable[tuple[float, float]]) -> int:
    changes = sorted((moment, change) for began, ended in spans for moment, change in ((began, 1), (ended, -1)))
    most = now = 0
    for _, change in changes:
        now += change
        most = max(most, now)
    return most


async def most_ahead(runtime: aj.Runtime, began: datetime) -> float:
    """How many more attempts than the rate allows had started at any moment, by the database's clock. A busy process
    begins later what it has claimed, so that a single second may have more."""
    async with runtime.store.engine.connect() as connection:
        found = (await connection.execute(select(attempts.c.started_at))).all()
    starts = sorted((row.started_at - began).total_seconds() for row in found)
    return max(count - crash_app.PER_SECOND * (at + 1) for count, at in enumerate(starts, 1))


@pytest.mark.long
async def test_limits_hold_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    seed = seed_of_test()
    dice = random.Random(seed)
    effects = tmp_path / "effects"
    effects.mkdir()
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "CRASH_EFFECTS": str(effects)}
    environment["ACTORJOBS_COUNT_LOST_ATTEMPTS"] = "false"  # a run that is hit five times in a row is not to blame
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment, tmp_path)
    runtime = aj.Runtime(store=system_store_url, jobs=[crash_app.limited], queues={"limited": 10})
    async with runtime.client():
        began = await runtime.store.now()
        for _ in range(WORKERS):
            await fleet.start()
        until = time.monotonic() + SECONDS
        async with asyncio.TaskGroup() as tasks:
            count = tasks.create_task(produce(dice, until))
            kills = tasks.create_task(kill(fleet, dice, until))
        try:
            await until_all_over(runtime, fleet)
            states = await runtime.runs.count_by_state()
        finally:
            await fleet.stop()
        ahead = await most_ahead(runtime, began)
    spans = at_work(effects)
    most = {customer: most_at_once(each) for customer, each in spans.items()}
    together = most_at_once(span for each in spans.values() for span in each)
    print(f"\nseed {seed}: {kills.result()} kills, {count.result()} runs, {together} at once")
    assert states[aj.RunState.SUCCEEDED] == count.result(), f"seed {seed}: {states}"
    assert max(most.values()) <= crash_app.PER_CUSTOMER, f"seed {seed}: {most}"
    assert together <= crash_app.IN_ALL, f"seed {seed}"
    assert ahead <= 0, f"seed {seed}"
