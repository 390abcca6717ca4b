"""The lifecycle of the application's actors in a pool."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import wraps
from typing import Any
from unittest.mock import ANY

import anyio
import pytest

import actorjobs as aj
from actorjobs._engine import supervision
from actorjobs._engine.pool import Pool
from actorjobs._model.actors import ActorStatus
from actorjobs._store.records import QueueInfo
from actorjobs._support import framework_hooks
from tests.store.conformance.support import QUEUE
from tests.support.engine import Engine, lend_slot, scale
from tests.support.waiting import until

NOW = datetime(2030, 1, 1, tzinfo=UTC)

region = ContextVar("region", default="none")


class Actors:
    """A factory for actors that record their hooks, and that fail or hang on demand."""

    def __init__(self) -> None:
        self.created: list[RecordingActor] = []
        self.events: list[str] = []
        self.start_errors: list[BaseException] = []
        self.stop_error: BaseException | None = None
        self.is_server_up = True
        self.dead: set[int] = set()
        """The numbers of the actors whose checks fail even if the server is up."""
        self.check_error: BaseException | None = None
        """The error that a failed check raises instead of returning `False`."""
        self.hanging: dict[str, asyncio.Event] = {}
        """An event to wait for, by the name of a hook."""

    def __call__(self) -> RecordingActor:
        self.created.append(RecordingActor(self, len(self.created) + 1))
        return self.created[-1]

    async def record(self, hook: str, number: int) -> None:
        self.events.append(f"{hook} {number}")
        if hook in self.hanging:
            await self.hanging[hook].wait()

    def hang(self, hook: str) -> asyncio.Event:
        return self.hanging.setdefault(hook, asyncio.Event())


class RecordingActor(aj.Actor):
    def __init__(self, actors: Actors, number: int) -> None:
        self.actors = actors
        self.number = number
        self.has_stopped = False

    async def on_start(self) -> None:
        self.region = region.get()
        await self.actors.record("start", self.number)
        if self.actors.start_errors:
            raise self.actors.start_errors.pop(0)

    async def is_alive(self) -> bool:
        await self.actors.record("check", self.number)
        is_alive = self.actors.is_server_up and self.number not in self.actors.dead
        if not is_alive and self.actors.check_error is not None:
            raise self.actors.check_error
        return is_alive

    async def on_stop(self) -> None:
        await self.actors.record("stop", self.number)
        self.has_stopped = True
        if self.actors.stop_error is not None:
            raise self.actors.stop_error


@pytest.fixture
def actors() -> Actors:
    return Actors()


def find_actor(engine: Engine, run_id: str) -> RecordingActor:
    return engine.contexts[run_id].actor(RecordingActor)


def get_status(pool: Pool) -> ActorStatus:
    assert pool.actor_status is not None
    return pool.actor_status


class TestActors:
    async def test_actor_gets_its_index_and_the_application_context(self, engine: Engine, actors: Actors) -> None:
        engine.executor.variables.run(region.set, "eu")
        pool = await engine.start_pool(2, make_actor=actors)
        await scale(engine, pool, 3)
        attributes = [(actor.index, actor.app, actor.region) for actor in actors.created]
        assert attributes == [(0, engine, "eu"), (1, engine, "eu"), (2, engine, "eu")]

    async def test_framework_hooks_wrap_the_start_and_the_stop(
        self, engine: Engine, actors: Actors, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def hook() -> asyncio.Lock:
            actors.events.append("hook")
            return asyncio.Lock()

        monkeypatch.setattr(framework_hooks, "around_calls", [hook])
        pool = await engine.start_pool(make_actor=actors)
        await pool.stop()
        assert actors.events == ["hook", "start 1", "hook", "stop 1"]

    async def test_pool_claims_nothing_while_it_is_starting(self, engine: Engine, actors: Actors) -> None:
        may_start = actors.hang("start")
        without_actors = engine.build_pool(queue="other")
        without_actors.start()
        pool = engine.build_pool(make_actor=actors)
        assert (pool.is_starting, without_actors.is_starting) == (False, False)
        pool.start()
        await engine.enqueue("a")
        assert (pool.is_starting, pool.is_idle) == (True, True)
        may_start.set()
        await engine.clock.settle()
        assert (pool.is_starting, engine.started) == (False, ["a"])

    @pytest.mark.parametrize("kind", [OSError, SystemExit, asyncio.CancelledError])
    async def test_failed_start_is_reported_until_a_retry_succeeds(
        self, engine: Engine, actors: Actors, kind: type[BaseException]
    ) -> None:
        actors.start_errors = [kind()]
        pool = await engine.start_pool(make_actor=actors)
        assert str(pool.unavailable_reason).startswith("An actor failed to start: ")
        assert (pool.is_starting, actors.events) == (False, ["start 1"])
        await engine.clock.advance(1)
        assert (pool.unavailable_reason, actors.events) == (None, ["start 1", "start 2"])
        await pool.stop()
        assert pool.unavailable_reason is None

    async def test_starts_back_off_and_the_sixth_failure_in_a_row_fails_the_pool(
        self, engine: Engine, actors: Actors, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(supervision, "START_BACKOFF", aj.Exponential(1, jitter=0))
        actors.start_errors = [OSError("x" * 1000) for _ in range(6)]
        pool = await engine.start_pool(make_actor=actors)
        for seconds in (1, 2, 4, 8):
            await engine.clock.advance(seconds)
        await engine.clock.advance(15)
        assert (len(actors.created), pool.is_failing) == (5, False)
        await engine.clock.advance(1)
        assert (len(actors.created), pool.is_failing) == (6, True)
        assert len(str(pool.unavailable_reason)) == 500

        await engine.clock.advance(32)
        actors.start_errors = [OSError()]
        await engine.enqueue("a")
        await engine.end("a", aj.RestartActor())
        assert (pool.load.ready, pool.is_failing) == (0, False)

    async def test_pool_has_started_from_its_first_working_instance_on(self, engine: Engine, actors: Actors) -> None:
        actors.start_errors = [OSError()]
        pool = await engine.start_pool(make_actor=actors)
        assert not pool.has_started
        await engine.clock.advance(1)
        actors.hang("start")
        await engine.enqueue("a")
        await engine.end("a", aj.RestartActor())
        assert (pool.has_started, get_status(pool).ready) == (True, 0)

    async def test_one_ready_actor_keeps_the_pool_available(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        actors.start_errors = [OSError() for _ in range(20)]
        await scale(engine, pool, 2)
        await engine.clock.advance(10)
        assert (pool.unavailable_reason, pool.is_failing) == (None, False)

    async def test_only_an_expired_start_timeout_is_reported_as_such(
        self, engine: Engine, actors: Actors, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        engine.clock.replace_real_time(monkeypatch)
        actors.start_errors = [TimeoutError("The server is slow.")]
        pool = await engine.start_pool(make_actor=actors)
        assert pool.unavailable_reason == "An actor failed to start: TimeoutError: The server is slow."
        actors.hang("start")
        await engine.clock.advance(1)
        await engine.clock.advance(30)
        assert "Actor.on_start() to finish within 30 s" in str(pool.unavailable_reason)

    async def test_retiring_interrupts_a_start(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        may_start = actors.hang("start")
        await scale(engine, pool, 2)
        await scale(engine, pool, 1)
        may_start.set()
        await engine.clock.settle()
        assert actors.events == ["start 1", "start 2"]

    async def test_actor_is_checked_before_each_run(self, engine: Engine, actors: Actors) -> None:
        await engine.start_pool(make_actor=actors)
        await engine.enqueue("a", "b")
        await engine.end("a")
        assert (actors.events, engine.started) == (["start 1", "check 1", "check 1"], ["a", "b"])

    @pytest.mark.parametrize("error", [None, OSError(), SystemExit(), asyncio.CancelledError()], ids=repr)
    async def test_dead_actor_leaves_its_run_to_its_replacement(
        self, engine: Engine, actors: Actors, error: BaseException | None
    ) -> None:
        actors.dead = {1}
        actors.check_error = error
        await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        assert actors.events == ["start 1", "check 1", "stop 1", "start 2", "check 2"]
        assert (find_actor(engine, "a").number, engine.outcomes) == (2, [])

    async def test_run_of_a_dead_actor_stays_ahead_of_prefetched_runs(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        pool.load.average_seconds = 0.0
        await engine.enqueue("warm-up")
        await engine.end("warm-up")
        actors.dead = {1}
        await engine.clock.advance(1)
        await engine.enqueue("a", "b")
        assert (engine.started, pool.statistics().mailbox) == (["warm-up", "a"], 1)

    @pytest.mark.usefixtures("real_time_budgets")
    async def test_run_is_released_if_a_check_times_out_and_no_replacement_starts(
        self, engine: Engine, actors: Actors, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        engine.clock.replace_real_time(monkeypatch)
        await engine.start_pool(make_actor=actors)
        actors.hang("check")
        actors.hang("start")
        await engine.clock.advance(1)
        await engine.enqueue("a")
        await engine.clock.advance(5)
        assert (actors.events[-1], engine.outcomes) == ("start 2", [])
        await engine.clock.advance(29)
        assert engine.outcomes == []
        await engine.clock.advance(1)
        await engine.clock.advance(1)
        assert engine.outcomes == [("a", "interrupted")]

    async def test_stopping_during_a_check_releases_the_run(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        actors.hang("check")
        await engine.clock.advance(1)
        await engine.enqueue("a")
        await pool.stop()
        assert engine.outcomes == [("a", "interrupted")]
        assert actors.events == ["start 1", "check 1", "stop 1"]

    @pytest.mark.parametrize("error", [OSError(), SystemExit(), asyncio.CancelledError()], ids=repr)
    async def test_failed_stop_does_not_prevent_a_restart(
        self, engine: Engine, actors: Actors, error: BaseException, caplog: pytest.LogCaptureFixture
    ) -> None:
        actors.stop_error = error
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a", "b")
        await engine.end("a", aj.RestartActor())
        assert find_actor(engine, "b").number == 2
        assert "on_stop() failed" in caplog.text
        stopping = asyncio.create_task(pool.stop())
        await engine.clock.settle()
        assert stopping.done()

    async def test_stopping_does_not_interrupt_a_stop(self, engine: Engine, actors: Actors) -> None:
        may_stop = actors.hang("stop")
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        await engine.end("a", aj.RestartActor())
        stopping = asyncio.create_task(pool.stop())
        await engine.clock.settle()
        assert not stopping.done()
        may_stop.set()
        await engine.clock.settle()
        assert stopping.done()
        assert [actor.has_stopped for actor in actors.created] == [True]

    async def test_restart_replaces_each_other_actor_once_it_has_stopped(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(3, make_actor=actors)
        await engine.enqueue("a", "b")
        await engine.end("a", aj.RestartActor())
        assert [actor.has_stopped for actor in actors.created] == [True, False, True, False, False]
        # This actor is already being replaced, so the new actors cannot have lost the same resource.
        await engine.end("b", aj.RestartActor())
        assert [actor.has_stopped for actor in actors.created] == [True, True, True, False, False, False]
        assert sorted(actor.index for actor in actors.created[3:]) == [0, 1, 2]
        await pool.stop()
        assert all(actor.has_stopped for actor in actors.created)

    async def test_restart_does_not_replace_an_actor_that_is_starting(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        actors.hang("start")
        await scale(engine, pool, 2)
        await engine.end("a", aj.RestartActor())
        assert actors.events == ["start 1", "check 1", "start 2", "stop 1", "start 3"]

    async def test_restart_during_a_shutdown_leaves_idle_actors_alone(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(2, make_actor=actors)
        await engine.enqueue("a")
        await pool.fetcher.stop()
        await engine.end("a", aj.RestartActor())
        assert "stop 2" not in actors.events

    async def test_draining_pool_starts_no_more_actors(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(2, make_actor=actors)
        await engine.enqueue("a", "b")
        await pool.fetcher.stop()
        await scale(engine, pool, 5)
        with next(iter(pool.occupants)).loan:
            await engine.clock.settle()
        assert len(actors.created) == 2

    async def test_lent_slot_does_not_wait_for_a_retired_lender(self, engine: Engine, actors: Actors) -> None:
        async def lend_later(ctx: aj.JobContext[Engine]) -> None:
            await engine.wait_for_end(ctx)
            await lend_slot(ctx)

        engine.behaviors["parent"] = lend_later
        pool = await engine.start_pool(2, make_actor=actors)
        await engine.enqueue("a", "parent")
        await scale(engine, pool, 1)
        await engine.end("parent")
        assert [actor.index for actor in actors.created] == [0, 1, 1]

    async def test_failed_start_is_retried_within_five_seconds_and_never_stopped(
        self, engine: Engine, actors: Actors
    ) -> None:
        actors.start_errors = [OSError("down") for _ in range(20)]
        pool = await engine.start_pool(make_actor=actors)
        await engine.clock.advance(30)
        starts = len(actors.created)
        await engine.clock.advance(5.6)
        assert len(actors.created) > starts
        assert not any(actor.has_stopped for actor in actors.created)
        assert get_status(pool).restarts == {"start_failed": len(actors.created)}

    async def test_error_in_the_constructor_is_a_failed_start(self, engine: Engine) -> None:
        def make() -> aj.Actor:
            raise SystemExit("smtp://user:hunter2@mail\nis down")

        pool = await engine.start_pool(make_actor=make)
        assert get_status(pool) == ActorStatus(
            name="Actor",
            ready=0,
            restarts={"start_failed": 1},
            last_error="SystemExit: smtp://user:***@mail is down",
            last_error_at=ANY,
        )

    async def test_start_that_returns_despite_its_interruption_is_stopped(self, engine: Engine) -> None:
        class Stubborn(aj.Actor):
            async def on_start(self) -> None:
                with suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()

            async def on_stop(self) -> None:
                stopped.append(self)

        stopped: list[aj.Actor] = []
        pool = await engine.start_pool(make_actor=Stubborn)
        await pool.stop()
        assert len(stopped) == 1

    @pytest.mark.usefixtures("real_time_budgets")
    async def test_hanging_stop_is_abandoned_after_15_seconds(
        self, engine: Engine, actors: Actors, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        engine.clock.replace_real_time(monkeypatch)
        actors.hang("stop")
        pool = await engine.start_pool(make_actor=actors, options=aj.Queue(1, actor=RecordingActor))
        await engine.enqueue("a", "b")
        await engine.end("a", aj.RestartActor())
        await engine.clock.advance(14.5)
        assert engine.started == ["a"]
        await engine.clock.advance(0.5)
        assert find_actor(engine, "b").number == 2
        message = "Expected RecordingActor.on_stop() to finish within 15 s"
        assert [record.levelname for record in caplog.records if message in record.getMessage()] == ["ERROR"]
        assert message in str(get_status(pool).last_error)


class TestChecks:
    async def test_recycling_needs_no_backoff_and_is_no_error(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a", "b", "c")
        for run_id in "ab":
            actors.dead.add(find_actor(engine, run_id).number)
            await engine.end(run_id)
        assert [find_actor(engine, run_id).number for run_id in "abc"] == [1, 2, 3]
        assert get_status(pool) == ActorStatus(name="Actor", ready=1, restarts={"not_alive": 2}, last_error=None)

    @pytest.mark.parametrize(
        ("error", "cause"), [(None, "is_alive() returned a false value"), (OSError("down"), "OSError: down")]
    )
    async def test_successor_that_fails_its_check_has_failed_to_start(
        self, engine: Engine, actors: Actors, error: OSError | None, cause: str
    ) -> None:
        actors.is_server_up = False
        actors.check_error = error
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        assert actors.events == ["start 1", "check 1", "stop 1", "start 2", "check 2", "stop 2"]
        assert get_status(pool).restarts == {"not_alive": 1, "start_failed": 1}
        assert str(pool.unavailable_reason).startswith(f"An actor failed to start: {cause}")
        await engine.clock.advance(10)
        assert (engine.started, engine.outcomes, pool.is_failing) == ([], [("a", "interrupted")], True)

        actors.is_server_up = True
        await engine.clock.advance(6)
        await engine.enqueue("b")
        assert (engine.started, pool.unavailable_reason) == (["b"], None)

    async def test_actor_that_is_added_during_an_outage_is_not_ready(self, engine: Engine, actors: Actors) -> None:
        actors.is_server_up = False
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        await scale(engine, pool, 3)
        assert (get_status(pool).ready, pool.unavailable_reason is None) == (0, False)

    async def test_outage_that_begins_with_a_restart_costs_no_more_runs(self, engine: Engine, actors: Actors) -> None:
        await engine.start_pool(make_actor=actors)
        await engine.enqueue("a", "b")
        actors.is_server_up = False
        await engine.end("a", aj.RestartActor())
        assert engine.started == ["a"]

    @pytest.mark.parametrize(("idle_seconds", "checks"), [(0.75, 1), (1.0, 2)])
    async def test_check_of_a_start_is_valid_for_a_second(
        self, engine: Engine, actors: Actors, idle_seconds: float, checks: int
    ) -> None:
        actors.dead = {1}
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        await scale(engine, pool, 2)
        await engine.clock.advance(idle_seconds)
        await engine.enqueue("b")
        assert (find_actor(engine, "b").number, actors.events.count("check 3")) == (3, checks)

    async def test_stopping_interrupts_the_check_of_a_start(self, engine: Engine, actors: Actors) -> None:
        actors.is_server_up = False
        pool = await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        actors.hang("check")
        await engine.clock.advance(1)
        await pool.stop()
        assert actors.events[-3:] == ["start 3", "check 3", "stop 3"]

    @pytest.mark.parametrize(
        ("error", "level", "cause"),
        [(None, "INFO", "returned a false value"), (OSError("smtp://a:hunter2@mail"), "WARNING", "OSError: smtp://")],
    )
    async def test_failed_check_is_logged_with_its_cause(
        self, engine: Engine, actors: Actors, caplog: pytest.LogCaptureFixture, error: Any, level: str, cause: str
    ) -> None:
        caplog.set_level(logging.INFO, "actorjobs")
        actors.dead = {1}
        actors.check_error = error
        await engine.start_pool(make_actor=actors)
        await engine.enqueue("a")
        assert [(record.levelname, cause in record.getMessage()) for record in caplog.records] == [(level, True)]
        assert "hunter2" not in caplog.text

    async def test_run_does_not_start_if_its_check_outlasts_the_grace_period(
        self, engine: Engine, actors: Actors
    ) -> None:
        pool = await engine.start_pool(2, make_actor=actors)
        may_finish = actors.hang("check")
        await engine.clock.advance(1)
        await engine.enqueue("a")
        await pool.fetcher.stop()
        pool.release_unstarted()
        may_finish.set()
        await engine.clock.settle()
        assert (engine.started, engine.outcomes) == ([], [("a", "interrupted")])

    @pytest.mark.parametrize("concurrency", [2, 10])
    async def test_slow_checks_of_expired_actors_do_not_starve_a_run(self, engine: Engine, concurrency: int) -> None:
        class Expiring(aj.Actor):
            async def on_start(self) -> None:
                self.expires_at = engine.clock.monotonic() + 3

            async def is_alive(self) -> bool:
                await engine.clock.sleep(2)
                return engine.clock.monotonic() < self.expires_at

        await engine.start_pool(concurrency, make_actor=Expiring)
        await engine.clock.advance(3)
        await engine.enqueue("a")
        await engine.clock.advance(7)
        assert (engine.started, engine.outcomes) == (["a"], [])

    async def test_healthy_actor_takes_the_run_of_a_dead_actor(self, engine: Engine, actors: Actors) -> None:
        await engine.start_pool(2, make_actor=actors)
        await engine.clock.advance(1)
        actors.hang("start")
        actors.dead = {1}
        await engine.enqueue("a")
        assert find_actor(engine, "a").number == 2

    async def test_run_that_is_canceled_during_its_check_does_not_start(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(make_actor=actors)
        may_finish = actors.hang("check")
        await engine.clock.advance(1)
        await engine.enqueue("a")
        pool.apply_cancellations({"a": False})
        may_finish.set()
        await engine.clock.settle()
        assert (engine.started, engine.outcomes) == ([], [("a", "interrupted")])
        await engine.enqueue("a", attempt=2)  # An operator has retried it.
        assert engine.started == ["a"]

    async def test_default_check_is_not_called(self, engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delattr("actorjobs._engine.instance.LocalInstance.check")
        await engine.start_pool(make_actor=aj.Actor)
        await engine.enqueue("a", "b")
        await engine.end("a")
        assert engine.started == ["a", "b"]

    async def test_check_that_the_start_assigns_is_called_in_the_same_task(self, engine: Engine) -> None:
        class Scoped(aj.Actor):
            async def on_start(self) -> None:
                vars(self)["is_alive"] = self.record_task
                await self.record_task()

            async def record_task(self) -> bool:
                tasks.append(asyncio.current_task())
                return True

        tasks: list[object] = []
        await engine.start_pool(make_actor=Scoped)
        await engine.clock.advance(1)
        await engine.enqueue("a")
        assert tasks == [tasks[0]] * 2


class TestWaitingClaims:
    @pytest.fixture
    async def pool(self, engine: Engine, actors: Actors) -> Pool:
        """Return a pool whose only actor is dead, and whose replacement is slow to start."""
        pool = await engine.start_pool(make_actor=actors)
        await engine.clock.advance(1)
        actors.dead = {1}
        actors.hang("start")
        return pool

    @pytest.mark.usefixtures("pool")
    async def test_claim_waits_for_the_replacement_without_losing_time(self, engine: Engine, actors: Actors) -> None:
        await engine.enqueue("a", claimed_at=NOW, timeout=60.0)
        await engine.clock.advance(20)
        actors.hang("start").set()
        await engine.clock.settle()
        assert (engine.started, engine.outcomes) == (["a"], [])
        assert engine.contexts["a"].deadline == NOW + timedelta(seconds=80)

    @pytest.mark.usefixtures("pool")
    async def test_claim_is_released_once_a_start_has_failed(self, engine: Engine, actors: Actors) -> None:
        await engine.enqueue("a")
        await engine.clock.advance(5)
        actors.start_errors = [OSError() for _ in range(20)]
        actors.hang("start").set()
        await engine.clock.advance(1)
        assert engine.outcomes == [("a", "interrupted")]

    @pytest.mark.parametrize("event", ["pause", "shutdown", "cancellation"])
    async def test_claim_that_should_no_longer_start_is_released(self, engine: Engine, pool: Pool, event: str) -> None:
        await engine.enqueue("a")
        pool.apply_cancellations({"other": False})
        await engine.clock.advance(5)
        assert engine.outcomes == []
        if event == "pause":
            pool.apply_settings(QueueInfo(name=QUEUE, is_paused=True))
        elif event == "shutdown":
            await pool.fetcher.stop()
        else:
            pool.apply_cancellations({"a": False})
        await engine.clock.advance(1)
        assert (engine.started, engine.outcomes) == ([], [("a", "interrupted")])

    @pytest.mark.usefixtures("pool")
    @pytest.mark.parametrize(("expires_in", "started"), [(10, []), (11, ["a"])])
    async def test_run_that_expires_while_it_waits_does_not_start(
        self, engine: Engine, actors: Actors, expires_in: float, started: list[str]
    ) -> None:
        await engine.enqueue("a", claimed_at=NOW, expires_at=NOW + timedelta(seconds=expires_in))
        await engine.clock.advance(10)
        actors.hang("start").set()
        await engine.clock.settle()
        assert engine.started == started

    async def test_claim_waits_although_another_slot_cannot_start(self, engine: Engine) -> None:
        class Device(aj.Actor):
            async def on_start(self) -> None:
                if self.index == 1:
                    raise OSError("No such device.")
                await engine.clock.sleep(3)

            async def is_alive(self) -> bool:
                return next(checks)

        checks = iter([False, True])
        await engine.start_pool(2, make_actor=Device)
        await engine.clock.advance(5)
        await engine.enqueue("a")
        await engine.clock.advance(5)
        assert (engine.started, engine.outcomes) == (["a"], [])

    async def test_reserved_claim_goes_to_any_actor_if_no_instance_can_start(
        self, engine: Engine, actors: Actors
    ) -> None:
        await engine.start_pool(3, make_actor=actors)
        await engine.clock.advance(1)
        actors.dead = {1, 2}
        actors.start_errors = [OSError() for _ in range(20)]
        await engine.enqueue("a")
        await engine.clock.advance(1)
        assert (find_actor(engine, "a").number, engine.outcomes) == (3, [])

    async def test_prefetched_run_does_not_wait_for_a_busy_predecessor(self, engine: Engine, actors: Actors) -> None:
        pool = await engine.start_pool(2, make_actor=actors)
        pool.load.average_seconds = 0.0
        await engine.enqueue("a", "slow", "b", "c")
        await engine.end("a", aj.RestartActor())
        await engine.clock.advance(3)
        assert (engine.started, engine.outcomes[1:]) == (["a", "slow", "b"], [("c", "interrupted")])


class TestRestartLoop:
    @pytest.fixture
    async def pool(self, engine: Engine, actors: Actors) -> Pool:
        """Return a pool of two actors that has been replaced five times."""
        pool = await engine.start_pool(2, make_actor=actors)
        for number in range(5):
            await self.request_restart(engine, str(number))
        assert (get_status(pool).ready, pool.unavailable_reason) == (2, None)
        return pool

    async def request_restart(self, engine: Engine, run_id: str) -> None:
        await engine.enqueue(run_id)
        await engine.end(run_id, aj.RestartActor("ada@example.org was rejected"))

    async def test_further_restarts_back_off_although_other_runs_succeed(self, engine: Engine, pool: Pool) -> None:
        for seconds in (0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5):
            await self.request_restart(engine, "looping")
            await engine.clock.advance(0.9 * seconds)
            assert (get_status(pool).ready, pool.is_starting, pool.awaits_instance) == (0, False, True)
            await engine.clock.advance(0.3 * seconds)
            await engine.enqueue("a")
            await engine.end("a")
            assert get_status(pool).ready == 2
            assert pool.unavailable_reason == "Handlers keep raising RestartActor, so each restart is delayed."

    async def test_restarts_are_forgotten_after_30_seconds(self, engine: Engine, pool: Pool) -> None:
        await self.request_restart(engine, "a")
        await engine.clock.advance(29)
        assert pool.unavailable_reason is not None
        await engine.clock.advance(1)
        assert (pool.unavailable_reason, pool.is_failing) == (None, False)
        await self.request_restart(engine, "b")
        assert get_status(pool).ready == 2

    async def test_each_instance_is_counted_and_the_message_stays_with_its_run(self, pool: Pool) -> None:
        status = get_status(pool)
        assert (status.restarts, status.last_error) == ({"requested": 10}, "Run 4 (suite:job) raised RestartActor.")


class Client(aj.Actor):
    """An actor whose task group fails when `hang_up` is set."""

    def __init__(self, create_group: Callable[[], Any], events: list[str]) -> None:
        self.create_group = create_group
        self.events = events
        self.hang_up = asyncio.Event()
        self.stack = AsyncExitStack()

    async def on_start(self) -> None:
        self.group = await self.stack.enter_async_context(self.create_group())
        if isinstance(self.group, asyncio.TaskGroup):
            self.cancel = self.group.create_task(self.read()).cancel
        else:
            self.group.start_soon(self.read)
            self.cancel = self.group.cancel_scope.cancel

    async def read(self) -> None:
        await self.hang_up.wait()
        raise ConnectionError("The server hung up.")

    async def on_stop(self) -> None:
        self.events.append("stop")
        self.cancel()
        await self.stack.aclose()


@pytest.mark.parametrize("create_group", [anyio.create_task_group, asyncio.TaskGroup], ids=["anyio", "asyncio"])
class TestTaskGroups:
    async def test_group_is_entered_and_left_without_an_error(self, engine: Engine, create_group: Any) -> None:
        events: list[str] = []
        pool = await engine.start_pool(make_actor=lambda: Client(create_group, events))
        await pool.stop()
        assert (events, get_status(pool).last_error) == (["stop"], None)

    async def test_actor_is_replaced_after_the_run_in_progress(self, engine: Engine, create_group: Any) -> None:
        events: list[str] = []
        pool = await engine.start_pool(make_actor=lambda: Client(create_group, events))
        await engine.enqueue("a", "b")
        engine.contexts["a"].actor(Client).hang_up.set()
        await engine.clock.advance(5)
        assert (events, engine.outcomes) == ([], [])
        await engine.end("a")
        assert (events, engine.outcomes) == (["stop"], [("a", "succeeded")])
        assert engine.contexts["b"].actor(Client) is not engine.contexts["a"].actor(Client)
        status = get_status(pool)
        assert status.restarts == {"crashed": 1}
        assert status.last_error == "Actor crashed: ConnectionError: The server hung up."

    async def test_idle_actor_is_replaced_immediately(self, engine: Engine, create_group: Any) -> None:
        pool = await engine.start_pool(make_actor=lambda: Client(create_group, []))
        await engine.enqueue("a")
        await engine.end("a")
        engine.contexts["a"].actor(Client).hang_up.set()
        await engine.clock.settle()
        assert get_status(pool).restarts == {"crashed": 1}
        await engine.enqueue("b")
        assert not engine.contexts["b"].actor(Client).hang_up.is_set()

    async def test_group_that_always_fails_at_once_backs_off(self, engine: Engine, create_group: Any) -> None:
        def make() -> Client:
            client = Client(create_group, events)
            client.hang_up.set()
            return client

        events: list[str] = []
        pool = await engine.start_pool(make_actor=make)
        await engine.enqueue("a")
        assert (events, engine.started) == (["stop"], [])
        assert "crashed right after on_start()" in str(pool.unavailable_reason)


class TestPlainHooks:
    async def test_hooks_share_a_thread_and_variables_that_end_with_the_instance(self, engine: Engine) -> None:
        class Plain(aj.Actor):
            def on_start(self) -> None:
                threads.append(threading.current_thread())
                self.token = region.set("eu")

            def on_stop(self) -> None:
                region.reset(self.token)
                threads.append(threading.current_thread())

        threads: list[threading.Thread] = []
        pool = await engine.start_pool(make_actor=Plain)
        await until(lambda: pool.load.ready)
        await pool.stop()
        started_in, stopped_in = threads
        assert started_in is stopped_in is not threading.current_thread()
        await until(lambda: not started_in.is_alive())

    async def test_decorated_async_hook_is_not_plain(self, engine: Engine) -> None:
        def decorate(hook: Callable[[Any], Awaitable[None]]) -> Callable[[Any], Awaitable[None]]:
            return wraps(hook)(lambda self: hook(self))

        class Decorated(aj.Actor):
            @decorate
            async def on_start(self) -> None:
                pass

        await engine.start_pool(make_actor=Decorated)
        await engine.enqueue("a")
        assert engine.executor.running["a"].slot.thread is None
