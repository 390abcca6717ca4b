"""The records that a purge deletes or keeps, and the delay that it reports."""

from __future__ import annotations

from datetime import timedelta

import pytest
from sqlalchemy import func, insert, select

from actorjobs._model.run import Outcome, RunState
from actorjobs._store import retention
from actorjobs._store.schema import tables
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.features.dependencies import advance_batches, after
from tests.store.conformance.features.schedules import put, schedule
from tests.store.conformance.retention import KEEP_NOTHING, purge
from tests.store.conformance.support import (
    claim_new_run,
    create_run_in,
    end,
    envelope,
    expire,
    insert_runs,
    run_id,
    worker,
)
from tests.store.support import end_with_journal, execute, fetch, read_last_event, read_row, write_row

DAILY = {"by": None, "while_": "active", "period": 86400.0, "on_conflict": "return", "max_wait": None}


async def finish_batch(store: Store, *members: dict[str, object]) -> tuple[str, list[str]]:
    """Create a succeeded batch with a run for each set of fields, and return their IDs."""
    batch = await store.batches.open(run_id(), "import")
    runs = [await create_run_in(store, RunState.SUCCEEDED, batch=batch, **fields) for fields in members]
    await store.batches.seal(batch)
    await advance_batches(store, batch)
    return batch, [run.id for run in runs]


async def test_expired_run_records_an_event_and_releases_its_unique_key(store: Store) -> None:
    first, _ = await insert_runs(store, envelope(expires_in=0, unique=DAILY), envelope(expires_in=0))
    assert await expire(store, 1) == [first]
    assert (await read_last_event(store, first))[:2] == ("expired", RunState.EXPIRED)
    assert (await read_row(store, first)).unique_digest is None


async def test_other_records_are_deleted_only_after_their_period(store: Store, clock: VirtualClock) -> None:
    span, statistics_period = next(iter(retention.STATISTICS_RETENTION.items()))
    entry = {"action": "a", "target": "t"}
    cases = [
        (tables.audit_log.c.at, retention.AUDIT_RETENTION, {**entry, "principal": "p", "via": "cli"}),
        (tables.operations.c.seen_at, retention.OPERATION_RETENTION, {**entry, "scope": "{}"}),
        (tables.backlog.c.at, retention.BACKLOG_RETENTION, {"queue": "q", "waiting": 1}),
        (tables.statistics.c.at, statistics_period, {"span": span, "queue": "q", "job": "j"}),
    ]
    for column, period, values in cases:
        for namespace, age in (("default", 0), ("default", 1), ("default", 2), ("default", 3), ("foreign", 1)):
            at = clock.now() - period - timedelta(seconds=age)
            await execute(store, insert(column.table).values({**values, "namespace": namespace, column.name: at}))
    await purge(store, {}, limit=2)
    for column, period, _ in cases:
        rows = await fetch(store, select(column.table.c.namespace, column).order_by(column.desc()))
        assert [(namespace, (clock.now() - period - at).seconds) for namespace, at in rows] == [
            ("default", 0),
            ("foreign", 1),
        ]


async def test_limit_key_with_state_outlives_one_without(store: Store, clock: VirtualClock) -> None:
    periods = {None: retention.STATELESS_KEY_RETENTION, "{}": retention.KEY_RETENTION}
    for state, period in periods.items():
        for age in (0, 1):
            used_at = clock.now() - period - timedelta(seconds=age)
            values = {"namespace": "default", "name": f"{state} {age}", "state": state, "used_at": used_at}
            await execute(store, insert(tables.limit_keys).values(values))
    await purge(store, {}, limit=1)
    assert {name for (name,) in await fetch(store, select(tables.limit_keys.c.name))} == {"None 0", "{} 0"}


async def test_dead_workers_and_declared_schedules_go_once_they_are_unused(store: Store, clock: VirtualClock) -> None:
    await put(store, schedule("stored"))
    await put(store, schedule("declared"), is_declared=True)
    for owner in ("busy", "idle"):
        await store.workers.register(worker(owner))
    await claim_new_run(store, "busy")
    await execute(store, tables.workers.update().values(died_at=clock.now()))
    await clock.advance(retention.UNUSED_SCHEDULE_RETENTION.total_seconds() + 61)
    await purge(store, {})
    assert [info.name for info in await store.schedules.list()] == ["stored"]
    assert await fetch(store, select(tables.workers.c.id)) == [("busy",)]


