"""Takes messages out of Celery's queues, from whatever broker kombu speaks to. Each is acknowledged once it has been
dealt with, and what cannot be taken is kept in a queue beside."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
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

REFUSED: Final = ".refused"
"""The end of the name of the queue with what could not be taken."""
REASON: Final = "x-actorjobs-refused"
"""The header that says why."""
AGAIN_SECONDS: Final = 1.0
CLOSE_SECONDS: Final = 10.0
IDLE_SECONDS: Final = 0.5
POLL_SECONDS: Final = 0.05
BACK_SECONDS: Final = 0.2
"""How long a message is kept that has returned before: nobody else was free."""
BUSY_SECONDS: Final = 0.01
"""The longest wait for messages, while there are some to acknowledge."""
HEARTBEAT_SECONDS: Final = 20

Message: TypeAlias = Any
"""A message of kombu, whose types say less than is true. Its `delivery_info` also has an `id`, which is new at each
delivery, its `queue`, the kind of the `broker`, and `is_canary` of the intake. Its body is still compressed, if it
was."""
Take = Callable[[Message], Awaitable[object]]
"""Deals with a message. After an error that is not one of `LATER`, the message is refused."""


LATER: Final = (StoreUnavailable, NoRuntime)
"""The message is not to blame for these: it is tried again."""
_FOR_PEOPLE: Final = (AccessRefused, NotAllowed)


class SkipMessage(Exception):
    """Raised by the `take` of a guest: the message returns to its queue, for another consumer."""


class BridgeConsumer:
    """Hands the messages of these queues to `take`, up to `prefetch` of each queue at the same time.

    kombu's connections block, so one lives in a thread of its own. A message that is being taken when it is lost, or
    when the process dies, comes again: `take` has to recognize it.
    """

    def __init__(
        self,
        connection: Any,
        *,
        queues: Sequence[str],
        take: Take,
        prefetch: int,
        is_canary: bool = False,
        priority: int = 0,
    ) -> None:
        """`is_canary` if `take` leaves to others what it refuses: then there are no queues for that. `priority` is
        the usual one of the messages: on Redis, the others are found by polling."""
        self._connection = confirming(connection)
        self._queues = queues
        self._take = take
        self._prefetch = prefetch
        self._is_guest = is_canary
        self._priority = priority
        self._id = uuid4().hex
        self._answers = SimpleQueue[Callable[[Any], None]]()
        """What the thread has to tell the broker. Each gets the connection."""
        self._in_hand = set[asyncio.Task[None]]()
        self._takes_more = True
        self._is_closing = threading.Event()
        self._store = ErrorLog(logger, failed="messages wait", recovered="messages are taken again")
        self._log = ErrorLog(logger, failed="Celery's broker does not answer", recovered="Celery's broker is back")
        self._logs = {
            name: ErrorLog(logger, failed=f"queue {name}: nothing is delivered", recovered=f"queue {name} is back")
            for name in queues
        }

    async def open(self) -> None:
        """Connect and consume. `BrokerUnavailable` if a person has to solve something; if the broker is down, it is
        tried again."""
        self._loop = asyncio.get_running_loop()
        tried: asyncio.Future[None] = self._loop.create_future()
        self._thread = threading.Thread(target=lambda: self._keep(tried), name="actorjobs-celery", daemon=True)
        self._thread.start()
        try:
            await tried
        except BaseException:
            await self.close()
            raise

    async def close(self, within: float | None = CLOSE_SECONDS) -> None:
        """Finish what is in hand, `within` so many seconds, and disconnect. The other messages return to their
        queues."""
        self._takes_more = False
        if self._in_hand:
            await asyncio.wait([*self._in_hand], timeout=within)
        self._is_closing.set()
        await asyncio.to_thread(self._thread.join, CLOSE_SECONDS)

    async def acknowledge(self, message: Message) -> bool:
        """In `take`: acknowledge the message now. False if its connection was lost before, so that it comes again. If
        that is lost just now, it may come again all the same."""
        done = Future[bool]()

        def answer(connection: Any) -> None:
            is_in_time = _is_unanswered(message, connection)
            try:
                if is_in_time:
                    message.ack()
                    message.channel.basic_qos(0, self._prefetch, False)  # RabbitMQ replies to this, not to an ack
            finally:
                done.set_result(is_in_time or message.acknowledged)

        done.set_running_or_notify_cancel()  # the thread answers it even if nobody waits any more
        self._answers.put(answer)
        return await asyncio.wrap_future(done)

    # in the event loop

    def _receive(self, name: str, message: Message) -> None:
        if not self._takes_more:
            if self._is_guest:  # what it has in hand may take hours
                self._answers.put(lambda connection: self._end(connection, message, name, SkipMessage()))
            return
        task = start_task(self._deal_with(name, message))
        self._in_hand.add(task)
        task.add_done_callback(self._in_hand.discard)

    async def _deal_with(self, name: str, message: Message) -> None:
        """The message stays here while the store is away: RabbitMQ 4 drops one that has returned to a quorum queue
        twenty times."""
        refusal: Exception | None = None
        while True:
            try:
                await self._take(message)
                break
            except LATER as error:
                self._store.record(error)
                await asyncio.sleep(AGAIN_SECONDS)
            except Exception as error:
                refusal = error
                break
        if refusal is not None and self._is_guest and message.delivery_info.get("redelivered"):
            await asyncio.sleep(BACK_SECONDS)
        self._store.clear()
        self._answers.put(lambda connection: self._end(connection, message, name, refusal))

    # in the thread

    def _keep(self, tried: asyncio.Future[None]) -> None:
        def tell(error: BaseException | None) -> None:
            if not tried.done():
                tried.set_exception(error) if error is not None else tried.set_result(None)

        while not self._is_closing.is_set():
            error: BaseException | None = None
            try:
                with self._connection.clone(heartbeat=HEARTBEAT_SECONDS) as connection:
                    connection.connect()
                    self._loop.call_soon_threadsafe(tell, None)
                    self._log.clear()
                    self._consume(connection)
            except _FOR_PEOPLE as refused:
                error = BrokerUnavailable(f"{self._connection.as_uri()} refuses this user: {refused}")
                self._log.record(error)
            except Exception as failure:  # each transport has errors of its own
                self._log.record(f"{type(failure).__name__}: {failure}")
            self._answer(self._connection)  # no message has come on this one: they all come again
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(tell, error)
            self._is_closing.wait(AGAIN_SECONDS)

    def _consume(self, connection: Any) -> None:
        """Until the connection is lost, or this is closed."""
        consumers, checked_at = dict[str, Consumer](), -AGAIN_SECONDS
        is_redis = connection.transport.driver_type == "redis"
        if is_redis:
            redis_lists.return_messages(connection.default_channel, self._id)
        while not self._is_closing.is_set() or not self._answers.empty():
            while consumers and not self._takes_more:
                consumers.popitem()[1].cancel()
            if time.monotonic() - checked_at >= AGAIN_SECONDS:
                checked_at = time.monotonic()
                for name in self._queues if self._takes_more else ():
                    if name not in consumers and (consumer := self._consumer(connection, name)) is not None:
                        consumers[name] = consumer
                connection.heartbeat_check()
                if is_redis and not self._is_guest:  # if it were killed with kombu's lock, Celery's workers would wait
                    connection.default_channel.qos.restore_visible(num=None, interval=1)
            seconds = BUSY_SECONDS if self._in_hand else IDLE_SECONDS
            if is_redis:
                # Who has waited for the longest gets the next message, so a guest must not begin again too often.
                seconds = seconds if self._is_guest else min(seconds, POLL_SECONDS)
                channels = {name: one.channel for name, one in consumers.items()}
                redis_lists.receive(channels, seconds, self._priority, self._id, is_canary=self._is_guest)
            else:
                with suppress(TimeoutError):
                    connection.drain_events(timeout=seconds)
            self._answer(connection)

    def _answer(self, connection: Any) -> None:
        with suppress(Empty):
            while True:
                self._answers.get_nowait()(connection)

    def _consumer(self, connection: Any, name: str) -> Consumer | None:
        """None while the queue is missing, which does not stop the others."""
        channel = disable_decompression(connection.channel())
        try:
            if not self._is_guest:
                # Before the first message: one that could neither be taken nor kept would come again and again.
                _declare_refused(channel, name)
            queue = Queue(name, channel=channel, no_declare=True)

            def received(message: Message) -> None:
                own = {"id": uuid4().hex, "broker": connection.transport.driver_type, "is_canary": self._is_guest}
                message.delivery_info = {**message.delivery_info, **own, "queue": name}
                self._loop.call_soon_threadsafe(self._receive, name, message)

            consumer = Consumer(
                channel,
                [queue],
                on_message=received,
                auto_declare=False,
                prefetch_count=self._prefetch,
            )
            consumer.consume()
        except NotFound as error:
            channel.close()  # it was opened again
            self._logs[name].record(str(error))
            return None
        self._logs[name].clear()
        return consumer

    def _end(self, connection: Any, message: Message, name: str, refusal: Exception | None) -> None:
        if not _is_unanswered(message, connection):
            return
        if refusal is not None and self._is_guest:
            message.requeue()
            return
        if refusal is not None:
            reason = f"{type(refusal).__name__}: {refusal}"
            _publish(connection, name + REFUSED, message, {**message.headers, REASON: reason[:1000]})
            logger.warning("a message was moved to queue %s%s: %s", name, REFUSED, reason)
        message.ack()


def _is_unanswered(message: Message, connection: Any) -> bool:
    """False also if it came on an earlier connection: then it comes again."""
    own = message.channel.connection
    return not message.acknowledged and own is not None and own.client is connection


def _declare_refused(channel: Any, name: str) -> None:
    Queue(name + REFUSED, channel=channel, queue_arguments={"x-queue-type": "quorum"}).queue_declare()


def _publish(connection: Any, name: str, message: Message, headers: dict[str, Any]) -> None:
    """Publish it again. Returns when the broker has confirmed it, if it does so."""
    # Without its expiration: it would be deleted while it waits for a person.
    kept = {key: message.properties.get(key) for key in ("priority", "correlation_id", "reply_to")}
    Producer(connection.default_channel).publish(
        message.body,
        routing_key=name,
        content_type=message.content_type,
        content_encoding=message.content_encoding,
        headers=headers,
        **kept,
    )


def requeue_rejected(connection: Any, queues: Sequence[str]) -> dict[str, int]:
    """Move what was refused back to these queues. Returns the number of messages of each."""
    with confirming(connection) as opened:
        return {name: _return(opened, name) for name in queues}


def confirming(connection: Any) -> Any:
    """Another one like it, on which RabbitMQ confirms what is published. Other transports may refuse the option."""
    more = {"confirm_publish": True} if connection.transport.driver_type == "amqp" else {}
    return connection.clone(transport_options={**connection.transport_options, **more})


def _return(connection: Any, name: str) -> int:
    channel = disable_decompression(connection.channel())
    queue: Any = Queue(name + REFUSED, channel=channel, no_declare=True)
    try:
        waiting: int = queue.queue_declare(passive=True).message_count
    except connection.channel_errors:
        return 0
    for number in range(waiting):  # not until it is empty: meanwhile some may be refused again
        message = queue.get()
        if message is None:
            return number
        _publish(connection, name, message, {key: value for key, value in message.headers.items() if key != REASON})
        message.ack()
    return waiting
