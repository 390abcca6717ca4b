"""Consume Celery queues from any broker that kombu supports.

A message is acknowledged after it is handled. Rejected messages move to a separate
queue.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final, TypeAlias
from uuid import uuid4

from amqp.exceptions import AccessRefused, NotAllowed, NotFound
from kombu import Consumer, Producer, Queue

from actorjobs._tasks import ErrorLog, start_task
from actorjobs.errors import BrokerUnavailable, NoRuntime, StoreUnavailable
from actorjobs.integrations.celery._transport import redis as redis_lists
from actorjobs.integrations.celery._transport.compression import disable_decompression

logger = logging.getLogger("actorjobs.broker")

REJECTED_SUFFIX: Final = ".rejected"
"""The suffix of the queue that holds rejected messages."""
REASON_HEADER: Final = "x-actorjobs-rejected"
"""The header that holds the reason for a rejection."""
RETRY_SECONDS: Final = 1.0
CLOSE_SECONDS: Final = 10.0
IDLE_SECONDS: Final = 0.5
POLL_SECONDS: Final = 0.05
BUSY_SECONDS: Final = 0.01
"""The receive timeout while messages are in flight and will need acknowledging."""
HEARTBEAT_SECONDS: Final = 20

Message: TypeAlias = Any
"""A kombu message, typed as `Any` because kombu's annotations are incomplete.

