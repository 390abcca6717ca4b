"""Poison candidates, lost responses, and the settings that control recovery."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._cli.worker.forking import ChildPipe
from actorjobs._store.execution.attempts import Attempts
from actorjobs._store.execution.dispatches import Dispatches
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.maintenance import rescue
from tests.conftest import MakeRuntime
from tests.support.poison import dispatch_candidate
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until


@aj.job("recovery:echo")
async def echo(n: int) -> int:
    return n


@aj.job("recovery:hang")
async def hang() -> None:
    await asyncio.Event().wait()


def lost_response() -> aj.StoreUnavailable:
    error = aj.StoreUnavailable("The connection was lost.")
    error.may_have_committed = True
    return error


def lose_insert_responses(monkeypatch: pytest.MonkeyPatch, count: float) -> None:
    """Commit every insert, but lose the first `count` responses."""
    insert = Dispatches.insert

    async def unreliable(self: Dispatches, *arguments: Any) -> Any:
        nonlocal count
        results = await insert(self, *arguments)
        count -= 1
        if count >= 0:
            raise lost_response()
        return results

    monkeypatch.setattr(Dispatches, "insert", unreliable)


@pytest.mark.slow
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
        candidate = await dispatch_candidate(runtime, echo.envelope(1))
    async with runtime:
        assert (await runtime.runs.wait(candidate, timeout=TIMEOUT_SECONDS)).result == 1


@pytest.mark.slow
async def test_candidate_that_is_canceled_while_it_waits_never_starts(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.poison.ISOLATION_SECONDS", 3600)
    async with make_runtime(echo, hang, grace=0) as runtime:
        await hang.dispatch()
        await until(lambda: runtime.statistics()["default"].busy == 1)
        candidate = await dispatch_candidate(runtime, echo.envelope(1))
        await until(lambda: runtime.statistics()["default"].busy == 2)
        await runtime.runs.cancel(candidate)
        assert (await runtime.runs.wait(candidate, timeout=TIMEOUT_SECONDS)).state is aj.RunState.CANCELED


@pytest.mark.slow
async def test_other_queues_get_a_turn_between_candidates(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.poison.TURN_SECONDS", 3600)
    runtime = make_runtime(echo, queues={"default": 2, "urgent": 2})
    async with runtime.client():
        candidates = [await dispatch_candidate(runtime, echo.envelope(n)) for n in range(2)]
    async with runtime:
        await until(lambda: runtime.statistics()["default"].performed)
        assert await (await echo.options(queue="urgent").dispatch(3)).result(TIMEOUT_SECONDS) == 3
        states = {(await runtime.runs.get(run_id)).state for run_id in candidates}
    assert states - {aj.RunState.SUCCEEDED}


@pytest.mark.slow
async def test_outage_drops_progress_and_delays_a_checkpoint(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    save = Attempts.save_progress_updates
    errors = [lost_response() for _ in range(3)]

    async def unreliable(self: Attempts, *arguments: Any) -> Any:
        if errors:
            raise errors.pop()
        return await save(self, *arguments)

    @aj.job("recovery:resumable", retries=0)
    async def resumable(ctx: aj.JobContext) -> None:
        await ctx.progress(0.5)
        await ctx.checkpoint(page=1)
        assert not errors

    monkeypatch.setattr(Attempts, "save_progress_updates", unreliable)
    async with make_runtime(resumable):
        await (await resumable.dispatch()).result(TIMEOUT_SECONDS)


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
    assert outcomes == [aj.types.Outcome.INTERRUPTED, aj.types.Outcome.SUCCEEDED]


def refuse_next_insert(monkeypatch: pytest.MonkeyPatch) -> None:
    insert = Dispatches.insert

    async def refuse(*_: object) -> None:
        monkeypatch.setattr(Dispatches, "insert", insert)
        raise aj.StoreUnavailable("The connection was refused.")

    monkeypatch.setattr(Dispatches, "insert", refuse)


async def test_retried_dispatch_reports_only_its_own_run_as_new(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    envelope = echo.envelope(1)
    async with make_runtime(echo).client() as client:
        lose_insert_responses(monkeypatch, 1)
        assert not (await client.dispatch(envelope)).existing
        refuse_next_insert(monkeypatch)
        assert (await client.dispatch(envelope)).existing


async def test_retried_dispatch_is_not_overtaken(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._engine.group_commit.MAX_GROUP_SIZE", 1)
    committed: list[int] = []

    async def dispatch(n: int) -> None:
        await echo.dispatch(n)
        committed.append(n)

    async with make_runtime(echo, dispatch_timeout=3600).client():
        refuse_next_insert(monkeypatch)
        await asyncio.gather(dispatch(1), dispatch(2))
    assert committed == [1, 2]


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


async def test_dispatch_of_mutual_duplicates_is_not_repeated(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second envelope would become a run of its own once the first run has finished."""

    @aj.job("recovery:unique", unique=aj.Unique())
    async def unique() -> None: ...

    insert_all = Dispatches.insert_all
    errors = [lost_response()]

    async def unreliable(self: Dispatches, *arguments: Any) -> Any:
        results = await insert_all(self, *arguments)
        if errors:
            raise errors.pop()
        return results

    monkeypatch.setattr(Dispatches, "insert_all", unreliable)
    async with make_runtime(unique, dispatch_timeout=3600).client() as client:
        with pytest.raises(aj.StoreUnavailable, match="may have been committed"):
            await client.dispatch_many([unique.envelope(), unique.envelope()])


async def test_closing_during_the_wait_reports_the_possible_commit(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    lose_insert_responses(monkeypatch, float("inf"))
    async with make_runtime(echo, dispatch_timeout=3600).client() as client:
        dispatching = asyncio.create_task(echo.dispatch(1))
        await becomes(client.runs.list)
    with pytest.raises(aj.StoreUnavailable, match="may have been committed"):
        await dispatching


@pytest.mark.slow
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
