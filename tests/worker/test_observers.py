"""A misbehaving observer affects neither other observers nor the event loop."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine import observers as observers_module
from actorjobs._engine.observers import Observers
from actorjobs._jobs.middleware import Observer
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until


class Recorder:
    """A well-behaved observer that records event names."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def __call__(self, observation: aj.types.Observation) -> None:
        self.events.append(observation.event)

    async def until(self, *events: str) -> None:
        await until(lambda: self.events == list(events))


def publish(observers: Observers, *events: str, **fields: Any) -> None:
    for event in events:
        observers.changed(aj.types.Observation(event=event, at=datetime.now(UTC), **fields))


@asynccontextmanager
async def open_observers(*observers: Observer) -> AsyncGenerator[Observers]:
    """Open observers, and fail if closing them hangs."""
    opened = Observers(observers, aj.SystemClock())
    try:
        yield opened
    finally:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await opened.close()


@pytest.fixture(autouse=True)
def no_deadlines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable every deadline that a test does not shorten explicitly."""
    for name in ("CALL_TIMEOUT", "CANCEL_TIMEOUT", "CLOSE_SECONDS"):
        monkeypatch.setattr(observers_module, name, 3600)


@pytest.fixture
def shorten(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """A function that shortens the named timeouts."""

    def apply(*names: str) -> None:
        for name in names:
            monkeypatch.setattr(observers_module, name, 0.05)

    return apply


async def hangs(_observation: aj.types.Observation) -> None:
    await asyncio.Event().wait()


class Stubborn:
    """An observer that ignores cancellation."""

    def __init__(self) -> None:
        self.may_finish = asyncio.Event()
        self.events: list[str] = []

    async def __call__(self, observation: aj.types.Observation) -> None:
        self.events.append(observation.event)
        while not self.may_finish.is_set():
            try:
                await self.may_finish.wait()
            except asyncio.CancelledError:
                continue


async def test_hanging_observer_does_not_block_others(shorten: Callable[..., None]) -> None:
    shorten("CLOSE_SECONDS")
    recorder = Recorder()
    async with open_observers(hangs, recorder) as observers:
        publish(observers, "one", "two", "three")
        await recorder.until("one", "two", "three")


async def test_hanging_observer_is_canceled_and_gets_the_next_event(
    shorten: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    shorten("CALL_TIMEOUT")
    started: list[str] = []

    async def slow(observation: aj.types.Observation) -> None:
        started.append(observation.event)
        await asyncio.Event().wait()

    async with open_observers(slow) as observers:
        publish(observers, "one", "two")
    assert started == ["one", "two"]
    assert any(re.match(r"Observer \S+\.slow failed on event 'two'", message) for message in caplog.messages)
    assert "The observer did not finish within 0.05 s." in caplog.text
    assert observers.dropped == 0


async def test_observer_that_ignores_cancellation_is_skipped(
    shorten: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    shorten("CALL_TIMEOUT", "CANCEL_TIMEOUT")
    stubborn = Stubborn()
    recorder = Recorder()
    try:
        async with open_observers(stubborn, recorder) as observers:
            publish(observers, "one", "two", "three")
            async with asyncio.timeout(60):
                while observers.dropped < 2:  # The two queued observations are dropped.
                    await asyncio.sleep(0.001)
            publish(observers, "four")
            assert observers.dropped == 3
            assert recorder.events[:3] == ["one", "two", "three"]
            assert stubborn.events == ["one"]
            assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == [
                "Observer Stubborn ignored its cancellation. Its observations will be dropped until the call finishes."
            ]

            stubborn.may_finish.set()
            await until(lambda: not any(task.get_name().endswith("Stubborn") for task in asyncio.all_tasks()))
            publish(observers, "five")
        assert stubborn.events == ["one", "five"]
        assert recorder.events == ["one", "two", "three", "four", "five"]
        assert observers.dropped == 3
    finally:
        stubborn.may_finish.set()


async def test_close_abandons_an_observer_that_ignores_cancellation(
    shorten: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    shorten("CLOSE_SECONDS", "CANCEL_TIMEOUT")
    stubborn = Stubborn()
    recorder = Recorder()
    try:
        async with open_observers(stubborn, hangs, recorder) as observers:
            publish(observers, "one", "two")
            await recorder.until("one", "two")
            await until(lambda: stubborn.events)
        assert "Observer Stubborn ignored its cancellation." in caplog.text
    finally:
        stubborn.may_finish.set()


@pytest.mark.parametrize("kind", [asyncio.CancelledError, SystemExit, KeyboardInterrupt, GeneratorExit, BaseException])
async def test_any_exception_fails_only_one_call(kind: type[BaseException], caplog: pytest.LogCaptureFixture) -> None:
    calls: list[str] = []
    recorder = Recorder()

    def plain(observation: aj.types.Observation) -> None:
        calls.append(f"plain {observation.event}")
        raise kind

    async def later(observation: aj.types.Observation) -> None:
        await asyncio.sleep(0)
        calls.append(f"later {observation.event}")
        raise kind

    async with open_observers(plain, later, recorder) as observers:
        publish(observers, "one", "two")
    assert sorted(calls) == ["later one", "later two", "plain one", "plain two"]
    assert recorder.events == ["one", "two"]
    assert len([record for record in caplog.records if "failed on event" in record.getMessage()]) == 4


async def test_self_canceling_observer_gets_the_next_event() -> None:
    calls: list[str] = []

    async def cancels(observation: aj.types.Observation) -> None:
        calls.append(observation.event)
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    async with open_observers(cancels) as observers:
        publish(observers, "one", "two")
    assert calls == ["one", "two"]


async def test_blocking_sync_observer_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    def blocks(_secrets: Sequence[str], _observation: aj.types.Observation) -> None:
        time.sleep(0.11)

    async with open_observers(partial(blocks, ["a secret"]), slow_async) as observers:
        publish(observers, "one", "two")
    [record] = [record for record in caplog.records if ".blocks blocked the event loop for" in record.getMessage()]
    assert record.levelname == "WARNING"
    assert "secret" not in record.getMessage()


async def slow_async(_observation: aj.types.Observation) -> None:
    """Take a long time without blocking the event loop."""
    await asyncio.sleep(0.15)


async def test_slow_sync_observer_yields_to_others() -> None:
    recorder = Recorder()
    seen: list[int] = []

    def slow(_observation: aj.types.Observation) -> None:
        seen.append(len(recorder.events))
        time.sleep(2 * observers_module.TURN_SECONDS)

    async with open_observers(slow, recorder) as observers:
        publish(observers, *"abcde")
    assert (seen[0], seen[-1]) == (0, 5)


async def test_full_queue_drops_are_counted_per_observer(
    monkeypatch: pytest.MonkeyPatch, shorten: Callable[..., None]
) -> None:
    monkeypatch.setattr(observers_module, "MAX_PENDING", 2)
    shorten("CLOSE_SECONDS")
    recorder = Recorder()
    async with open_observers(hangs, recorder) as observers:
        for event in "abcde":
            publish(observers, event)
            await recorder.until(*"abcde"[: "abcde".index(event) + 1])
        assert observers.dropped == 2  # One observation is in flight and two are queued.


async def test_error_message_is_redacted(make_runtime: MakeRuntime) -> None:
    @aj.job("test:login", retry=aj.Retry(attempts=1))
    async def login(api_key: str) -> None:
        raise ValueError(f"{api_key} is invalid for password=" + "hunter2")

    seen: list[aj.types.Observation] = []
    async with make_runtime(login, observers=[seen.append]) as runtime:
        await runtime.runs.wait((await login.dispatch("sk-12345")).id, 60)
    assert [(observation.error, observation.error_message) for observation in seen] == [
        (None, None),
        (None, None),
        ("ValueError", "•••••• is invalid for password=••••••"),
    ]


@pytest.mark.slow
async def test_observer_can_dispatch_during_a_graceful_shutdown(make_runtime: MakeRuntime) -> None:
    started = asyncio.Event()

    @aj.job("test:endless")
    async def endless() -> None:
        started.set()
        await asyncio.Event().wait()

    @aj.job("test:alert")
    async def alert() -> None: ...

    async def observe(observation: aj.types.Observation) -> None:
        if observation.event == "interrupted":
            await asyncio.sleep(0.1)
            await alert.dispatch()

    async with make_runtime(endless, alert, observers=[observe], grace=0):
        await endless.dispatch()
        await started.wait()
    async with make_runtime().client() as client:
        assert len(await client.runs.list(job="test:alert")) == 1


async def test_observations_include_the_batch(make_runtime: MakeRuntime) -> None:
    @aj.job("test:member")
    async def member() -> None: ...

    seen: list[aj.types.Observation] = []
    async with make_runtime(member, observers=[seen.append]) as runtime:
        async with runtime.batch("import") as batch:
            await batch.dispatch(member)
        await until(lambda: len(seen) == 3)
    assert {item.event: item.batch for item in seen} == dict.fromkeys(("accepted", "started", "succeeded"), batch.id)
