"""A background task restarts after any failure until it is stopped."""

from __future__ import annotations

import asyncio
import contextvars
from contextlib import suppress
from random import Random

import pytest

from actorjobs import _tasks as background
from actorjobs._tasks import Background, wait_for_event
from tests.tasks.conftest import loop_turns

variable = contextvars.ContextVar("variable", default="unset")


@pytest.fixture(autouse=True)
def _restart_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "RESTART_SECONDS", 0.01)


class Work:
    """A consumer that holds each item until `may_finish` is set, and raises on "fail"."""

    def __init__(self) -> None:
        self.items = asyncio.Queue[str]()
        self.may_finish = asyncio.Event()
        self.events: list[str] = []
        self.starts = 0
        self.is_alive = False
        self.background = Background(name="work", work=self.run)

    async def run(self) -> None:
        assert not self.is_alive, "two instances are running concurrently"
        self.is_alive = True
        self.starts += 1
        try:
            while True:
                await self.process(await self.background.idle(self.items.get))
        finally:
            await asyncio.sleep(0)
            self.is_alive = False

    async def process(self, item: str) -> None:
        if item == "fail":
            raise ValueError(item)
        if item == "leak":
            canceled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            canceled.cancel()
            await canceled
        self.events.append(item)
        await self.may_finish.wait()
        self.events.append(f"{item} done")

    async def wait_for_starts(self, count: int) -> None:
        async with asyncio.timeout(60):
            while self.starts < count:
                await asyncio.sleep(0.001)


@pytest.fixture
async def work() -> Work:
    work = Work()
    work.background.start()
    await loop_turns(3)
    return work


@pytest.mark.parametrize("item", ["fail", "leak"])
async def test_failed_task_is_restarted_and_logged_once(
    work: Work, item: str, caplog: pytest.LogCaptureFixture
) -> None:
    for starts in (2, 3):
        work.items.put_nowait(item)
        await work.wait_for_starts(starts)
        assert work.background.last_error is not None
    assert caplog.text.count("Task 'work' failed and will be restarted") == 1
    await work.background.stop()


async def test_recurring_error_is_logged_again_after_reset_interval(
    work: Work, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "ERROR_RESET_SECONDS", 0)
    for starts in (2, 3):
        work.items.put_nowait("fail")
        await work.wait_for_starts(starts)
    assert caplog.text.count("Task 'work' failed and will be restarted") == 2
    await work.background.stop()


async def test_mark_healthy_clears_last_error(work: Work) -> None:
    work.items.put_nowait("fail")
    await work.wait_for_starts(2)
    assert work.background.last_error is not None
    work.background.mark_healthy()
    assert work.background.last_error is None
    await work.background.stop()


async def test_externally_canceled_task_is_restarted(work: Work) -> None:
    [task] = [task for task in asyncio.all_tasks() if task.get_name() == "work"]
    task.cancel()
    await work.wait_for_starts(2)
    assert work.background.is_running
    await work.background.stop()


async def test_task_that_returns_is_not_restarted() -> None:
    starts: list[int] = []

    async def end() -> None:
        starts.append(len(starts))

    work = Background(name="end", work=end)
    work.start()
    await work.wait_stopped()
    assert not work.is_running
    work.start()
    await work.wait_stopped()
    assert starts == [0, 1]


async def test_stop_cancels_current_item(work: Work) -> None:
    work.items.put_nowait("one")
    await loop_turns(3)
    await work.background.stop()
    await work.background.stop()
    assert (work.events, work.is_alive) == (["one"], False)


async def test_canceled_stop_still_stops_task(work: Work) -> None:
    stop = asyncio.create_task(work.background.stop())
    await asyncio.sleep(0)
    stop.cancel()
    await asyncio.wait({stop})
    assert stop.cancelled()
    await work.background.wait_stopped()
    assert not work.background.is_running


async def test_retire_stops_idle_task_immediately(work: Work) -> None:
    work.background.retire()
    await work.background.wait_stopped()
    assert work.events == []


async def test_retire_finishes_current_item_and_takes_no_more(work: Work) -> None:
    for item in ("one", "two"):
        work.items.put_nowait(item)
    await loop_turns(3)
    work.background.retire()
    await loop_turns(3)
    assert work.background.is_running
    work.may_finish.set()
    await work.background.wait_stopped()
    assert work.events == ["one", "one done"]


async def test_stop_interrupts_retiring_task(work: Work) -> None:
    work.items.put_nowait("one")
    await loop_turns(3)
    work.background.retire()
    await work.background.stop()
    assert work.events == ["one"]


async def test_retire_interrupts_restart_delay(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "RESTART_SECONDS", 3600)
    work.items.put_nowait("fail")
    await loop_turns(5)
    work.background.retire()
    await work.background.wait_stopped()
    assert work.starts == 1


async def test_start_during_stop_restarts_task_afterward(work: Work) -> None:
    stopping = asyncio.create_task(work.background.stop())
    await asyncio.sleep(0)
    work.background.start()
    await stopping
    await work.wait_for_starts(2)
    await work.background.stop()


async def test_task_inherits_no_context_variables() -> None:
    seen: list[str] = []

    async def record() -> None:
        seen.append(variable.get())

    variable.set("caller")
    work = Background(name="record", work=record)
    work.start()
    await work.wait_stopped()
    assert seen == ["unset"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(100))
async def test_last_request_wins_in_any_order(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    """`Work.run` fails if two instances overlap, which `Background` only logs."""
    random = Random(seed)
    work = Work()
    work.may_finish.set()
    actions = (
        work.background.start,
        work.background.retire,
        work.background.cancel,
        lambda: work.items.put_nowait("x"),
    )
    for _ in range(30):
        random.choice(actions)()
        await loop_turns(random.choice((0, 0, 1, 2, 5)))
    work.background.start()
    await loop_turns(10)
    assert work.is_alive
    assert work.items.empty()
    work.background.retire()
    await work.background.wait_stopped()
    assert not work.is_alive
    assert "Task 'work' failed" not in caplog.text


async def test_cancellation_wins_over_simultaneous_event() -> None:
    event = asyncio.Event()
    waiting = asyncio.create_task(wait_for_event(event, 5))
    await loop_turns(3)
    event.set()
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_stop_is_not_lost_while_a_timeout_is_canceling_the_task() -> None:
    expiring = asyncio.Event()
    finish_cleanup = asyncio.Event()

    async def work() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                try:
                    await asyncio.Event().wait()
                finally:
                    expiring.set()
                    await finish_cleanup.wait()
        await asyncio.Event().wait()

    background = Background(name="poller", work=work)
    background.start()
    await expiring.wait()
    background.cancel()
    finish_cleanup.set()
    await background.wait_stopped()
    assert not background.is_running
