"""What a store with very many runs costs a drain, and what deleting old runs beside it costs: a part of `many_runs`."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Callable

from sqlalchemy import text

from actorjobs._model.run import RunState
from actorjobs._store import Store, open_store
from actorjobs._store.schema.tables import LISTED_SQL
from actorjobs._support.clock import SystemClock
from actorjobs._worker.maintenance.retention import PURGE_LIMIT
from benchmarks.harness.fixtures import CHUNK, add
from benchmarks.harness.plan import Demand
from benchmarks.harness.rounds import say
from benchmarks.harness.trial import Trial
from benchmarks.harness.workloads import BULK, drained
from benchmarks.systems import System

DELETING = {"ACTORJOBS_KEEP_SUCCEEDED": "3600"}
"""All runs that were there before the drain are older."""
_OLD = f"SELECT count(*) FROM actorjobs_runs WHERE {LISTED_SQL} AND state = 'succeeded'"
_BYTES = (
    "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relname IN ('actorjobs_runs', 'actorjobs_attempts')"
)


def compare_drains(full: Trial, runs: int, repeat: int) -> None:
    """Drain so many runs in an empty store, in the full one, and there while old runs are deleted, in turns."""
    deleted: list[float] = []

    def deleting() -> float:
        before, began = _old_runs(full), time.monotonic()
        rate = _drain_some(full, runs, DELETING)
        seconds = time.monotonic() - began
        deleted.append((before + runs - _old_runs(full)) / seconds)
        return rate

    sides: dict[str, Callable[[], float]] = {
        "drain of an empty store": lambda: _drain_all(full.system, runs),
        "drain of the full one": lambda: _drain_some(full, runs, {}),
        "drain while old runs are deleted": deleting,
    }
    rates: dict[str, list[float]] = {name: [] for name in sides}
    for _ in range(repeat):
        for name, side in sides.items():
            rates[name].append(side())
    alone = statistics.median(next(iter(rates.values())))
    for name, found in rates.items():
        say(f"  {name:<34} {statistics.median(found):>9,.0f} /s  {statistics.median(found) / alone:.0%}")
    say(f"  {'deleted meanwhile':<34} {statistics.median(deleted):>9,.0f} /s")


def _drain_all(system: System, runs: int) -> float:
    with Trial(system) as trial:
        trial.produce(Demand(job="noop", count=runs, bulk=BULK))
        return drained(trial, runs)["drain/s"]


def _drain_some(trial: Trial, runs: int, settings: dict[str, str]) -> float:
    trial.settings = settings
    try:
        return drained(trial, runs)["drain/s"]
    finally:
        trial.stop_worker()


async def turned_over(store: Store, namespace: str, runs: int) -> tuple[float, float]:
    """Replace half of the runs, a hundred thousand at a time. The bytes on disk before and after, with indexes; only on
    PostgreSQL."""
    before = await _number(store, _BYTES)
    for low in range(runs, runs + runs // 2, CHUNK):
        await add(store.engine, low, low + CHUNK, namespace=namespace)
        deleted = 0
        while deleted < CHUNK:
            deleted += (await store.retention.purge({RunState.SUCCEEDED: 3600.0}, PURGE_LIMIT)).deleted
    return before, await _number(store, _BYTES)


async def _number(store: Store, query: str) -> float:
    async with store.engine.connect() as connection:
        return float((await connection.execute(text(query))).scalar_one())


def _old_runs(trial: Trial) -> float:
    async def ask() -> float:
        store = await open_store(trial.plan.database, namespace=trial.plan.name, clock=SystemClock())
        try:
            return await _number(store, _OLD)
        finally:
            await store.close()

    return asyncio.run(ask())
