"""Tests for every reason that `explain` can give, using synthetic snapshots."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from actorjobs._admin.diagnostics.doctor import diagnose
from actorjobs._admin.diagnostics.explain import MAX_RUNS_AHEAD, RunSnapshot, explain, get_status, load_snapshot
from actorjobs._jobs.options.limits import Rule
from actorjobs._model.run import Envelope, ErrorInfo, Run, RunState
from actorjobs._store.records import QueueInfo, WorkerMetadata
from actorjobs._store.reports import LimitUsage, WorkerInfo
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.support import (
    EVERYTHING,
    JOB,
    QUEUE,
    create_run_in,
    envelope,
    insert_runs,
    save_update,
    statements,
    take,
)
from tests.store.databases import Stores, write_limit

NOW = datetime(2026, 5, 1, 12, tzinfo=UTC)


@pytest.fixture
async def run(stores: Stores, sqlite_url: str) -> Run:
    store = await stores.open(sqlite_url, clock=VirtualClock(NOW))
    [accepted] = await store.dispatches.insert([Envelope(job="mail:send", queue="mail")])
    assert not isinstance(accepted, Exception)
    return await store.runs.get(accepted.run_id)


def ago(seconds: float) -> datetime:
    return NOW - timedelta(seconds=seconds)


def worker(name: str = "w1", *, heartbeat: float = 2.0, is_dead: bool = False, **metadata: Any) -> WorkerInfo:
    fields: dict[str, Any] = {"jobs": {"mail:send": 1}, "queues": {"mail": 10}} | metadata
    return WorkerInfo(
        id=name,
        host="h",
        boot_id="b",
        pid=1,
        last_heartbeat_at=ago(heartbeat),
        is_dead=is_dead,
        metadata=WorkerMetadata(**fields),
    )


def explain_run(run: Run, *workers: WorkerInfo, ahead: int = 0, **queue: Any) -> tuple[str, str]:
    mail = QueueInfo(name="mail", **queue)
    snapshot = RunSnapshot(now=NOW, workers=workers, queues={"mail": mail}, ahead=ahead)
    explanation = explain(run, snapshot)
    assert explanation.status == get_status(run, snapshot)
    assert all(reason[0].isupper() or reason[0].isdigit() or reason[0] in "`a" for reason in explanation.reasons)
    return explanation.status, "\n".join(explanation.reasons)


async def test_unresponsive_worker_is_not_active(stores: Stores, sqlite_url: str) -> None:
    clock = VirtualClock(NOW)
    store = await stores.open(sqlite_url, clock=clock)
    await store.workers.register(worker())
    await store.workers.update_metadata("w1", worker().metadata or WorkerMetadata())
    [run_id] = await insert_runs(store, envelope(job="mail:send", queue="mail"))
    run = await store.runs.get(run_id)
    statuses = [get_status(run, await load_snapshot(store, [run]))]
    await clock.advance(seconds=60)
    statuses.append(get_status(run, await load_snapshot(store, [run])))
    assert statuses == ["queued", "no worker"]


async def test_run_that_reports_progress_is_not_stuck(stores: Stores, sqlite_url: str) -> None:
    clock = VirtualClock(NOW)
    store = await stores.open(sqlite_url, clock=clock)
    await store.workers.register(worker())
    await store.workers.update_metadata("w1", WorkerMetadata(jobs={JOB: 1}, queues={QUEUE: 1}))
    running, _ = await insert_runs(store, envelope(), envelope())
    [claim] = await take(store, "w1", limit=1)
    assert claim.run_id == running

    async def may_be_stuck() -> bool:
        assert await store.workers.heartbeat("w1") is not None
        [late] = [finding for finding in await diagnose(store, {}, {}) if "have been due for" in finding.message]
        return "may be stuck" in late.advice

    await clock.advance(seconds=120)
    assert await may_be_stuck()
    assert await save_update(store, claim.fence, "progress", '{"fraction":0.5}')
    assert not await may_be_stuck()
    await clock.advance(seconds=601)
    assert await may_be_stuck()


async def test_snapshot_query_count_is_independent_of_run_count(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    await store.limits.set("tenant=acme", lambda _: Rule(concurrency=0))
    for run_id in await insert_runs(store, *(envelope(queue=f"queue-{n}") for n in range(5))):
        await write_limit(store, run_id, "tenant=acme")
    runs = (await store.runs.list(EVERYTHING, limit=100, cursor=None)).runs
    query_counts: list[int] = []
    for subset in (runs[:1], runs):
        with statements() as executed:
            assert (await load_snapshot(store, subset)).exhausted_limits(subset[-1])
        query_counts.append(len(executed))
    assert query_counts == [8, 8]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "queue", "workers", "status", "expected"),
    [
        ({}, {}, [], "no worker", "No active worker is consuming queue mail (0 active workers in total)"),
        ({}, {}, [worker(is_dead=True)], "no worker", "0 active workers in total"),
        ({}, {}, [worker(queues={"other": 1})], "no worker", "1 active worker in total"),
        ({"available_at": ago(-90)}, {}, [worker()], "not due", "due in 1 min"),
        (
            {"available_at": ago(-7200), "state": RunState.RETRYING, "failures": 2},
            {},
            [],
            "not due",
            "It has failed 2 times. The next attempt is due in 2 h, at",
        ),
        ({"expires_at": ago(5)}, {}, [worker()], "expired", "did not start by 2026-05-01 11:59:55 UTC"),
        ({"expires_at": ago(-5)}, {}, [worker()], "queued", "expires in 5.0 s"),
        ({"expires_at": ago(-5)}, {}, [], "no worker", "expires in 5.0 s"),
        ({}, {"is_paused": True, "reason": "db down"}, [worker()], "paused", "is paused: db down"),
        ({}, {"is_paused": True}, [], "paused", "is paused."),
        ({}, {}, [worker(jobs={"other": 1})], "unknown job", "No worker on queue mail has the job mail:send"),
        (
            {"version": 3},
            {},
            [worker(), worker("w2", jobs={"mail:send": 2})],
            "newer version",
            "have version 1 or 2 of mail:send",
        ),
        (
            {},
            {},
            [worker(unavailable_queues={"mail": "actor fails"})],
            "unavailable",
            "unavailable on every eligible worker: actor fails",
        ),
        ({}, {}, [worker(unavailable_queues={"mail": "x"}), worker("w2")], "queued", "0 of 20 slots"),
        (
            {},
            {},
            [worker(unavailable_queues={"mail": "x"}), worker("w2", jobs={})],
            "unavailable",
            "every eligible worker: x",
        ),
        (
            {},
            {},
            [worker(jobs={}, startup_errors={"job mail:send": "no module"})],
            "unavailable",
            "can run mail:send: no module",
        ),
        ({"lost_attempts": 3}, {}, [worker()], "poison candidate", "lost 3 times"),
        ({}, {"running": 10}, [worker()], "busy", "Queue mail is using 10 of 10 slots on 1 active worker."),
        ({}, {"running": 3}, [worker()], "queued", "3 of 10 slots"),
    ],
)
def test_explains_a_waiting_run(
    run: Run, changes: Any, queue: Any, workers: list[WorkerInfo], status: str, expected: str
) -> None:
    actual, reasons = explain_run(replace(run, **changes), *workers, **queue)
    assert (actual, expected in reasons) == (status, True), (actual, reasons)


def test_lists_all_reasons_in_order(run: Run) -> None:
    status, reasons = explain_run(replace(run, available_at=ago(-9)), is_paused=True)
    assert status == "not due"
    assert [line.split()[0] for line in reasons.splitlines()] == ["It", "Queue", "No"]


def test_reports_the_position_in_the_queue(run: Run) -> None:
    assert "7 due runs will start first" in explain_run(run, worker(), running=10, ahead=7)[1]
    assert f"At least {MAX_RUNS_AHEAD} due runs" in explain_run(run, worker(), running=10, ahead=MAX_RUNS_AHEAD)[1]
    assert explain_run(run, worker(), running=5, ahead=5)[0] == "queued"
    assert explain_run(run, worker(), running=10, ahead=0)[0] == "busy"


@pytest.mark.parametrize(
    ("changes", "workers", "status", "expected"),
    [
        ({}, [worker()], "running", "running for 30 s (attempt 1) on worker w1"),
        ({}, [worker()], "running", "renewed the lease 2.0 s ago"),
        ({}, [worker(heartbeat=21)], "running", "not renewed the lease for 21 s"),
        ({"cancel_requested_at": ago(4)}, [worker()], "canceling", "Cancellation was requested 4.0 s ago"),
        ({}, [worker(is_dead=True)], "lost", "which has died or is not responding"),
        ({}, [worker(is_dead=True), worker("w2")], "lost", "rescued within seconds (1 active worker)"),
        ({}, [], "lost", "doctor --repair"),
    ],
)
def test_explains_a_running_run(run: Run, changes: Any, workers: list[WorkerInfo], status: str, expected: str) -> None:
    running = replace(
        run, **{"state": RunState.RUNNING, "attempt": 1, "claimed_at": ago(30), "claimed_by": "w1"} | changes
    )
    actual, reasons = explain_run(running, *workers)
    assert (actual, expected in reasons) == (status, True), (actual, reasons)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "changes", "expected"),
    [
        (RunState.SUCCEEDED, {"completed_at": ago(1)}, "Succeeded at 2026-05-01 11:59:59 UTC after 2 attempts."),
        (RunState.DEAD_LETTERED, {"reason": "exhausted", "max_attempts": 2, "failures": 2}, "it failed 2 times"),
        (
            RunState.DEAD_LETTERED,
            {"reason": "exhausted", "max_attempts": 1, "failures": 1, "errors": (ErrorInfo(name="E", message=""),) * 2},
            "it has no retries left.",
        ),
        (RunState.DEAD_LETTERED, {"reason": "poison"}, "its worker died"),
        (
            RunState.DEAD_LETTERED,
            {"errors": (ErrorInfo(name="E", message="no\nmore", attempt=2),)},
            "E in attempt 2: no",
        ),
        (RunState.CANCELED, {"reason": "wrong file"}, "Reason: wrong file"),
        (RunState.EXPIRED, {"expires_at": ago(9)}, "had not started by 2026-05-01 11:59:51 UTC"),
    ],
)
def test_explains_a_finished_run(run: Run, state: RunState, changes: Any, expected: str) -> None:
    status, reasons = explain_run(replace(run, state=state, attempt=2, **changes))
    assert (status, expected in reasons) == (state.value, True), reasons
    assert ("runs retry" in reasons) == (state is not RunState.SUCCEEDED)


async def test_gives_no_start_estimate_while_a_limit_is_paused(run: Run) -> None:
    rule = Rule(concurrency=1, is_paused=True)
    tenant = LimitUsage(
        key="tenant=acme", rule=rule, is_full=True, available_at=None, running=0, waiting=1, is_set=True
    )
    snapshot = RunSnapshot(now=NOW, workers=[worker()], limits={tenant.key: tenant}, median_duration=3.0)
    reasons = explain(replace(run, limits=(tenant.key,)), snapshot).reasons
    assert "tenant=acme was paused by an operator." in reasons
    assert not any("should start" in reason for reason in reasons)


async def test_replayed_run_names_its_replacement(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    dead = await create_run_in(store, RunState.DEAD_LETTERED)
    assert "runs retry" in explain_run(dead)[1]
    [replay] = await insert_runs(store, await store.runs.envelope(dead.id))
    snapshot = RunSnapshot(now=NOW, workers=(), queues={}, recovery=await store.runs.recovery(dead.id))
    reasons = "\n".join(explain(await store.runs.get(dead.id), snapshot).reasons)
    assert f"run {replay} has superseded it" in reasons
    assert "runs retry" not in reasons
