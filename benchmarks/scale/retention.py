"""The drain and retention measurements of `many_runs`."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

from sqlalchemy import func, select, text

from actorjobs._model.run import RunState
from actorjobs._store.schema import tables
from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import SystemClock
from actorjobs._worker.maintenance.retention import PURGE_LIMIT
from benchmarks.harness.fixtures import CHUNK, add
from benchmarks.harness.plan import ProduceRequest
from benchmarks.harness.presets import System
from benchmarks.harness.rounds import print_line
from benchmarks.harness.trial import Trial
from benchmarks.harness.workloads import BULK, measure_drain

RETENTION_SECONDS = 3600
"""A retention period that the runs from `fill` have exceeded, and the drained runs have not."""
RETENTION_SETTINGS = {"ACTORJOBS_KEEP_SUCCEEDED": str(RETENTION_SECONDS)}
_BYTES = (
    "SELECT sum(pg_total_relation_size(oid)) FROM pg_class WHERE relname IN ('actorjobs_runs', 'actorjobs_attempts')"
)


def compare_drains(full: Trial, runs: int, repeat: int) -> None:
    """Compare the drain rates of an empty store, a full store, and during deletion."""
    deleted: list[float] = []

    def drain_while_deleting() -> float:
        before = _count_old_runs(full)
        started_at = time.monotonic()
        rate = _drain_some(full, runs, RETENTION_SETTINGS)
        seconds = time.monotonic() - started_at
        deleted.append((before - _count_old_runs(full)) / seconds)
        return rate

    cases: dict[str, Callable[[], float]] = {
        "drain of an empty store": lambda: _drain_all(full.system, runs),
        "drain of the full store": lambda: _drain_some(full, runs, {}),
        "drain while old runs are deleted": drain_while_deleting,
    }
    rates: dict[str, list[float]] = {name: [] for name in cases}
    for _ in range(repeat):
        for name, case in cases.items():
            rates[name].append(case())
    baseline = statistics.median(next(iter(rates.values())))
    for name, values in rates.items():
        print_line(f"  {name:<34} {statistics.median(values):>9,.0f} /s  {statistics.median(values) / baseline:.0%}")
    print_line(f"  {'deleted meanwhile':<34} {statistics.median(deleted):>9,.0f} /s")


def _drain_all(system: System, runs: int) -> float:
    with Trial(system) as trial:
        trial.produce(ProduceRequest(job="noop", count=runs, bulk=BULK))
        return measure_drain(trial, runs)["drain/s"]


def _drain_some(trial: Trial, runs: int, settings: dict[str, str]) -> float:
    trial.settings = settings
    try:
        return measure_drain(trial, runs)["drain/s"]
    finally:
        trial.stop_worker()


async def replace_old_runs(store: Store, namespace: str, runs: int) -> tuple[float, float]:
    """Replace half of the runs in chunks. This requires PostgreSQL.

    Returns:
        The size of the tables and their indexes in bytes, before and after.
    """
    before = await _table_size(store)
    for low in range(runs, runs + runs // 2, CHUNK):
        await add(store.engine, low, low + CHUNK, namespace=namespace)
        deleted = 0
        while deleted < CHUNK:
            deleted += (await store.retention.purge({RunState.SUCCEEDED: RETENTION_SECONDS}, PURGE_LIMIT)).deleted
    return before, await _table_size(store)


async def _table_size(store: Store) -> float:
    async with store.engine.connect() as connection:
        return float((await connection.execute(text(_BYTES))).scalar_one())


def _count_old_runs(trial: Trial) -> int:
    cutoff = datetime.now(UTC) - timedelta(seconds=RETENTION_SECONDS)
    query = select(func.count()).where(tables.runs.c.finished_at < cutoff)

    async def count() -> int:
        store = await open_store(trial.plan.database, namespace=trial.plan.name, clock=SystemClock())
        try:
            async with store.engine.connect() as connection:
                return (await connection.execute(query)).scalar_one()
        finally:
            await store.close()

    return asyncio.run(count())
