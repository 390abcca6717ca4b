"""Every outcome of every hook of an actor, on a real runtime, with and without isolation."""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import signal
import threading
from collections.abc import AsyncGenerator, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import psutil
import pytest

import actorjobs as aj
from actorjobs._engine import supervision
from actorjobs._engine.pool import Pool
from actorjobs._isolation.parent import actor as isolated_actor
from actorjobs._model.actors import ActorStatus
from actorjobs._worker import worker
from tests.features.actors import hooked_actors as actors
from tests.features.actors.hooked_actors import AsyncHooks, Item, PlainHooks, get_path, read, work
from tests.support.processes import is_alive
from tests.support.waiting import TIMEOUT_SECONDS, until

TIMEOUTS = {"on_start": 1001.0, "is_alive": 1002.0, "on_stop": 1003.0}
"""Distinct values that identify the timers. Only `Timeouts.expire` makes them expire."""

ISOLATIONS = [None, pytest.param("process", marks=pytest.mark.slow)]


class Timeouts:
    """The event loop's timers for the hooks, so that only a call that hangs times out."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        loop = asyncio.get_running_loop()
        call_later = loop.call_later
        self._timers: list[tuple[float, asyncio.TimerHandle]] = []

        def track(delay: float, *args: Any, **kwargs: Any) -> asyncio.TimerHandle:
            timer = call_later(delay, *args, **kwargs)
            self._timers.append((delay, timer))
            return timer

        monkeypatch.setattr(loop, "call_later", track)
        monkeypatch.setattr(aj.Actor, "start_timeout", TIMEOUTS["on_start"])
        monkeypatch.setattr(supervision, "IS_ALIVE_TIMEOUT", TIMEOUTS["is_alive"])
        monkeypatch.setattr(supervision, "STOP_TIMEOUT", TIMEOUTS["on_stop"])
        monkeypatch.setattr(isolated_actor, "EXIT_TIMEOUT", TIMEOUT_SECONDS)

    def find(self, hook: str) -> list[asyncio.TimerHandle]:
        return [timer for delay, timer in self._timers if delay == TIMEOUTS[hook] and not timer.cancelled()]

    async def expire(self, hook: str) -> None:
        await until(lambda: self.find(hook))
        for timer in self.find(hook):
            timer._run()
            timer.cancel()


@pytest.fixture(autouse=True)
async def timeouts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Timeouts]:
    (tmp_path / "events").touch()
    monkeypatch.setenv("ACTOR_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("ACTOR_SCRIPT", "none returns backlog")
    monkeypatch.setattr(worker, "CANCEL_GRACE_SECONDS", 2 * TIMEOUT_SECONDS)
    yield Timeouts(monkeypatch)
    release()


def release() -> None:
    get_path("released").touch()


def get_pool(runtime: aj.Runtime) -> Pool:
    assert runtime._session.worker is not None
    return runtime._session.worker.pools[0]


def get_status(pool: Pool) -> ActorStatus:
    assert pool.actor_status is not None
    return pool.actor_status


def build_runtime(url: str, queue: aj.Queue, *jobs: Any, **options: Any) -> aj.Runtime:
    return aj.Runtime(store=url, jobs=jobs, queues={"default": queue}, **{"clock": aj.VirtualClock(), **options})


class Cell(NamedTuple):
    """A cell of the table, and its expected outcome."""

    hook: str
    behavior: str
    """`hangs` ends when the hook is canceled, if it is async, and `ignores` continues."""
    style: str
    moment: str
    """With `shutdown`, the runtime closes during the hook. With `idle_shutdown`, closing calls it."""

    @property
    def is_plain(self) -> bool:
        return "plain" in self.style

    @property
    def is_isolated(self) -> bool:
        return "isolated" in self.style

    @property
    def hangs(self) -> bool:
        return self.behavior in ("hangs", "ignores")

    @property
    def timeouts(self) -> list[str]:
        """The hooks whose timeouts must expire for the pool to continue."""
        if not self.hangs:
            return []
        blocks_stop = {
            "on_start": (self.is_plain or self.behavior == "ignores") and not self.is_isolated,
            "is_alive": self.is_plain or self.behavior == "ignores",  # `on_stop` needs the same thread or task.
            "on_stop": True,
        }
        first = [self.hook] if self.moment == "backlog" and self.hook != "on_stop" else []
        return [*first, "on_stop"] if blocks_stop[self.hook] else first

    @property
    def skips_stop(self) -> bool:
        """Whether another hook outlasts the wait for `on_stop`, or the child is killed while it starts."""
        if self.hook == "on_start" and self.is_isolated:
            return self.moment == "shutdown"
        return self.hook != "on_stop" and "on_stop" in self.timeouts

    @property
    def restarts(self) -> dict[str, int]:
        if self.hook == "on_stop":
            return {} if self.moment == "idle_shutdown" else {"not_alive": 1}
        is_interrupted = self.moment == "shutdown" and (self.hook == "on_start" or self.hangs)
        if self.behavior == "returns" or is_interrupted:
            return {}
        return {"start_failed" if self.hook == "on_start" else "not_alive": 1}

    @property
    def causes(self) -> list[str]:
        """Part of each logged error. An interruption by a shutdown is not an error."""
        if self.hangs:
            # The wait for an interrupted `on_start` has the timeout of `on_stop`.
            names = {"on_stop": "on_start"} if self.hook == "on_start" else {}
            return [f"Hooks.{names.get(hook, hook)}() to finish within {TIMEOUTS[hook]:g} s" for hook in self.timeouts]
        if self.behavior == "returns":
            return []
        cause = "OSError: broken" if self.behavior == "raises" else "Canceled: The hook was canceled"
        if self.hook != "on_start":
            return [f"Hooks.{self.hook}() failed: {cause}"]
        if self.moment == "shutdown" and (self.is_isolated or self.behavior == "canceled"):
            return []
        return [cause]


SLOW_ISOLATED_CELLS = {
    Cell("on_start", "hangs", "isolated_plain", "backlog"),
    Cell("is_alive", "raises", "isolated_async", "backlog"),
    Cell("on_stop", "hangs", "isolated_async", "idle_shutdown"),
}


def list_cells() -> Iterator[Any]:
    hooks = ("on_start", "is_alive", "on_stop")
    behaviors = ("returns", "raises", "canceled", "hangs", "ignores")
    styles = ("async", "plain", "isolated_async", "isolated_plain")
    moments = ("backlog", "shutdown", "idle_shutdown")
    for cell in itertools.starmap(Cell, itertools.product(hooks, behaviors, styles, moments)):
        if cell.is_plain and cell.behavior == "ignores":
            continue
        if cell.moment == "idle_shutdown" and cell.hook != "on_stop":
            continue
        marks = []
        if cell.is_isolated:
            marks = [pytest.mark.slow if cell in SLOW_ISOLATED_CELLS else pytest.mark.long]
        elif cell.behavior != "hangs" and not (cell.behavior == "raises" and cell.style == "async"):
            marks = [pytest.mark.slow]
        yield pytest.param(cell, id="-".join(cell), marks=marks)


async def begin_shutdown(runtime: aj.Runtime, *, in_grace: bool) -> asyncio.Task[None]:
    """Start closing, and return in the grace period or else once the pool is being stopped."""
    pool = get_pool(runtime)
    with patch.object(pool, "stop", wraps=pool.stop) as stop:
        closing = asyncio.create_task(runtime.close())
        await until(lambda: pool.load.is_stopping if in_grace else stop.await_count)
    return closing


@pytest.mark.slow_variants
@pytest.mark.parametrize("cell", list(list_cells()))
async def test_no_hook_costs_a_run_or_a_slot(
    cell: Cell, sqlite_url: str, timeouts: Timeouts, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("ACTOR_SCRIPT", f"{cell.hook} {cell.behavior} {cell.moment}")
    threads = set(threading.enumerate())
    # With one slot, the backlog can finish only if that slot recovers.
    isolation: Any = "process" if cell.is_isolated else None
    queue = aj.Queue(1, actor=PlainHooks if cell.is_plain else AsyncHooks, isolation=isolation)
    in_grace = cell.hook == "is_alive" and not cell.hangs
    clock = aj.VirtualClock()
    async with build_runtime(sqlite_url, queue, work, clock=clock, grace=TIMEOUT_SECONDS if in_grace else 0) as runtime:
        pool = get_pool(runtime)
        run_ids = [(await work.dispatch(number)).id for number in range(3)]
        await until(lambda: pool.load.settled == 3 if cell.moment == "idle_shutdown" else read(cell.hook))
        closing = None if cell.moment == "backlog" else await begin_shutdown(runtime, in_grace=in_grace)
        await until(lambda: read(cell.hook))
        if closing is not None and cell.hook == "on_start":  # Wait until the start has been interrupted.
            await until(lambda: timeouts.find("on_stop") or closing.done())
        if not cell.hangs:
            release()
        for hook in cell.timeouts:
            await timeouts.expire(hook)
        if closing is None:
            if "start_failed" in cell.restarts:
                await until(lambda: pool.regular.is_backing_off)
                await clock.advance(1)
            await until(lambda: len(read("work")) == 3 and pool.is_idle)
            assert get_status(pool).ready == 1
        else:
            await asyncio.wait_for(closing, TIMEOUT_SECONDS)

    async with aj.Runtime(store=sqlite_url, clock=clock).client() as client:
        runs = [await client.runs.get(run_id) for run_id in run_ids]
    outcomes = [(run.state, run.failures, read("work").count(n)) for n, run in enumerate(runs)]
    assert set(outcomes) <= {("succeeded", 0, 1), ("queued", 0, 0)}
    assert closing is not None or [run.attempt for run in runs] == [1, 1, 1]

    status = get_status(pool)
    assert status.restarts == cell.restarts
    logged = [line.getMessage() for line in caplog.records if line.levelno >= logging.WARNING]
    errors = [message for message in logged if "grace period" not in message]
    assert len(errors) == len(cell.causes)
    for cause, message in zip(cell.causes, errors, strict=True):
        assert cause in message
        assert cell.hook != "on_start" or "start" in message.partition("\n")[0]
    assert cell.causes[-1] in str(status.last_error) if cell.causes else status.last_error is None

    assert not any(is_alive(pid) for pid in read("created") if pid != os.getpid())
    if cell.hangs and not cell.is_plain and not cell.is_isolated:
        await until(lambda: read(f"{cell.hook} canceled"))
    release()
    await until(lambda: not [task for task in asyncio.all_tasks() if task.get_name().startswith("hooks of")])
    await until(lambda: not [thread for thread in set(threading.enumerate()) - threads if "Hooks" in thread.name])
    skipped = {0} if cell.skips_stop else set()
    assert sorted(read("on_stop")) == sorted(set(read("on_start returned")) - skipped)


async def test_a_run_that_is_waiting_for_a_check_does_not_start_after_the_grace_period(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("ACTOR_SCRIPT", "is_alive returns shutdown")
    async with build_runtime(sqlite_url, aj.Queue(1, actor=AsyncHooks), work, grace=0) as runtime:
        await work.dispatch(0)
        await until(lambda: read("is_alive"))
        closing = asyncio.create_task(runtime.close())
        await until(lambda: "grace period" in caplog.text)
        release()
        await closing
    assert read("work") == []


@pytest.mark.parametrize("isolation", ISOLATIONS)
async def test_runs_wait_while_new_actors_fail_their_checks(sqlite_url: str, isolation: Any) -> None:
    queue = aj.Queue(1, actor=actors.LazyClient, isolation=isolation)
    async with aj.Runtime(store=sqlite_url, jobs=[work], queues={"default": queue}) as runtime:
        handle = await work.dispatch(0)
        await until(lambda: runtime.health and len(read("closed")) >= 2)
        assert "failed to start: is_alive() returned a false value" in runtime.health["queue default"]
        assert read("work") == []
        release()
        await handle.result(timeout=TIMEOUT_SECONDS)
        assert runtime.health == {}


async def test_queues_stop_their_actors_concurrently(sqlite_url: str, timeouts: Timeouts) -> None:
    class Hanging(aj.Actor):
        async def on_stop(self) -> None:
            await asyncio.Event().wait()

    @aj.job("hooks:other", queue="other")
    async def other() -> None: ...

    queues = {name: aj.Queue(2, actor=Hanging) for name in ("default", "other")}
    clock = aj.VirtualClock()
    async with aj.Runtime(store=sqlite_url, jobs=[work, other], queues=queues, clock=clock) as runtime:
        await clock.settle()
        closing = asyncio.create_task(runtime.close())
        await until(lambda: len(timeouts.find("on_stop")) == 4)
        await timeouts.expire("on_stop")
        await closing


@pytest.mark.parametrize("isolation", [None, pytest.param("process", marks=pytest.mark.long)])
async def test_plain_hooks_and_handlers_share_a_sqlite_connection(sqlite_url: str, isolation: Any) -> None:
    jobs: list[Any] = [actors.double, actors.double_durable, actors.double_chunk]
    async with build_runtime(sqlite_url, aj.Queue(4, actor=actors.Database, isolation=isolation), *jobs) as runtime:
        pool = get_pool(runtime)
        handles = [await job.dispatch(Item(n=number)) for job in jobs for number in range(6)]
        await until(lambda: sorted(read("running")) == [0, 1, 2, 3])
        release()
        assert [await handle.result(timeout=TIMEOUT_SECONDS) for handle in handles] == [0, 2, 4, 6, 8, 10] * 3
    assert sorted(read("closed")) == [0, 1, 2, 3]
    assert get_status(pool) == ActorStatus(name="Database", ready=0, restarts={}, last_error=None)


@pytest.mark.parametrize("isolation", ISOLATIONS)
async def test_a_failed_task_group_replaces_the_actor_after_its_run(sqlite_url: str, isolation: Any) -> None:
    queue = aj.Queue(1, actor=actors.Listener, isolation=isolation)
    async with build_runtime(sqlite_url, queue, actors.break_listener) as runtime:
        pool = get_pool(runtime)
        handle = await actors.break_listener.dispatch()
        await handle.result(timeout=TIMEOUT_SECONDS)
        await until(lambda: get_status(pool).restarts and get_status(pool).ready)
        assert (await handle.run()).attempt == 1
        assert read("step") == [1, 2]
    assert get_status(pool).restarts == {"crashed": 1}
    assert "Listener crashed" in str(get_status(pool).last_error)
    assert "The feed was closed." in str(get_status(pool).last_error)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [aj.Actor, PlainHooks])
async def test_an_idle_child_that_is_killed_costs_no_attempt(sqlite_url: str, kind: type[aj.Actor]) -> None:
    async with build_runtime(sqlite_url, aj.Queue(1, actor=kind, isolation="process"), work) as runtime:
        pid = await (await work.dispatch(0)).result(timeout=TIMEOUT_SECONDS)
        os.kill(pid, signal.SIGKILL)
        await until(lambda: not psutil.pid_exists(pid))
        handle = await work.dispatch(1)
        assert await handle.result(timeout=TIMEOUT_SECONDS) != pid
        assert (await handle.run()).attempt == 1
        status = get_status(get_pool(runtime))
    assert status.restarts == {"crashed": 1}
    assert "was killed by SIGKILL" in str(status.last_error)


@pytest.mark.slow
async def test_recycling_is_counted_and_is_not_an_error(sqlite_url: str) -> None:
    queue = aj.Queue(1, actor=PlainHooks, isolation=aj.Process(recycle_after=2))
    async with build_runtime(sqlite_url, queue, work) as runtime:
        pids = [await (await work.dispatch(number)).result(timeout=TIMEOUT_SECONDS) for number in range(3)]
        status = get_status(get_pool(runtime))
    assert pids[0] == pids[1] != pids[2]
    assert status == ActorStatus(name="PlainHooks", ready=1, restarts={"recycled": 1}, last_error=None)
    assert read("on_stop") == [0, 1]


@pytest.mark.slow
async def test_a_frozen_child_is_replaced_without_an_override(
    sqlite_url: str, timeouts: Timeouts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolated_actor, "IDLE_SECONDS", 0)
    async with build_runtime(sqlite_url, aj.Queue(1, isolation="process"), work) as runtime:
        pid = await (await work.dispatch(0)).result(timeout=TIMEOUT_SECONDS)
        psutil.Process(pid).suspend()
        handle = await work.dispatch(1)
        await timeouts.expire("is_alive")
        await timeouts.expire("on_stop")
        assert await handle.result(timeout=TIMEOUT_SECONDS) != pid
        assert get_status(get_pool(runtime)).restarts == {"not_alive": 1}
