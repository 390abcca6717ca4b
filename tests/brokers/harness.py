"""A RabbitMQ notifier on a recording broker, with stand-ins for its pool and its store."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar, cast

from pamqp.commands import Basic

from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.notifier import Listener
from actorjobs._brokers.rabbitmq import Topology
from actorjobs._brokers.rabbitmq.notifier import RabbitNotifier
from actorjobs._engine.fetcher import Load
from actorjobs._model.claims import NextAttempt
from actorjobs._store.sql.dialect import Identity
from actorjobs._support.clock import SystemClock
from actorjobs.config import Settings
from tests.brokers.recording import Message, Publish, RecordingBroker
from tests.brokers.virtual_time import settle

T = TypeVar("T")

URL = "amqp://ada:secret@rabbit/"
TOPOLOGY = Topology("shop")
WORK = TOPOLOGY.work_queue("work")
OTHER = TOPOLOGY.work_queue("other")
REJECTED = TOPOLOGY.rejected
NOTIFICATION_TYPE = "actorjobs.notification"
CONCURRENCY = 4


def attempt(run_id: str, queue: str = "work") -> NextAttempt:
    return NextAttempt(queue, "mail:send", run_id, 1)


def attempts(count: int, queue: str = "work") -> list[NextAttempt]:
    """Return the first attempts of the runs `run-0`, `run-1`, and so on."""
    return [attempt(f"run-{number}", queue) for number in range(count)]


def notification(run_id: str = "run", *, runs: int = 1) -> Message:
    headers: Any = {"actorjobs-job": "mail:send", "actorjobs-run-id": run_id, "actorjobs-attempt": 1}
    return Message(b"%d" % runs, Basic.Properties(message_type=NOTIFICATION_TYPE, headers=headers))


def notifications(count: int) -> list[Message]:
    return [notification(f"run-{number}") for number in range(count)]


def job(run_id: str | None = None, *, body: bytes = b"{}", **properties: Any) -> Message:
    """Return a job message. With a run ID, a second delivery of it would be harmless."""
    if run_id is not None:
        properties["headers"] = {"actorjobs-run-id": run_id}
    return Message(body, Basic.Properties(**{"message_type": "mail:send", **properties}))


def dead_lettered(message: Message, reason: str, queue: str = WORK, **details: Any) -> Message:
    """Add the header with which RabbitMQ records that it has removed a message."""
    headers: Any = message.properties.headers or {}
    death = {"queue": queue, "reason": reason, "time": datetime.now(UTC), **details}
    message.properties.headers = {**headers, "x-death": [death, *headers.get("x-death", [])]}
    return message


class CorruptProperties(Basic.Properties):
    """Properties with a header of a type that the driver cannot decode."""

    def marshal(self) -> bytes:
        return Basic.Properties(headers={"key": "value"}).marshal().replace(b"keyS", b"key?")


def states(messages: Iterable[Message]) -> list[str]:
    return [message.state for message in messages]


def announced(published: Iterable[Publish]) -> list[tuple[str | None, int]]:
    """Return the run ID and the number of runs of each notification."""
    return [(publish.properties.message_id, int(publish.body)) for publish in published]


class UpperBoundRandom(Random):
    """A generator without jitter, so that each backoff has its maximum length."""

    def uniform(self, a: float, b: float) -> float:
        return b


class StubStore:
    """The parts of a store that a notifier uses."""

    def __init__(self) -> None:
        self.identity = Identity("store-1", "shop")
        self.depth = self
        self.queues = self
        self.notified: list[tuple[str, int | None]] = []
        self.is_listening = False
        self.listener_error: str | None = None
        self.due = Counter[str]()
        """The number of due runs, by queue."""
        self.queue_names: list[str] = []
        self.grants_lease = True
        self.lease_error: Exception | None = None
        self.leases: list[tuple[str, float]] = []
        self.counts = 0
        self.counting_seconds = 0.0

    def notify(self, queue: str, runs: int | None = None) -> None:
        self.notified.append((queue, runs))

    @asynccontextmanager
    async def listen(self, _callback: object) -> AsyncGenerator[Callable[[], str | None]]:
        self.is_listening = True
        yield lambda: self.listener_error
        self.is_listening = False

    async def names(self) -> list[str]:
        return self.queue_names

    async def acquire_lease(self, queue: str, _holder: str, seconds: float) -> bool:
        if self.lease_error is not None:
            raise self.lease_error
        self.leases.append((queue, seconds))
        return self.grants_lease

    async def count_startable(self, queue: str) -> int:
        self.counts += 1
        await asyncio.sleep(self.counting_seconds)
        return self.due[queue]

    async def list_due(self, queue: str, *, offset: int, limit: int) -> Sequence[NextAttempt]:
        numbers = range(self.due[queue])[offset : offset + limit]
        return [attempt(f"run-{number}", queue) for number in numbers]


class Worker:
    """A notifier whose pool, on the queue `work`, does only what a test tells it to do."""

    def __init__(self, rabbit: RecordingBroker, **settings: Any) -> None:
        self.rabbit = rabbit
        self.store = StubStore()
        self.load = Load(CONCURRENCY)
        self.load.average_seconds = 1.0
        self.running: list[NextAttempt] = []
        self.is_leader = False
        self.declared_queues: list[str] = []
        self.recorded: list[tuple[str, JobMessage]] = []
        self.can_commit = asyncio.Event()
        """An event that a test clears to suspend the recording of job messages."""
        self.can_commit.set()
        self.record_errors: dict[bytes, Exception] = {}
        """The error that recording a job message raises, by its body."""
        self.run_delay = 0.0
        self._tasks: list[asyncio.Task[Any]] = []
        self.notifier = RabbitNotifier(
            Settings(store_url="sqlite://", broker_url=URL, namespace="shop", **settings),
            store=cast("Any", self.store),
            clock=SystemClock(),
            random=UpperBoundRandom(),
        )
        self.notifier.listener = Listener(
            is_leader=lambda: self.is_leader,
            loads={"work": self.load, "other": Load(1)},
            declared_queues=self.declared_queues,
            has_free_slot=lambda queue: queue != "work" or not self.load.is_full,
            is_running=lambda run_id: any(running.run_id == run_id for running in self.running),
            running=lambda: [cast("Any", SimpleNamespace(**running._asdict())) for running in self.running],
        )

    async def start(self, *queues: str) -> None:
        """Open the notifier, and consume the queues, if any."""
        await self.notifier.open()
        if queues:
            await self.notifier.listen(queues, self.record)
        await settle()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.notifier.stop_listening()
        await self.notifier.close()

    async def record(self, queue: str, message: JobMessage) -> None:
        await self.can_commit.wait()
        if message.body in self.record_errors:
            raise self.record_errors[message.body]
        self.recorded.append((queue, message))
        self.notifier.notify(queue, [attempt(message.run_id, queue)], self.run_delay)

    async def receive(self, *messages: Message) -> Sequence[Message]:
        self.rabbit.put(WORK, *messages)
        await settle()
        return messages

    def start_runs(self, count: int) -> None:
        self.running += attempts(count)
        self.load.busy += count

    async def end_attempts(self, count: int = 1) -> None:
        for _ in range(count):
            self.load.busy = max(self.load.busy - 1, 0)
            self.notifier.attempt_ended("work")
        await settle()

    async def speed_up(self) -> None:
        """End enough short runs for the pool to count as fast."""
        self.load.average_seconds = 0.0
        await self.end_attempts(2 * self.load.concurrency + 1)

    async def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that is canceled when the test ends."""
        task = asyncio.create_task(work)
        self._tasks.append(task)
        await settle()
        return task

    async def wait(self, *, is_drained: bool = True, timeout: float | None = None) -> asyncio.Task[None]:
        """Wait once, as a pool does after a claim. The task ends when the pool wakes."""
        self.notifier.wake("work")
        await self.notifier.wait("work", None, is_drained=False)  # The wake-up that preceded the claim.
        return await self.spawn(self.notifier.wait("work", timeout, is_drained=is_drained))

    async def stay_idle(self) -> asyncio.Task[None]:
        """Act as a pool whose claims all find nothing."""

        async def wait_repeatedly() -> None:
            while True:
                await self.notifier.wait("work", None, is_drained=True)

        return await self.spawn(wait_repeatedly())