The consumer adds `id` (unique per delivery), `queue` and `broker` (the transport type)
to its `delivery_info`. A compressed body stays compressed.
"""
Take = Callable[[Message], Awaitable[object]]
"""A message handler. If it raises a non-transient error, the message is rejected."""


TRANSIENT_ERRORS: Final = (StoreUnavailable, NoRuntime)
"""Errors that the message did not cause, after which the handler is retried."""
_ACCESS_ERRORS: Final = (AccessRefused, NotAllowed)


class BridgeConsumer:
    """A consumer that passes messages to `take`, up to `prefetch` at a time per queue.

    kombu's connections block, so the connection runs in a dedicated thread. In-flight
    messages are redelivered if the connection is lost or the process dies, so `take`
    must be idempotent.
    """

    def __init__(self, connection: Any, *, queues: Sequence[str], take: Take, prefetch: int) -> None:
        """Configure the consumer without connecting."""
        self._connection = with_publisher_confirms(connection)
        self._queues = queues
        self._take = take
        self._prefetch = prefetch
        self._id = uuid4().hex
        self._commands = SimpleQueue[Callable[[Any], None]]()
        """Callbacks for the connection thread, which passes them the connection."""
        self._in_flight: set[asyncio.Task[None]] = set()
        self._is_accepting = True
        self._is_closing = threading.Event()
        self._store_log = ErrorLog(
            logger, failed="Celery messages are on hold", recovered="Accepting Celery messages again"
        )
        self._broker_log = ErrorLog(
            logger, failed="Celery broker is unavailable", recovered="Celery broker is available again"
        )
        self._queue_logs = {
            name: ErrorLog(logger, failed=f"Cannot consume queue {name}", recovered=f"Consuming queue {name} again")
            for name in queues
        }

    async def open(self) -> None:
        """Connect and start consuming, retrying in the background if the broker is down.

        Raises:
            BrokerUnavailable: The broker denied access.
        """
        self._loop = asyncio.get_running_loop()
        first_attempt: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(target=lambda: self._run(first_attempt), name="actorjobs-celery", daemon=True)
        self._thread.start()
        try:
            await first_attempt
        except BaseException:
            await self.close()
            raise

    async def close(self, timeout: float | None = CLOSE_SECONDS) -> None:
        """Wait up to `timeout` seconds for in-flight messages, then disconnect.

        Unacknowledged messages return to their queues.
        """
        self._is_accepting = False
        if self._in_flight:
            await asyncio.wait(list(self._in_flight), timeout=timeout)
        self._is_closing.set()
        await asyncio.to_thread(self._thread.join, CLOSE_SECONDS)

    # These methods run on the event loop.

    def _receive(self, name: str, message: Message) -> None:
        if not self._is_accepting:
            return
        task = start_task(self._handle(name, message))
        self._in_flight.add(task)
        task.add_done_callback(self._in_flight.discard)

    async def _handle(self, name: str, message: Message) -> None:
        """Handle a message, holding it for as long as the store is unavailable.

        Requeuing is unsafe: RabbitMQ 4 drops a message that returns to a quorum queue
        20 times.
        """
        rejection: Exception | None = None
        while True:
            try:
                await self._take(message)
                break
            except TRANSIENT_ERRORS as error:
                self._store_log.record(error)
                await asyncio.sleep(RETRY_SECONDS)
            except Exception as error:
                rejection = error
                break
        self._store_log.clear()
        self._commands.put(lambda connection: self._settle(connection, message, name, rejection))

    # These methods run in the connection thread.

    def _run(self, first_attempt: asyncio.Future[None]) -> None:
        def report(error: BaseException | None) -> None:
            if not first_attempt.done():
                first_attempt.set_exception(error) if error is not None else first_attempt.set_result(None)

        while not self._is_closing.is_set():
            error: BaseException | None = None
            try:
                with self._connection.clone(heartbeat=HEARTBEAT_SECONDS) as connection:
                    connection.connect()
                    self._loop.call_soon_threadsafe(report, None)
                    self._broker_log.clear()
                    self._consume(connection)
            except _ACCESS_ERRORS as denied:
                error = BrokerUnavailable(f"{self._connection.as_uri()} denied access: {denied}")
                self._broker_log.record(error)
            except Exception as failure:  # Each transport raises different exceptions.
                self._broker_log.record(f"{type(failure).__name__}: {failure}")
            # Flush pending commands. Their messages did not arrive on
            # `self._connection`, so they are not acknowledged and the broker redelivers
            # them.
            self._run_commands(self._connection)
            with suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(report, error)
            self._is_closing.wait(RETRY_SECONDS)

    def _consume(self, connection: Any) -> None:
        """Consume messages until the connection is lost or the consumer is closed."""
        consumers: dict[str, Consumer] = {}
        checked_at = -RETRY_SECONDS
        is_redis = connection.transport.driver_type == "redis"
        if is_redis:
            redis_lists.return_messages(connection.default_channel, self._id)
        while not self._is_closing.is_set() or not self._commands.empty():
            while consumers and not self._is_accepting:
                consumers.popitem()[1].cancel()
            if time.monotonic() - checked_at >= RETRY_SECONDS:
                checked_at = time.monotonic()
                for name in self._queues if self._is_accepting else ():
                    if name not in consumers and (consumer := self._start_consumer(connection, name)) is not None:
                        consumers[name] = consumer
                connection.heartbeat_check()
                if is_redis:
                    connection.default_channel.qos.restore_visible(num=None, interval=1)
            seconds = BUSY_SECONDS if self._in_flight else IDLE_SECONDS
            if is_redis:
                channels = {name: consumer.channel for name, consumer in consumers.items()}
                redis_lists.receive(channels, min(seconds, POLL_SECONDS), self._id)
            else:
                with suppress(TimeoutError):
                    connection.drain_events(timeout=seconds)
            self._run_commands(connection)

    def _run_commands(self, connection: Any) -> None:
        with suppress(Empty):
            while True:
                self._commands.get_nowait()(connection)

    def _start_consumer(self, connection: Any, name: str) -> Consumer | None:
        """Start consuming a queue, or return `None` if the queue does not exist yet."""
        channel = disable_decompression(connection.channel())
        try:
            # Declare this queue first. Without it, a rejected message would be redelivered forever.
            _declare_rejected_queue(channel, name)
            queue = Queue(name, channel=channel, no_declare=True)

            def on_message(message: Message) -> None:
                delivery = {"id": uuid4().hex, "broker": connection.transport.driver_type}
                message.delivery_info = {**message.delivery_info, **delivery, "queue": name}
                self._loop.call_soon_threadsafe(self._receive, name, message)

            consumer = Consumer(
                channel,
                [queue],
                on_message=on_message,
                auto_declare=False,
                prefetch_count=self._prefetch,
            )
            consumer.consume()
        except NotFound as error:
            channel.close()  # The channel was reopened after the error.
            self._queue_logs[name].record(str(error))
            return None
        self._queue_logs[name].clear()
        return consumer

    def _settle(self, connection: Any, message: Message, name: str, rejection: Exception | None) -> None:
        if not _can_acknowledge(message, connection):
            return
        if rejection is not None:
            reason = f"{type(rejection).__name__}: {rejection}"
            _publish(connection, name + REJECTED_SUFFIX, message, {**message.headers, REASON_HEADER: reason[:1000]})
            logger.warning("Moved a rejected message to queue %s%s: %s", name, REJECTED_SUFFIX, reason)
        message.ack()


def _can_acknowledge(message: Message, connection: Any) -> bool:
    """Return `True` if the message is unacknowledged and arrived on this connection."""
    origin = message.channel.connection
    return not message.acknowledged and origin is not None and origin.client is connection


def _declare_rejected_queue(channel: Any, name: str) -> None:
    Queue(name + REJECTED_SUFFIX, channel=channel, queue_arguments={"x-queue-type": "quorum"}).queue_declare()


def _publish(connection: Any, name: str, message: Message, headers: dict[str, Any]) -> None:
    """Republish a message and wait for confirmation, if the broker supports it."""
    # Drop the expiration, so that the message is kept until an operator handles it.
    properties = {key: message.properties.get(key) for key in ("priority", "correlation_id", "reply_to")}
    Producer(connection.default_channel).publish(
        message.body,
        routing_key=name,
        content_type=message.content_type,
        content_encoding=message.content_encoding,
        headers=headers,
        **properties,
    )


def requeue_rejected(connection: Any, queues: Sequence[str]) -> dict[str, int]:
    """Move rejected messages back to their queues and return the count per queue."""
    with with_publisher_confirms(connection) as opened:
        return {name: _requeue_queue(opened, name) for name in queues}


def with_publisher_confirms(connection: Any) -> Any:
    """Clone a connection, enabling publisher confirms on AMQP.

    Other transports may reject the option.
    """
    options = {"confirm_publish": True} if connection.transport.driver_type == "amqp" else {}
    return connection.clone(transport_options={**connection.transport_options, **options})


def _requeue_queue(connection: Any, name: str) -> int:
    channel = disable_decompression(connection.channel())
    queue: Any = Queue(name + REJECTED_SUFFIX, channel=channel, no_declare=True)
    try:
        waiting: int = queue.queue_declare(passive=True).message_count
    except connection.channel_errors:
        return 0
    # Don't loop until the queue is empty, because requeued messages may be rejected
    # again.
    for number in range(waiting):
        message = queue.get()
        if message is None:
            return number
        _publish(
            connection, name, message, {key: value for key, value in message.headers.items() if key != REASON_HEADER}
        )
        message.ack()
    return waiting
