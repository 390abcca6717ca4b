"""The measurement of the event loop's lag."""

from __future__ import annotations

import asyncio
import gc
import linecache
import re
from collections.abc import AsyncIterator
from contextvars import Context, ContextVar
from types import SimpleNamespace

import pytest

from actorjobs._worker.liveness import loop_monitor
from actorjobs._worker.liveness.loop_monitor import STACK_FRAMES, TICK_SECONDS, LoopMonitor
from tests.support.engine import SettlingClock

current_run = ContextVar[str]("current_run")


def find_run(variables: Context | None, task_name: str | None) -> tuple[str, str] | None:
    if variables is not None and current_run in variables:
        return variables[current_run], "job"
    return None if task_name is None else (task_name, "job")


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch) -> SettlingClock:
    clock = SettlingClock()
    clock.replace_real_time(monkeypatch, loop_monitor)
    return clock


@pytest.fixture
async def monitor(clock: SettlingClock, real_time_budgets: None) -> AsyncIterator[LoopMonitor]:
    monitor = LoopMonitor(find_run)
    monitor.start()
    yield monitor
    monitor.stop()


def block(clock: SettlingClock, monitor: LoopMonitor, *steps: float) -> None:
    """Block the loop, and check it after each step as the heartbeat thread would."""
    for seconds in steps:
        clock.skip(seconds)
        monitor.check()


async def test_peak_lag_is_reported_once(monitor: LoopMonitor, clock: SettlingClock) -> None:
    assert monitor.take_peak_lag() == 0
    for lag in (3, 1):
        await clock.advance(TICK_SECONDS + lag)
    assert [monitor.take_peak_lag(), monitor.take_peak_lag()] == [3, 0]
    clock.skip(TICK_SECONDS + 2)
    assert monitor.take_peak_lag() == 2


async def test_stopped_monitor_no_longer_ticks(monitor: LoopMonitor, clock: SettlingClock) -> None:
    monitor.stop()
    for _ in range(2):
        await clock.advance(TICK_SECONDS)
    assert monitor.take_peak_lag() == TICK_SECONDS


async def test_blocked_loop_is_logged_each_time_its_lag_doubles(
    monitor: LoopMonitor, clock: SettlingClock, caplog: pytest.LogCaptureFixture
) -> None:
    current_run.set("a")
    block(clock, monitor, *[TICK_SECONDS] * 18)
    await clock.settle()
    block(clock, monitor, *[TICK_SECONDS] * 5)
    lags = re.findall(r"Run a \(job\) has blocked the event loop for (\S+) s", caplog.text)
    assert lags == ["1.0", "2.0", "4.0", "1.0"]
    assert "in block" in caplog.text


async def test_warning_ends_with_the_innermost_frames(
    monitor: LoopMonitor, clock: SettlingClock, caplog: pytest.LogCaptureFixture
) -> None:
    block(clock, monitor, 2)
    functions = re.findall(r", line \d+, in (\w+)", caplog.text)
    assert len(functions) == STACK_FRAMES
    assert functions[-3:] == ["block", "check", "format_thread_stack"]


async def test_source_files_are_read_while_garbage_collection_is_enabled(
    monitor: LoopMonitor, clock: SettlingClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    was_enabled: set[bool] = set()
    with monkeypatch.context() as patch:
        patch.setattr(linecache, "checkcache", lambda _filename: was_enabled.add(gc.isenabled()))
        block(clock, monitor, 2)
    assert was_enabled == {True}


async def test_loop_is_stuck_after_five_minutes_until_it_ticks(monitor: LoopMonitor, clock: SettlingClock) -> None:
    block(clock, monitor, 60, 60, 60, 60, 59.75)
    assert not monitor.is_stuck
    block(clock, monitor, 0.25)
    assert monitor.is_stuck
    await clock.settle()
    assert not monitor.is_stuck


async def test_pause_of_the_whole_process_is_not_lag(monitor: LoopMonitor, clock: SettlingClock) -> None:
    clock.skip(3600)
    assert not monitor.is_stuck
    block(clock, monitor, 0)
    assert (monitor.is_stuck, monitor.take_peak_lag()) == (False, 0)
    block(clock, monitor, 60.25)
    assert monitor.take_peak_lag() == 0


async def test_culprit_is_found_by_its_task_on_a_loop_without_python_frames(
    monitor: LoopMonitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_culprit() -> tuple[str, str] | None:
        return monitor.find_culprit()

    monkeypatch.setattr(loop_monitor, "find_callback_context", lambda _frame: None)
    assert await asyncio.create_task(find_culprit(), name="a") == ("a", "job")
    monkeypatch.setattr(loop_monitor, "asyncio", SimpleNamespace(current_task=lambda _loop: None))
    assert monitor.find_culprit() is None
