"""Poison candidates, lost responses, and the settings that control recovery."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import pytest
from sqlalchemy import update

import actorjobs as aj
from actorjobs._cli.worker.forking import ChildPipe
from actorjobs._store.engine.attempts import Attempts
from actorjobs._store.engine.dispatches import Dispatches
from actorjobs._store.schema.tables import runs
from actorjobs._worker.lease import Lease
from actorjobs._worker.maintenance import rescue
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until


@aj.job("recovery:echo")
async def echo(n: int) -> int:
    return n


def lost_response() -> aj.StoreUnavailable:
    error = aj.StoreUnavailable("The connection was lost.")
    error.may_have_committed = True
    return error


def lose_insert_responses(monkeypatch: pytest.MonkeyPatch, count: float) -> None:
    """Commit every insert, but lose the first `count` responses."""
    insert = Dispatches.insert

    async def unreliable(self: Dispatches, envelopes: Sequence[aj.Envelope]) -> Any:
        nonlocal count
        results = await insert(self, envelopes)
        count -= 1
        if count >= 0:
            raise lost_response()
        return results

    monkeypatch.setattr(Dispatches, "insert", unreliable)


async def test_poison_candidate_is_performed_alone(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._engine.poison.ISOLATION_SECONDS", 3600)
    log: list[str] = []
    may_finish = asyncio.Event()

    @aj.job("recovery:work")
    async def work(name: str) -> None:
        log.append(f"start {name}")
        await may_finish.wait()
        log.append(f"end {name}")

    async with make_runtime(work) as runtime:
        await work.dispatch("earlier")
        await until(lambda: log)
        candidate = await runtime.dispatch(work.envelope("candidate").model_copy(update={"delay": 3600.0}))
        mark = update(runs).where(runs.c.id == candidate.id).values(lost_attempts=2, available_at=runs.c.inserted_at)
        await runtime.store.workers._context.database.write(lambda connection: connection.execute(mark))
        runtime._session.broker.wake()

        async def is_claimed() -> bool:
            return (await runtime.runs.get(candidate.id)).state is aj.RunState.RUNNING

        await becomes(is_claimed)
        await until(lambda: runtime.statistics()["default"].busy == 2)
        later = await work.dispatch("later")
        may_finish.set()
        await later.result(TIMEOUT_SECONDS)
    assert log == [f"{event} {name}" for name in ("earlier", "candidate", "later") for event in ("start", "end")]


async def test_backlog_does_not_starve_a_poison_candidate(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.fetcher.CANDIDATE_CHECK_INTERVAL", 0.05)

    @aj.job("recovery:endless")
    async def endless() -> None:
        await endless.dispatch()

    runtime = make_runtime(echo, endless, queues={"default": 1})
    async with runtime.client():
        await runtime.dispatch_many([endless.envelope() for _ in range(100)])
        candidate = await echo.dispatch(1)
        mark = update(runs).where(runs.c.id == candidate.id).values(lost_attempts=2)
        await runtime.store.workers._context.database.write(lambda connection: connection.execute(mark))
    async with runtime:
        await becomes(lambda: has_succeeded(runtime, candidate.id))


async def has_succeeded(runtime: aj.Runtime, run_id: str) -> bool:
    return (await runtime.runs.get(run_id)).state is aj.RunState.SUCCEEDED


async def test_runs_of_a_lost_claim_response_are_released_by_the_next_claim(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rescue, "ORPHANED_AFTER_SECONDS", 3600)
    claim_due = Attempts.claim_due
    errors = [lost_response()]

    async def unreliable(self: Attempts, *arguments: Any) -> Any:
        results = await claim_due(self, *arguments)
        if errors and any(result.claims for result in results):
            raise errors.pop()
        return results

    monkeypatch.setattr(Attempts, "claim_due", unreliable)
    async with make_runtime(echo) as runtime:
        handle = await echo.dispatch(1)
        assert await handle.result(TIMEOUT_SECONDS) == 1
        outcomes = [attempt.outcome for attempt in await runtime.runs.attempts(handle.id)]
    assert outcomes == [aj.Outcome.INTERRUPTED, aj.Outcome.SUCCEEDED]


async def test_dispatch_timeout_retries_without_creating_a_duplicate(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_insert_responses(monkeypatch, 4)
    runtime = make_runtime(echo, dispatch_timeout=3600)
    async with runtime.client():
        handle = await echo.dispatch(1)
        assert [run.id for run in await runtime.runs.list()] == [handle.id]


@pytest.mark.parametrize(
    ("timeout", "options"),
    [(0.2, {}), (3600, {"retention": 60}), (3600, {"unique": aj.Unique(while_="queued", on_conflict="replace")})],
    ids=["timeout", "short retention", "replace"],
)
async def test_dispatch_stops_waiting(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, timeout: float, options: dict[str, Any]
) -> None:
    @aj.job("recovery:uncertain", **options)
    async def uncertain() -> None: ...

    lose_insert_responses(monkeypatch, float("inf"))
    async with make_runtime(uncertain, dispatch_timeout=timeout).client():
        with pytest.raises(aj.StoreUnavailable, match="may have been committed"):
            await uncertain.dispatch()


async def test_job_option_overrides_the_runtimes_on_lease_loss(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: list[str] = []
    canceled: list[str] = []
    may_finish = asyncio.Event()

    async def wait(name: str) -> None:
        started.append(name)
        try:
            await may_finish.wait()
        except asyncio.CancelledError:
            canceled.append(name)
            raise

    @aj.job("recovery:default")
    async def default() -> None:
        await wait("default")

    @aj.job("recovery:strict", on_lease_loss="cancel")
    async def strict() -> None:
        await wait("strict")

    async with make_runtime(default, strict, on_lease_loss="continue"):
        handles = [await default.dispatch(), await strict.dispatch()]
        await until(lambda: len(started) == 2)
        with monkeypatch.context() as overdue:
            overdue.setattr(Lease, "age", property(lambda lease: lease.timing.cancel_after))
            await until(lambda: canceled)
        may_finish.set()
        for handle in handles:
            await handle.result(TIMEOUT_SECONDS)
    assert set(canceled) == {"strict"}


@pytest.mark.parametrize("setting", [{"lease": 2}, {"lease": 301}, {"on_lease_loss": "x"}, {"dispatch_timeout": -1}])
async def test_invalid_recovery_setting_is_rejected(make_runtime: MakeRuntime, setting: dict[str, Any]) -> None:
    with pytest.raises(aj.InvalidOption, match=next(iter(setting))):
        await make_runtime(**setting).open()


def test_child_that_does_not_read_its_pipe_fails_the_ping() -> None:
    pipe = ChildPipe()
    with open(pipe.reader, "rb", buffering=0) as reader, open(pipe.writer, "wb"):
        assert pipe.ping()
        assert not pipe.ping()
        reader.read(1)
        assert pipe.ping()