async def test_unique_run_is_kept_until_its_period_ends(store: Store, clock: VirtualClock) -> None:
    keyed = await create_run_in(store, RunState.SUCCEEDED, idempotency_key="a")
    daily = await create_run_in(store, RunState.SUCCEEDED, unique=DAILY, idempotency_key="b")
    _, members = await finish_batch(store, {"unique": DAILY, "payload": 2}, {"idempotency_key": "c"})
    ids = [keyed.id, daily.id, *members]
    await clock.advance(100)
    await purge(store, KEEP_NOTHING)
    kept = [(run.id, run.batch, run.idempotency_key) for run in await store.runs.get_existing(ids)]
    assert kept == [(daily.id, None, "b"), (members[0], None, None)]
    await clock.advance(2 * retention.RESTART_SECONDS)
    assert await store.retention.overdue(KEEP_NOTHING) == 0
    for seconds, expected in ((86299 - 2 * retention.RESTART_SECONDS, {daily.id, members[0]}), (1, set())):
        await clock.advance(seconds)
        await purge(store, KEEP_NOTHING)
        assert set(await store.runs.states(ids)) == expected


async def test_member_outlives_its_batch_while_another_batch_has_adopted_it(store: Store, clock: VirtualClock) -> None:
    _, members = await finish_batch(store, {"idempotency_key": "a"}, {})
    adopter = await store.batches.open(run_id(), "adopter")
    await store.dispatches.insert_all([envelope(idempotency_key="a", batch=adopter)])
    await clock.advance(1)
    await purge(store, KEEP_NOTHING)
    assert list(await store.runs.states(members)) == members[:1]
    await store.batches.seal(adopter)
    await advance_batches(store, adopter)
    await clock.advance(1)
    for _ in range(2):
        await purge(store, KEEP_NOTHING)
    assert await store.runs.states(members) == {}


async def test_batch_is_deleted_after_the_period_of_its_state(
    store: Store, foreign: Store, clock: VirtualClock
) -> None:
    await finish_batch(store, {}, {}, {})
    await finish_batch(store)
    await finish_batch(foreign)
    keep = {RunState.SUCCEEDED: 10.0, RunState.DEAD_LETTERED: 0.0}
    await clock.advance(10)
    assert await purge(store, keep) == 0
    await clock.advance(1)
    assert await purge(store, keep, limit=2) == 5


async def test_small_purges_get_past_the_runs_that_they_keep(store: Store, clock: VirtualClock) -> None:
    for index in range(retention.WINDOW_FACTOR + 2):
        run = await create_run_in(store, RunState.CANCELED)
        if index < retention.WINDOW_FACTOR:
            await insert_runs(store, after(run.id))
        await clock.advance(1)
    assert await purge(store, KEEP_NOTHING, limit=1) == 2


async def test_long_journals_are_deleted_over_several_transactions(
    store: Store, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(retention, "DETAIL_FACTOR", 0)
    for _ in range(2):
        await end_with_journal(store, Outcome.FAILED)
    await clock.advance(1)
    assert (await store.retention.purge(KEEP_NOTHING, 9)).deleted == 1
    assert await purge(store, KEEP_NOTHING) == 1
    assert await fetch(store, select(func.count()).select_from(tables.steps)) == [(0,)]


async def test_each_own_retention_applies_unless_it_is_corrupt(store: Store, clock: VirtualClock) -> None:
    ids = [(await create_run_in(store, RunState.CANCELED, retention=seconds)).id for seconds in (0, 5, 50, 1)]
    await write_row(store, ids[-1], retention=1e300)
    await clock.advance(10)
    assert await store.retention.overdue({}) == 10
    await purge(store, KEEP_NOTHING)
    assert set(await store.runs.states(ids)) == set(ids[2:])


async def test_overdue_is_the_delay_of_the_oldest_deletable_record(store: Store, clock: VirtualClock) -> None:
    parent = await claim_new_run(store)
    await create_run_in(store, RunState.SUCCEEDED, parent=parent.run_id)
    needed_batch, _ = await finish_batch(store)
    _, [needed_member] = await finish_batch(store, {})
    needed = await create_run_in(store, RunState.SUCCEEDED)
    await insert_runs(store, after(needed.id, needed_batch, needed_member))
    await clock.advance(10)
    await finish_batch(store)
    await create_run_in(store, RunState.CANCELED)
    await clock.advance(10)
    await finish_batch(store)
    await create_run_in(store, RunState.CANCELED)
    await clock.advance(80)
    await end(store, parent)
    for keep, expected in (({RunState.SUCCEEDED: 30}, 60), ({RunState.CANCELED: 20}, 70), ({RunState.CANCELED: 95}, 0)):
        assert await store.retention.overdue(keep) == expected
    await purge(store, {})
    assert await store.retention.overdue(KEEP_NOTHING) == 0  # A purge has just finished.
    await clock.advance(2 * retention.RESTART_SECONDS)
    assert await store.retention.overdue(KEEP_NOTHING) == 90 + 2 * retention.RESTART_SECONDS
