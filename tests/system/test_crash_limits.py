"""Kill workers at random while limits apply. No limit is exceeded, and no run waits forever."""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from sqlalchemy import select

import actorjobs as aj
from actorjobs._store.schema.tables import attempts, runs
from tests.system.apps import budget_app, crash_app
from tests.system.support.fleet import choose_seed
from tests.system.test_crash import SECONDS, WORKERS, Fleet, kill, wait_until_finished

CUSTOMERS = 8


async def produce(rng: random.Random, deadline: float) -> int:
    """Dispatch runs until the deadline, faster than the limits allow them to start."""
    count = 0
    while time.monotonic() < deadline:
        customer = rng.randrange(CUSTOMERS)
        failures = rng.choice((0, 0, 0, 1))
        delay = rng.choice((None, None, rng.uniform(0.1, 2)))
        await crash_app.limited.options(delay=delay).dispatch(customer, rng.uniform(0.01, 0.2), failures)
        count += 1
        await asyncio.sleep(rng.expovariate(1.5 * crash_app.PER_SECOND))
    return count


def read_intervals(directory: Path) -> Mapping[str, list[tuple[float, float]]]:
    """Return the intervals during which handlers ran, by customer, from their own logs."""
    spans: dict[tuple[str, int], tuple[str, float, float]] = {}
    for file in directory.glob("*.jsonl"):
        for text in file.read_text().splitlines():
            line = json.loads(text)
            attempt = (line["run"], line["attempt"])
            event = line["event"]
            if event.startswith("start"):
                spans[attempt] = (event.split()[1], line["mono"], line["mono"])
            elif attempt in spans:
                customer, began, _ = spans[attempt]
                spans[attempt] = (customer, began, line["mono"])
    by_customer = defaultdict[str, list[tuple[float, float]]](list)
    for customer, began, ended in spans.values():
        by_customer[customer].append((began, ended))
    return by_customer


def peak_concurrency(spans: Iterable[tuple[float, float]]) -> int:
    changes = sorted((moment, change) for began, ended in spans for moment, change in ((began, 1), (ended, -1)))
    peak = running = 0
    for _, change in changes:
        running += change
        peak = max(peak, running)
    return peak


async def max_rate_excess(runtime: aj.Runtime, began: datetime) -> float:
    """Return the most attempts by which starts ever exceeded the rate, by the database's clock.

    The count is cumulative. A busy process starts its claimed runs late, so a single
    second can exceed the rate.
    """
    async with runtime.store.engine.connect() as connection:
        first_successes = select(runs.c.attempted_at).where(runs.c.attempt == 1, runs.c.state == "succeeded")
        rows = (await connection.execute(select(attempts.c.started_at).union_all(first_successes))).all()
    starts = sorted((row.started_at - began).total_seconds() for row in rows)
    return max(count - crash_app.PER_SECOND * (at + 1) for count, at in enumerate(starts, 1))


@pytest.mark.long
async def test_limits_are_enforced_when_workers_are_killed(system_store_url: str, tmp_path: Path) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    effects = tmp_path / "effects"
    effects.mkdir()
    environment = {"ACTORJOBS_STORE_URL": system_store_url, "CRASH_EFFECTS": str(effects)}
    environment["ACTORJOBS_COUNT_LOST_ATTEMPTS"] = "false"  # Random kills must not poison a run.
    fleet = Fleet("tests.system.apps.crash_app:runtime", environment, tmp_path)
    runtime = aj.Runtime(store=system_store_url, jobs=[crash_app.limited], queues={"limited": 10})
    async with runtime.client():
        began = await runtime.store.now()
        for _ in range(WORKERS):
            await fleet.start()
        deadline = time.monotonic() + SECONDS
        async with asyncio.TaskGroup() as tasks:
            count = tasks.create_task(produce(rng, deadline))
            kills = tasks.create_task(kill(fleet, rng, deadline))
        try:
            await wait_until_finished(runtime, fleet)
            states = (await runtime.runs.counts()).states
        finally:
            await fleet.stop()
        excess = await max_rate_excess(runtime, began)
    spans = read_intervals(effects)
    peaks = {customer: peak_concurrency(customer_spans) for customer, customer_spans in spans.items()}
    overall_peak = peak_concurrency(span for customer_spans in spans.values() for span in customer_spans)
    print(f"\nseed {seed}: {kills.result()} kills, {count.result()} runs, peak concurrency {overall_peak}")
    assert states[aj.RunState.SUCCEEDED] == count.result(), f"seed {seed}: {states}"
    assert max(peaks.values()) <= crash_app.PER_CUSTOMER, f"seed {seed}: {peaks}"
    assert overall_peak <= crash_app.TOTAL_CONCURRENCY, f"seed {seed}"
    assert excess <= 0, f"seed {seed}"


@pytest.mark.long
async def test_workers_share_a_token_budget(system_store_url: str, tmp_path: Path) -> None:
    seed = choose_seed()
    rng = random.Random(seed)
    costs = [rng.randint(0, rng.choice((100, 1000, 1000, budget_app.BUDGET))) for _ in range(200)]
    fleet = Fleet("tests.system.apps.budget_app:runtime", {"ACTORJOBS_STORE_URL": system_store_url}, tmp_path)
    async with aj.Runtime(store=system_store_url, jobs=[budget_app.complete]).client() as runtime:
        for _ in range(4):
            await fleet.start()
        try:
            envelopes = [budget_app.complete.envelope(rng.randrange(30), cost) for cost in costs]
            await runtime.dispatch_many(envelopes)
            await wait_until_finished(runtime, fleet)
        finally:
            await fleet.stop()
        async with runtime.store.engine.connect() as connection:
            query = select(runs.c.claimed_at, runs.c.payload).where(runs.c.state == "succeeded")
            starts = [(at, json.loads(payload)["tokens"]) for at, payload in await connection.execute(query)]
    assert len(starts) == len(costs), f"seed {seed}"
    window = timedelta(seconds=budget_app.PERIOD)
    peak = max(sum(cost for at, cost in starts if began <= at < began + window) for began, _ in starts)
    assert peak <= budget_app.BUDGET, f"seed {seed}"
