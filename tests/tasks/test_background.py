"""A background task goes on whatever happens, until it is told to end."""

from __future__ import annotations

import asyncio
import contextvars
from random import Random

import pytest

from actorjobs import _tasks as background
from actorjobs._tasks import Background, wait_for_event
from tests.tasks.conftest import loop_turns

variable = contextvars.ContextVar("variable", default="nobody's")


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "RESTART_SECONDS", 0.01)


class Work:
    """Takes items, each of which takes until `gate` opens, and keeps books. It fails at "fail"."""

    def __init__(self) -> None:
        self.items = asyncio.Queue[str]()
        self.gate = asyncio.Event()
        self.events: list[str] = []
        self.lives = 0
        self.is_alive = False
        self.background = Background(name="work", work=self.run)

    async def run(self) -> None:
        assert not self.is_alive, "two lives at the same time"
        self.is_alive = True
        self.lives += 1
        try:
            while True:
                await self.take(await self.background.idle(self.items.get))
        finally:
            await asyncio.sleep(0)
            self.is_alive = False

    async def take(self, item: str) -> None:
        if item == "fail":
            raise ValueError(item)
        if item == "leak":
            canceled: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            canceled.cancel()
            await canceled
        self.events.append(item)
        await self.gate.wait()
        self.events.append(f"{item} done")

    async def until_lives(self, count: int) -> None:
        async with asyncio.timeout(60):
            while self.lives < count:
                await asyncio.sleep(0.001)


@pytest.fixture
async def work() -> Work:
    work = Work()
    work.background.start()
    await loop_turns(3)
    return work


@pytest.mark.parametrize("how", ["fail", "leak"])
async def test_what_fails_is_started_again_and_logged_once(
    work: Work, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    for lives in (2, 3):
        work.items.put_nowait(how)
        await work.until_lives(lives)
        assert work.background.last_error is not None
    assert caplog.text.count("work failed, it is started again") == 1
    await work.background.stop()


async def test_an_error_that_comes_back_after_a_long_time_is_logged_again(
    work: Work, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "NEW_PROBLEM_SECONDS", 0)
    for lives in (2, 3):
        work.items.put_nowait("fail")
        await work.until_lives(lives)
    assert caplog.text.count("work failed, it is started again") == 2
    await work.background.stop()


async def test_the_problem_is_over_once_the_work_says_so(work: Work) -> None:
    work.items.put_nowait("fail")
    await work.until_lives(2)
    assert work.background.last_error is not None
    work.background.mark_healthy()
    assert work.background.last_error is None
    await work.background.stop()


async def test_what_somebody_cancels_is_started_again(work: Work) -> None:
    [task] = [task for task in asyncio.all_tasks() if task.get_name() == "work"]
    task.cancel()
    await work.until_lives(2)
    assert work.background.is_running
    await work.background.stop()


async def test_work_that_returns_has_ended() -> None:
    lives: list[int] = []

    async def end() -> None:
        lives.append(len(lives))

    work = Background(name="end", work=end)
    work.start()
    await work.ended()
    assert not work.is_running
    work.start()
    await work.ended()
    assert lives == [0, 1]


async def test_stop_cancels_what_is_in_hand(work: Work) -> None:
    work.items.put_nowait("one")
    await loop_turns(3)
    await work.background.stop()
    await work.background.stop()
    assert (work.events, work.is_alive) == (["one"], False)


async def test_a_stop_that_is_canceled_goes_on(work: Work) -> None:
    stop = asyncio.create_task(work.background.stop())
    await asyncio.sleep(0)
    stop.cancel()
    await asyncio.wait({stop})
    assert stop.cancelled()
    await work.background.ended()
    assert not work.background.is_running


async def test_retire_ends_it_at_once_while_it_waits(work: Work) -> None:
    work.background.retire()
    await work.background.ended()
    assert work.events == []


async def test_retire_lets_it_finish_what_it_has_in_hand_and_take_no_more(work: Work) -> None:
    for item in ("one", "two"):
        work.items.put_nowait(item)
    await loop_turns(3)
    work.background.retire()
    await loop_turns(3)
    assert work.background.is_running
    work.gate.set()
    await work.background.ended()
    assert work.events == ["one", "one done"]


async def test_stop_cuts_retiring_short(work: Work) -> None:
    work.items.put_nowait("one")
    await loop_turns(3)
    work.background.retire()
    await work.background.stop()
    assert work.events == ["one"]


async def test_retire_ends_it_in_the_pause_after_a_failure(work: Work, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background, "RESTART_SECONDS", 3600)
    work.items.put_nowait("fail")
    await loop_turns(5)
    work.background.retire()
    await work.background.ended()
    assert work.lives == 1


async def test_started_while_it_ends_it_starts_after_that(work: Work) -> None:
    stopping = asyncio.create_task(work.background.stop())
    await asyncio.sleep(0)
    work.background.start()
    await stopping
    await work.until_lives(2)
    await work.background.stop()


async def test_it_inherits_no_context_variables() -> None:
    seen: list[str] = []

    async def look() -> None:
        seen.append(variable.get())

    variable.set("mine")
    work = Background(name="look", work=look)
    work.start()
    await work.ended()
    assert seen == ["nobody's"]


@pytest.mark.parametrize("seed", range(100))
async def test_in_any_order_it_does_what_was_asked_last(seed: int) -> None:
    """`Work` itself refuses a second life beside the first."""
    random, work = Random(seed), Work()
    work.gate.set()
    acts = (work.background.start, work.background.retire, work.background.cancel, lambda: work.items.put_nowait("x"))
    for _ in range(30):
        random.choice(acts)()
        await loop_turns(random.choice((0, 0, 1, 2, 5)))
    work.background.start()
    await loop_turns(10)
    assert work.is_alive
    assert work.items.empty()
    work.background.retire()
    await work.background.ended()
    assert not work.is_alive


async def test_a_cancellation_counts_although_the_event_came_too() -> None:
    event = asyncio.Event()
    waiting = asyncio.create_task(wait_for_event(event, 5))
    await loop_turns(3)
    event.set()
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
