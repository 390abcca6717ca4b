"""Why a run is not running: every reason, from facts made up for it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from actorjobs._admin.diagnostics.doctor import diagnose
from actorjobs._admin.diagnostics.explain import MAX_RUNS_AHEAD, RunSnapshot, explain, get_status, load_snapshot
from actorjobs._jobs import Rule
from actorjobs._model.run import Envelope, ErrorInfo, Run, RunState
from actorjobs._store.records import LimitUsage, QueueInfo, WorkerInfo, WorkerMetadata
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.support import EVERYTHING, JOB, QUEUE, accepted, envelope, noted, statements, take
from tests.store.databases import Stores, write_limit

NOW = datetime(2026, 5, 1, 12, tzinfo=UTC)


@pytest.fixture
async def run(stores: Stores, sqlite_url: str) -> Run:
    store = await stores.opened(sqlite_url, clock=VirtualClock(NOW))
    [accepted] = await store.dispatches.insert([Envelope(job="mail:send", queue="mail")])
    assert not isinstance(accepted, Exception)
    return await store.runs.get(accepted.run_id)


def ago(seconds: float) -> datetime:
    return NOW - timedelta(seconds=seconds)


def worker(name: str = "w1", *, beat: float = 2.0, is_dead: bool = False, **metadata: Any) -> WorkerInfo:
    given: dict[str, Any] = {"jobs": {"mail:send": 1}, "queues": {"mail": 10}} | metadata
    return WorkerInfo(
        id=name,
        host="h",
        boot_id="b",
        pid=1,
        last_heartbeat_at=ago(beat),
        is_dead=is_dead,
        metadata=WorkerMetadata(**given),
    )


def judged(run: Run, *workers: WorkerInfo, ahead: int = 0, **queue: Any) -> tuple[str, str]:
    mail = QueueInfo(name="mail", **queue)
    known = RunSnapshot(now=NOW, workers=workers, queues={"mail": mail}, ahead=ahead)
    found = explain(run, known)
    assert found.status == get_status(run, known)
    assert all(reason[0].isupper() or reason[0].isdigit() or reason[0] in "`a" for reason in found.reasons)
    return found.status, "\n".join(found.reasons)


async def test_a_silent_worker_does_not_count_as_living(stores: Stores, sqlite_url: str) -> None:
    clock = VirtualClock(NOW)
    store = await stores.opened(sqlite_url, clock=clock)
    await store.workers.register(worker())
    await store.workers.update_metadata("w1", worker().metadata or WorkerMetadata())
    [run_id] = await accepted(store, envelope(job="mail:send", queue="mail"))
    run = await store.runs.get(run_id)
    statuses = [get_status(run, await load_snapshot(store, [run]))]
    await clock.advance(seconds=60)
    statuses.append(get_status(run, await load_snapshot(store, [run])))
    assert statuses == ["queued", "no worker"]


async def test_a_run_that_tells_its_progress_does_not_hang(stores: Stores, sqlite_url: str) -> None:
    clock = VirtualClock(NOW)
    store = await stores.opened(sqlite_url, clock=clock)
    await store.workers.register(worker())
    await store.workers.update_metadata("w1", WorkerMetadata(jobs={JOB: 1}, queues={QUEUE: 1}))
    running, _ = await accepted(store, envelope(), envelope())
    [claim] = await take(store, "w1", limit=1)
    assert claim.run_id == running

    async def may_hang() -> bool:
        assert await store.workers.heartbeat("w1") is not None
        [late] = [one for one in await diagnose(store, {}) if "are due for" in one.message]
        return "may hang" in late.advice

    await clock.advance(seconds=120)
    assert await may_hang()
    assert await noted(store, claim.fence, "progress", '{"fraction":0.5}')
    assert not await may_hang()
    await clock.advance(seconds=120)
    assert await may_hang()


async def test_facts_about_many_runs_cost_as_much_as_about_one(stores: Stores, sqlite_url: str) -> None:
    store = await stores.opened(sqlite_url)
    await store.limits.set("tenant=acme", lambda _: Rule(concurrency=0))
    for run_id in await accepted(store, *(envelope(queue=f"queue-{n}") for n in range(5))):
        await write_limit(store, run_id, "tenant=acme")
    runs = (await store.runs.list(EVERYTHING, limit=100, cursor=None)).runs
    asked: list[int] = []
    for some in (runs[:1], runs):
        with statements() as found:
            assert (await load_snapshot(store, some)).exhausted_limits(some[-1])
        asked.append(len(found))
    assert asked == [7, 7]


@pytest.mark.parametrize(
    ("changes", "queue", "workers", "status", "says"),
    [
        ({}, {}, [], "no worker", "No living worker serves queue mail; 0 workers live"),
        ({}, {}, [worker(is_dead=True)], "no worker", "0 workers live"),
        ({}, {}, [worker(queues={"other": 1})], "no worker", "1 worker live"),
        ({"available_at": ago(-90)}, {}, [worker()], "not due", "due in 1 min"),
        ({"available_at": ago(-7200), "state": RunState.RETRYING, "failures": 2}, {}, [], "not due", "2 h after 2 f"),
        ({"expires_at": ago(5)}, {}, [worker()], "expired", "had to start before 2026-05-01 11:59:55 UTC"),
        ({"expires_at": ago(-5)}, {}, [worker()], "queued", "expires in 5.0 s"),
        ({"expires_at": ago(-5)}, {}, [], "no worker", "expires in 5.0 s"),
        ({}, {"is_paused": True, "reason": "db down"}, [worker()], "paused", "is paused: db down"),
        ({}, {"is_paused": True}, [], "paused", "no reason was given"),
        ({}, {}, [worker(jobs={"other": 1})], "unknown job", "No worker of queue mail knows the job mail:send"),
        (
            {"version": 3},
            {},
            [worker(), worker("w2", jobs={"mail:send": 2})],
            "newer version",
            "know mail:send in 1, 2",
        ),
        (
            {},
            {},
            [worker(unavailable_queues={"mail": "actor fails"})],
            "unavailable",
            "held by every worker that could take it: actor fails",
        ),
        ({}, {}, [worker(unavailable_queues={"mail": "x"}), worker("w2")], "queued", "0 of 20 slots"),
        ({}, {}, [worker(unavailable_queues={"mail": "x"}), worker("w2", jobs={})], "unavailable", "could take it: x"),
        (
            {},
            {},
            [worker(jobs={}, startup_errors={"job mail:send": "no module"})],
            "unavailable",
            "perform mail:send: no module",
        ),
        ({"lost_attempts": 3}, {}, [worker()], "poison candidate", "lost 3 times in a row"),
        ({}, {"running": 10}, [worker()], "busy", "All 10 slots of queue mail on 1 living worker are taken."),
        ({}, {"running": 3}, [worker()], "queued", "3 of 10 slots"),
    ],
)
def test_why_a_run_waits(run: Run, changes: Any, queue: Any, workers: list[WorkerInfo], status: str, says: str) -> None:
    found, reasons = judged(replace(run, **changes), *workers, **queue)
    assert (found, says in reasons) == (status, True), (found, reasons)


def test_all_reasons_are_told_the_first_one_first(run: Run) -> None:
    status, reasons = judged(replace(run, available_at=ago(-9)), is_paused=True)
    assert status == "not due"
    assert [line.split()[0] for line in reasons.splitlines()] == ["It", "Queue", "No"]


def test_the_place_in_line(run: Run) -> None:
    assert "7 due runs of its queue go first" in judged(run, worker(), running=10, ahead=7)[1]
    assert f"At least {MAX_RUNS_AHEAD} due runs" in judged(run, worker(), running=10, ahead=MAX_RUNS_AHEAD)[1]
    assert judged(run, worker(), running=5, ahead=5)[0] == "queued"
    assert judged(run, worker(), running=10, ahead=0)[0] == "busy"


@pytest.mark.parametrize(
    ("changes", "workers", "status", "says"),
    [
        ({}, [worker()], "running", "running for 30 s, in attempt 1, on worker w1"),
        ({}, [worker()], "running", "renewed the lease 2.0 s ago"),
        ({}, [worker(heartbeat=21)], "running", "not renewed the lease for 21 s"),
        ({"cancel_requested_at": ago(4)}, [worker()], "canceling", "asked to end 4.0 s ago"),
        ({}, [worker(is_dead=True)], "lost", "which has died or is silent"),
        ({}, [worker(is_dead=True), worker("w2")], "lost", "1 living worker will take it back"),
        ({}, [], "lost", "doctor --repair"),
    ],
)
def test_where_a_run_runs(run: Run, changes: Any, workers: list[WorkerInfo], status: str, says: str) -> None:
    running = replace(
        run, **{"state": RunState.RUNNING, "attempt": 1, "claimed_at": ago(30), "claimed_by": "w1"} | changes
    )
    found, reasons = judged(running, *workers)
    assert (found, says in reasons) == (status, True), (found, reasons)


@pytest.mark.parametrize(
    ("state", "changes", "says"),
    [
        (RunState.SUCCEEDED, {"completed_at": ago(1)}, "It succeeded at 2026-05-01 11:59:59 UTC, after 2 attempts."),
        (RunState.DEAD_LETTERED, {"reason": "exhausted", "max_attempts": 2}, "it has failed 2 times"),
        (
            RunState.DEAD_LETTERED,
            {"reason": "exhausted", "max_attempts": 1, "failures": 1, "errors": (ErrorInfo(name="E", message=""),) * 2},
            "it has failed 1 time since its last step",
        ),
        (RunState.DEAD_LETTERED, {"reason": "poison"}, "its worker died"),
        (
            RunState.DEAD_LETTERED,
            {"errors": (ErrorInfo(name="E", message="no\nmore", attempt=2),)},
            "E in attempt 2: no",
        ),
        (RunState.CANCELED, {"reason": "wrong file"}, "Reason: wrong file"),
        (RunState.EXPIRED, {"expires_at": ago(9)}, "had to start before 2026-05-01 11:59:51 UTC"),
    ],
)
def test_how_a_run_ended(run: Run, state: RunState, changes: Any, says: str) -> None:
    status, reasons = judged(replace(run, state=state, attempt=2, **changes))
    assert (status, says in reasons) == (state.value, True), reasons
    assert ("runs retry" in reasons) == (state is not RunState.SUCCEEDED)


async def test_no_start_is_promised_while_a_limit_is_paused(run: Run) -> None:
    rule = Rule(concurrency=1, is_paused=True)
    tenant = LimitUsage(
        key="tenant=acme", rule=rule, is_full=True, available_at=None, running=0, waiting=1, is_set=True
    )
    known = RunSnapshot(now=NOW, workers=[worker()], limits={tenant.key: tenant}, typical=3.0)
    reasons = explain(replace(run, limits=(tenant.key,)), known).reasons
    assert "tenant=acme is paused by an operator." in reasons
    assert not any("should start" in reason for reason in reasons)


def test_of_a_replaced_run_the_new_one_is_named(run: Run) -> None:
    dead = replace(run, state=RunState.DEAD_LETTERED)
    assert "runs retry" in judged(dead)[1]
    told = judged(replace(dead, replayed_as="another"))[1]
    assert "Run another has taken over its work" in told
    assert "runs retry" not in told
