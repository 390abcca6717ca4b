"""Retention keeps up with every kind of record, and reports when it does not."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._model.run import RunFilter, RunState
from actorjobs._runtime.internals import get_store
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.retention import DETAIL_FACTOR, RESTART_SECONDS, WINDOW_FACTOR, Retention
from actorjobs._store.schema.tables import (
    audit_log,
    backlog,
    batches,
    dependencies,
    limit_keys,
    messages,
    runs,
    streams,
)
from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.liveness.lease import Lease
from tests.conftest import MakeRuntime
from tests.store.conformance.retention import KEEP_NOTHING, purge
from tests.store.databases import opening
from tests.store.growth.history import AGE, add_batches, add_rows, add_runs, count_rows
from tests.telemetry.support.measured import Measured

DAY = 86400.0
IDLE_APP = """
import actorjobs as aj

@aj.job("idle")
async def idle() -> None: ...

runtime = aj.Runtime(jobs=[idle], store={!r})
"""


def time_out(*_: Any) -> None:
    raise aj.StoreUnavailable("Timed out.")


async def keep_for_dependent(store: Store, run_ids: list[str]) -> None:
    [dependent] = await add_runs(store, 1, state="scheduled", finished_at=None)
    await add_rows(store, dependencies, [{"depends_on_id": run_id} for run_id in run_ids], dependent_id=dependent)


async def test_backlog_starves_no_other_kind_of_record(store: Store, clock: VirtualClock) -> None:
    await add_runs(store, 100)
    await add_batches(store, 1, members=100)
    for _ in range(2):  # The second time, the records become overdue during the backlog.
        await add_runs(store, 3, job="rare", state="expired")
        await add_runs(store, 3, job="rare", retention=60.0)
        entry = {"at": clock.now() - 100 * AGE, "principal": "ann", "via": "api", "action": "cancel", "target": ""}
        await add_rows(store, audit_log, [entry] * 3)
        for _ in range(8):
            assert (await store.retention.purge(KEEP_NOTHING, 2)).has_more
        assert (await count_rows(store, runs, runs.c.job == "rare"), await count_rows(store, audit_log)) == (0, 0)
        await clock.advance(RESTART_SECONDS)
    for in_batch in (runs.c.batch.is_(None), runs.c.batch.is_not(None)):
        assert 0 < await count_rows(store, runs, in_batch) < 100


async def test_sqlite_skips_the_sweeps_that_have_nothing_to_delete(sqlite_url: str, clock: VirtualClock) -> None:
    store = await open_store(sqlite_url, namespace="default", clock=clock)
    try:
        await add_runs(store, 3)
        keep = dict.fromkeys(KEEP_NOTHING, AGE.total_seconds())
        with patch.object(store._database, "read", wraps=store._database.read) as read:
            assert await purge(store, keep) == 0
        assert read.call_count <= 4
        await clock.advance(1)
        assert await purge(store, keep) == 3
    finally:
        await store.close()


async def test_message_is_deleted_as_soon_as_it_expires(store: Store) -> None:
    now = await store.now()
    message = {"id": str(uuid4()), "recipient_id": str(uuid4()), "job": "a", "name": "b", "value": "1"}
    await add_rows(store, messages, [message], state="pending", sent_at=now, expires_at=now)
    await purge(store, KEEP_NOTHING)
    assert await count_rows(store, messages) == 0


async def test_unreadable_table_stops_no_other_sweep_on_postgres(postgres_url: str, clock: VirtualClock) -> None:
    async def rename_table(old: str, new: str) -> None:
        async with store.engine.begin() as connection:
            await connection.execute(text(f"ALTER TABLE {old} RENAME TO {new}"))

    async with opening(postgres_url) as open_postgres:
        store = await open_postgres("default", clock)
        await add_runs(store, 3)
        await rename_table(backlog.name, "hidden")
        try:
            with pytest.raises(aj.StoreUnavailable):
                await purge(store, KEEP_NOTHING)
            assert await purge(store, KEEP_NOTHING) == 3
        finally:
            await rename_table("hidden", backlog.name)


@pytest.mark.parametrize("remedy", ["repair", "delete by hand"])
async def test_retention_is_failing_until_the_failed_sweep_succeeds(
    store: Store, monkeypatch: pytest.MonkeyPatch, remedy: str
) -> None:
    await add_batches(store, 1, members=1)
    await add_runs(store, 3)
    with monkeypatch.context() as fault:
        fault.setattr(Retention, "_delete_batches", time_out)
        with pytest.raises(aj.StoreUnavailable):
            await purge(store, KEEP_NOTHING)
        assert await purge(store, KEEP_NOTHING) == 3
    assert store.retention.is_failing
    if remedy == "delete by hand":
        async with store.engine.begin() as connection:
            await connection.execute(batches.delete())
    await purge(store, KEEP_NOTHING)
    assert not store.retention.is_failing


async def test_failing_sweep_stops_no_other(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Retention, "_delete_batches", time_out)
    await add_batches(store, 1, members=1)
    await add_runs(store, 3)
    with pytest.raises(aj.StoreUnavailable):
        await purge(store, KEEP_NOTHING)
    assert await purge(store, KEEP_NOTHING) == 3
    assert await store.retention.overdue(KEEP_NOTHING) == AGE.total_seconds()


@pytest.mark.parametrize("is_in_batch", [False, True])
async def test_long_streams_make_transactions_smaller(store: Store, is_in_batch: bool) -> None:
    in_batches = await add_batches(store, 1, members=1) if is_in_batch else [None]
    run_ids = await add_runs(store, 4, in_batches=in_batches)
    rows = [{"run_id": run_id, "seq": seq} for run_id in run_ids for seq in range(3 * DETAIL_FACTOR)]
    await add_rows(store, streams, rows, last_id=1, generation=1, value="")
    await store.retention.purge(KEEP_NOTHING, 5)
    assert await count_rows(store, runs) == 2
    await purge(store, KEEP_NOTHING, 5)
    assert await count_rows(store, streams, streams.c.run_id.in_(run_ids)) == await count_rows(store, batches) == 0


async def test_other_records_are_deleted_in_bounded_transactions(store: Store, clock: VirtualClock) -> None:
    await add_rows(store, backlog, [{"at": clock.now() - AGE * n} for n in range(10, 15)], queue="old", waiting=1)
    await store.retention.purge({}, 2)
    assert await count_rows(store, backlog) == 3
    await store.retention.purge({}, 10)
    assert await count_rows(store, backlog) == 0


async def test_needed_runs_hide_no_newer_ones(store: Store, clock: VirtualClock) -> None:
    run_ids = await add_runs(store, 4 * WINDOW_FACTOR, finished_at=clock.now() - 2 * AGE)
    await keep_for_dependent(store, run_ids)
    assert await store.retention.overdue(KEEP_NOTHING) == 0
    await add_runs(store, 3)
    assert await store.retention.overdue(KEEP_NOTHING) == AGE.total_seconds()
    assert sum([(await store.retention.purge(KEEP_NOTHING, 2)).deleted for _ in range(4)]) == 3


async def test_run_that_becomes_needed_outlives_its_half_deleted_batch(store: Store) -> None:
    await add_batches(store, 1, members=6)
    await store.retention.purge(KEEP_NOTHING, 2)
    [run] = await store.runs.list(RunFilter(), limit=1, cursor=None)
    await keep_for_dependent(store, [run.id])
    await purge(store, KEEP_NOTHING)
    assert (await store.runs.get(run.id)).batch is None
    assert (await count_rows(store, runs), await count_rows(store, batches)) == (2, 0)


async def test_stateless_limit_keys_expire_after_an_hour(store: Store, clock: VirtualClock) -> None:
    await add_rows(store, limit_keys, [{"name": f"order={n}"} for n in range(130)], used_at=clock.now())
    await add_rows(store, limit_keys, [{"name": "rate", "state": "{}"}], used_at=clock.now())
    for seconds, left in ((3599, 131), (300, 1), (32 * DAY, 0)):
        await clock.advance(seconds)
        await purge(store, {}, 20)
        assert await count_rows(store, limit_keys) == left


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["run", "own retention", "batch"])
async def test_doctor_reports_overdue_retention(client: aj.Runtime, store: Store, kind: str) -> None:
    if kind == "batch":
        await add_batches(store, 1, members=1)
    else:
        await add_runs(store, 1, retention=None if kind == "run" else 7 * DAY)
    [finding] = [finding for finding in await client.diagnose() if "\nretention: " in finding.message]
    assert (finding.check, finding.level, "overdue by 3 d" in finding.message) == ("workers", "warning", True)


async def test_doctor_uses_the_retention_of_the_workers(client: aj.Runtime, store: Store, clock: VirtualClock) -> None:
    await add_runs(store, 1)
    lease = Lease(clock=clock)
    await lease.acquire(store)
    await store.workers.update_metadata(lease.owner or "", WorkerMetadata(retention={RunState.SUCCEEDED.value: None}))
    levels = [finding.level for finding in await client.diagnose() if finding.check == "retention"]
    await lease.release(store)
    assert levels == ["ok"]


async def test_child_is_not_overdue_just_after_its_parent_has_finished(store: Store, clock: VirtualClock) -> None:
    [parent] = await add_runs(store, 1, finished_at=clock.now())
    await add_runs(store, 1, parent=parent)
    assert await store.retention.overdue({RunState.SUCCEEDED: DAY}) == 0
    await clock.advance(7200)
    assert await store.retention.overdue({RunState.SUCCEEDED: DAY}) > DAY


async def test_worker_exports_overdue_retention(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Retention, "_delete_runs", time_out)
    measured = Measured()
    async with make_runtime().client() as runtime:
        await add_runs(get_store(runtime), 1)
    async with make_runtime(meter_provider=measured.provider) as runtime:
        await measured.until(lambda: 3 * DAY <= measured.total("actorjobs.retention.overdue") < 4 * DAY)
        [worker] = await get_store(runtime).workers.list()
    assert worker.metadata is not None
    assert worker.metadata.retention["succeeded"] == 7 * DAY


@pytest.mark.slow
async def test_burst_worker_finishes_its_purge(sqlite_url: str, tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(IDLE_APP.format(sqlite_url))
    async with aj.Runtime(jobs=[], store=sqlite_url).client() as runtime:
        store = get_store(runtime)
        for seconds in range(1, 21):
            await add_runs(store, 1, retention=seconds)
        command = sys.executable, "-m", "actorjobs", "worker", "app:runtime", "--burst"
        worker = await asyncio.create_subprocess_exec(*command, cwd=tmp_path)
        assert await worker.wait() == 0
        assert await count_rows(store, runs) == 0
