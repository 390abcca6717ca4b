"""A misbehaving observer affects neither other observers nor the event loop."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine import observers as observers_module
from actorjobs._engine.observers import Observers
from actorjobs._jobs.middleware import Observer
from actorjobs._model.run import Accepted, ErrorInfo, Outcome
from tests.conftest import MakeRuntime
from tests.store.conformance.support import JOB, QUEUE, build_settlement, envelope, row_to_claim
from tests.support.engine import SettlingClock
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


@pytest.mark.parametrize(("seconds", "is_logged"), [(0.09, False), (0.11, True)])
async def test_sync_observer_may_block_the_loop_briefly(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, seconds: float, is_logged: bool
) -> None:
    clock = SettlingClock()
    clock.replace_real_time(monkeypatch, observers_module)
    async with open_observers(lambda _observation: clock.skip(seconds)) as observers:
        publish(observers, "one")
    assert ("blocked the event loop" in caplog.text) is is_logged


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


async def test_dispatches_are_observed_by_their_effect_unless_they_are_in_a_transaction() -> None:
    seen: list[aj.types.Observation] = []
    results = [
        Accepted(run_id="a", existing=False),
        Accepted(run_id="b", existing=True),
        Accepted(run_id="c", existing=True, replaced=True),
    ]
    async with open_observers(seen.append) as observers:
        for in_tx in (True, False):
            observers.accepted([(envelope(tenant="acme"), result) for result in results], in_tx=in_tx)
    assert [(item.event, item.run_id, item.tenant) for item in seen] == [
        ("accepted", "a", "acme"),
        ("existing", "b", "acme"),
        ("replaced", "c", "acme"),
    ]


async def test_attempts_are_observed_with_their_run_state_and_redacted_error(clock: aj.VirtualClock) -> None:
    seen: list[aj.types.Observation] = []
    claim = row_to_claim("a", tenant="acme", batch="import", attempt=2)
    error = ErrorInfo(name="ValueError", message="Rejected password=" + "hunter2")
    observers = Observers([seen.append], clock)
    observers.started(claim, None)
    observers.settled(build_settlement(claim, Outcome.FAILED, error=error, seconds=1.5), aj.RunState.RETRYING)
    observers.settled(build_settlement(claim), None)
    await observers.close()
    stale = aj.types.Observation(
        event="stale", at=clock.now(), run_id="a", job=JOB, queue=QUEUE, tenant="acme", batch="import", attempt=2
    )
    failed = replace(stale, event="failed", state=aj.RunState.RETRYING, seconds=1.5)
    assert seen == [
        replace(stale, event="started", state=aj.RunState.RUNNING),
        replace(failed, error="ValueError", error_message="Rejected password=••••••"),
        stale,
    ]


async def test_observer_does_not_inherit_the_tenant_of_an_event() -> None:
    tenants: list[str | None] = []
    with aj.tenant("acme"):
        async with open_observers(lambda _observation: tenants.append(aj.current_tenant())) as observers:
            publish(observers, "one")
    assert tenants == [None]


async def test_async_observer_gets_one_observation_at_a_time_inside_the_framework_hooks(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def observe(observation: aj.types.Observation) -> None:
        await asyncio.sleep(0)
        calls.append(observation.event)

    def hook() -> asyncio.Lock:
        calls.append("hook")
        return asyncio.Lock()

    calls: list[str] = []
    monkeypatch.setattr("actorjobs._support.framework_hooks.around_calls", [hook])
    monkeypatch.setattr(observers_module, "SLOW_OBSERVER_SECONDS", 3600)
    async with open_observers(observe) as observers:
        publish(observers, "one", "two")
    assert (calls, caplog.messages) == (["hook", "one", "hook", "two"], [])


async def test_full_queue_drops_its_oldest_observation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(observers_module, "MAX_PENDING", 2)
    recorder = Recorder()
    async with open_observers(recorder, Recorder()) as observers:
        publish(observers, "one", "two", "three")
    assert (recorder.events, observers.dropped) == (["two", "three"], 2)


async def test_observations_that_miss_the_shutdown_are_reported(
    shorten: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    shorten("CLOSE_SECONDS")
    async with open_observers(hangs) as observers:
        publish(observers, "one", "two", "three")
    assert observers.dropped == 2
    assert "and 2 pending observations were dropped" in caplog.text
