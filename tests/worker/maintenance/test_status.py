"""The status of actors that a worker publishes in its row."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.pool import Pool
from actorjobs._model.actors import ActorStatus
from actorjobs._model.lease import LeaseTiming
from actorjobs._store.execution.workers import Workers
from actorjobs._store.records import WorkerMetadata
from tests.conftest import MakeRuntime

HEARTBEAT_SECONDS = LeaseTiming().heartbeat_interval


@aj.job("status:send", queue="mail")
async def send() -> None: ...


@aj.job("status:restart", queue="mail", retry=aj.Retry(attempts=1))
async def restart() -> None:
    raise aj.RestartActor("The connection is broken.")


async def read_metadata(runtime: aj.Runtime) -> WorkerMetadata:
    [worker] = await runtime.store.workers.list()
    assert worker.metadata is not None
    return worker.metadata


@pytest.fixture
def writes(clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Return the times at which workers write their metadata."""
    times: list[float] = []
    update_metadata: Any = Workers.update_metadata

    async def record(workers: Workers, owner: str, metadata: WorkerMetadata) -> None:
        times.append(clock.monotonic())
        await update_metadata(workers, owner, metadata)

    monkeypatch.setattr(Workers, "update_metadata", record)
    return times


async def test_failed_starts_and_the_recovery_are_published(every_url: str, clock: aj.VirtualClock) -> None:
    is_down = True

    class Mailer(aj.Actor):
        async def on_start(self) -> None:
            if is_down:
                raise ConnectionError("smtp://ann:hunter2@mail rejected password=hunter3")

    queues = {"mail": aj.Queue(2, actor=Mailer), "plain": aj.Queue(1)}
    async with aj.Runtime(store=every_url, jobs=[send], queues=queues, clock=clock) as runtime:
        await clock.advance(HEARTBEAT_SECONDS)
        failing = await read_metadata(runtime)
        is_down = False
        await clock.advance(60)
        recovered = await read_metadata(runtime)
    assert failing.actors.keys() == failing.unavailable_queues.keys() == {"mail"}
    assert (failing.actors["mail"].name, failing.actors["mail"].ready) == ("Mailer", 0)
    assert "ConnectionError: smtp://ann:" in str(failing.actors["mail"].last_error)
    assert "hunter" not in repr(failing)
    assert (recovered.actors["mail"].ready, recovered.unavailable_queues) == (2, {})
    assert recovered.actors["mail"].restarts["start_failed"] >= 2
    assert recovered.actors["mail"].last_error == failing.actors["mail"].last_error


@pytest.mark.slow_variants
@pytest.mark.parametrize(("job", "reason"), [(send, "not_alive"), (restart, "requested")])
async def test_constant_restarts_are_written_once_per_heartbeat(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, writes: list[float], job: Any, reason: str
) -> None:
    starts = 0

    class Mailer(aj.Actor):
        async def on_start(self) -> None:
            nonlocal starts
            starts += 1
            self.checks = iter([True])

        async def is_alive(self) -> bool:
            return next(self.checks, False)

    async with make_runtime(job, queues={"mail": aj.Queue(1, actor=Mailer)}, clock=clock) as runtime:
        for _ in range(16):
            await job.dispatch()
            await clock.advance(1)
        assert starts > 5
        assert len(writes) <= 4 + 1  # A queue that becomes unavailable is reported immediately.
        await clock.advance(600)
        restarts = (await read_metadata(runtime)).actors["mail"].restarts
        assert reason in restarts
        assert sum(restarts.values()) == starts - 1
        writes.clear()
        await clock.advance(60)
        assert writes == []


async def test_only_details_wait_for_the_heartbeat(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, writes: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = itertools.count(1)

    def fail_to_start() -> str:
        """Make every pool report a new error, and return the error."""
        number = next(numbers)
        error = f"Error {number}"
        status = ActorStatus(name="Mailer", ready=0, restarts={"start_failed": number}, last_error=error)
        monkeypatch.setattr(Pool, "actor_status", status)
        monkeypatch.setattr(Pool, "unavailable_reason", error)
        return error

    async def read_errors() -> tuple[str, str | None]:
        metadata = await read_metadata(runtime)
        return metadata.unavailable_queues["mail"], metadata.actors["mail"].last_error

    async with make_runtime(send, clock=clock) as runtime:
        first = fail_to_start()
        await clock.advance(0)
        assert await read_errors() == (first, first)
        second = fail_to_start()
        await clock.advance(HEARTBEAT_SECONDS - 1)
        assert await read_errors() == (first, first)
        await clock.advance(1)
        assert await read_errors() == (second, second)
        third = fail_to_start()
        await runtime.queues.scale("mail", 3)
        await clock.advance(1)
        assert await read_errors() == (third, third)
    assert len(writes) == 4


async def test_flapping_queue_is_written_early_only_once(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, writes: list[float], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def flap(seconds: int) -> list[float]:
        """Change the queue's availability every second, and return the times of the writes."""
        writes.clear()
        started_at = clock.monotonic()
        for second in range(seconds):
            monkeypatch.setattr(Pool, "unavailable_reason", None if second % 2 else "An actor failed to start.")
            await clock.advance(1)
        return [at - started_at for at in writes]

    async with make_runtime(send, clock=clock) as runtime:
        assert await flap(12) == [0, 5, 10]
        await clock.advance(HEARTBEAT_SECONDS)
        assert (await read_metadata(runtime)).unavailable_queues == {}
        await clock.advance(2 * HEARTBEAT_SECONDS)
        assert await flap(4) == [0, 1]


async def test_ready_instances_do_not_exceed_the_concurrency(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pool, "actor_status", ActorStatus(name="Mailer", ready=3, restarts={}, last_error=None))
    async with make_runtime(send, queues={"mail": 2}, clock=clock) as runtime:
        assert (await read_metadata(runtime)).actors["mail"].ready == 2
