"""Record the job messages that a consumer receives, or move them to the rejected queue.

A job message is the only copy of its job, so the consumer must not acknowledge it until
`Intake.process` has returned a disposition:

- `recorded`: The run is committed to the store.
- `rejected`: The message cannot become a run. RabbitMQ has confirmed a copy in the
  rejected-messages queue, with the reason in a header.
- `uncopyable`: The message cannot become a run, and the copy could not be published.
  The consumer sends `basic.reject`, and RabbitMQ dead-letters it to the same queue.

If the worker dies first, RabbitMQ delivers the message again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Mapping
from copy import copy
from typing import Any, Literal

from aio_pika import DeliveryMode
from aiormq.abc import AbstractChannel, DeliveredMessage
from pamqp.commands import Basic

from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.notifier import RecordJob
from actorjobs._brokers.rabbitmq.confirms import ConfirmedPublisher, QueueNotDeclared
from actorjobs._brokers.rabbitmq.connection import BLOCKED_MESSAGE, Connection, Session
from actorjobs._brokers.rabbitmq.declaration import Declarer
from actorjobs._brokers.rabbitmq.notifications import BLOCKED_SECONDS, MESSAGE_TYPE
from actorjobs._brokers.rabbitmq.topology import is_delay_exchange
from actorjobs._codec import clip
from actorjobs._compat.amqp import UnreadableProperties
from actorjobs._model.run import new_id
from actorjobs._support.clock import Clock
from actorjobs._support.text import one_line
from actorjobs._tasks import ErrorLog, start_task
from actorjobs.errors import (
    ActorJobsError,
    BrokerUnavailable,
    EncryptionKeyMissing,
    InvalidOption,
    NoRuntime,
    StoreUnavailable,
    TopologyMismatch,
    WorkerIncompatible,
)
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

logger = logging.getLogger("actorjobs.broker")

RETRY_DELAY = 1.0
MAX_REASON_LENGTH = 1000
MAX_PROPERTIES_SIZE = 100_000
"""The largest properties to republish. They must fit in one 128 KiB frame."""

Disposition = Literal["recorded", "rejected", "uncopyable"]


class Intake:
    """The handler of the job messages on a worker's queues.

    While the database is unavailable or the encryption key is missing, it keeps trying,
    and the message stays unacknowledged.
    """

    def __init__(self, *, declarer: Declarer, session: Session, clock: Clock) -> None:
        """Create the intake, which publishes rejected copies through `session`."""
        self.record: RecordJob | None = None
        self.recorded = 0
        self.rejected = 0
        self._declarer = declarer
        self._topology = declarer.topology
        self._session = session
        self._clock = clock
        self._publisher = ConfirmedPublisher(lambda connection: connection.channel(confirms=True))
        self._log = ErrorLog(
            logger, failed="Cannot process job messages, retrying", recovered="Processing job messages"
        )
        self._processing = 0
        self._retrying = 0

    @property
    def is_idle(self) -> bool:
        """Whether no message is being processed, other than those stuck in an outage."""
        return self._processing == self._retrying

    @property
    def last_error(self) -> str | None:
        """The reason that job messages are currently stuck, or `None`."""
        return self._log.last_error if self._retrying else None

    async def process(self, queue: str, message: DeliveredMessage, job: JobMessage) -> Disposition:
        """Commit the message's run, or else copy the message to the rejected queue."""
        self._processing += 1
        try:
            await self._record(queue, message, job)
        except Exception as error:  # Dispatch middleware may raise anything.
            return await self._reject(queue, message, error)
        finally:
            self._processing -= 1
        self.recorded += 1
        self._log_recovery()
        return "recorded"

    async def _record(self, queue: str, message: DeliveredMessage, job: JobMessage) -> None:
        assert self.record is not None
        if isinstance(message.header.properties, UnreadableProperties):
            raise InvalidOption("Cannot decode the message's AMQP properties. Check their types and ranges.")
        if job.type == MESSAGE_TYPE:
            raise InvalidOption(f"The type {MESSAGE_TYPE} is reserved for notifications from actorjobs.")
        while True:
            try:
                with suppress_instrumentation(suppress=False):  # This calls the application's middleware.
                    await self.record(queue, job)
            except (StoreUnavailable, NoRuntime, WorkerIncompatible, EncryptionKeyMissing) as error:
                await self._back_off(str(error))
            else:
                return

    async def _reject(self, queue: str, message: DeliveredMessage, error: Exception) -> Disposition:
        # The message of an application's error could expose a secret to RabbitMQ's users.
        detail = one_line(str(error)) if isinstance(error, ActorJobsError) else "See the worker's log."
        reason = clip(f"{type(error).__name__}: {detail}", MAX_REASON_LENGTH)
        properties = _build_rejection(message, queue=self._topology.work_queue(queue), reason=reason)
        disposition: Disposition = "uncopyable"
        if properties is not None:
            disposition = await self._copy(queue, message.body, properties)
        self.rejected += 1
        self._log_recovery()
        logger.warning(
            "Queue %s: moved a message to %s: %s",
            queue,
            self._topology.rejected,
            reason,
            exc_info=None if isinstance(error, ActorJobsError) else error,
        )
        return disposition

    async def _copy(self, queue: str, body: bytes, properties: Basic.Properties) -> Disposition:
        """Publish a rejected copy, and retry only if dead-lettering is not a safe fallback."""
        while True:
            try:
                await self._publish(body, properties)
            except (BrokerUnavailable, TopologyMismatch) as error:
                # A queue with other arguments might discard the message instead of dead-lettering it.
                resources = self._topology.queue(queue)
                has_other_arguments = any(str(resource) in self._declarer.differing for resource in resources)
                if not has_other_arguments:
                    return "uncopyable"  # Waiting would stall the queue. Dead-lettering works even during an alarm.
                await self._back_off(str(error))
            else:
                return "rejected"

    async def _publish(self, body: bytes, properties: Basic.Properties) -> None:
        """Publish a rejected copy, and give up as soon as an alarm blocks the connection."""
        if not self._session.connections:  # The runtime has only just opened.
            await self._session.wait_for_first_attempt()
        connection = self._session.connection
        if connection is None:
            raise BrokerUnavailable("The publishing connection is unavailable.")
        if await connection.is_blocked():
            raise BrokerUnavailable(BLOCKED_MESSAGE)
        # RabbitMQ reports an alarm only in response to a publish, which it then does not confirm.
        publishing = start_task(self._declare_and_publish(connection, body, properties))
        try:
            while not publishing.done() and not await connection.is_blocked():
                await asyncio.wait({publishing}, timeout=BLOCKED_SECONDS)
            if not publishing.done():
                raise BrokerUnavailable(BLOCKED_MESSAGE)
            publishing.result()
        finally:
            publishing.cancel()

    async def _declare_and_publish(self, connection: Connection, body: bytes, properties: Basic.Properties) -> None:
        queue = self._topology.rejected

        def send(channel: AbstractChannel) -> Awaitable[object]:
            return channel.basic_publish(body, routing_key=queue, properties=properties, mandatory=True)

        try:
            await self._publisher.publish(connection, queue, properties.message_id, send)
        except QueueNotDeclared:  # An operator may delete the queue to empty it.
            await self._declarer.shared(connection)
            await self._publisher.publish(connection, queue, properties.message_id, send)

    def _log_recovery(self) -> None:
        if not self._retrying:  # Otherwise, another message is still stuck.
            self._log.clear()

    async def _back_off(self, reason: str) -> None:
        self._log.record(reason)
        self._retrying += 1
        try:
            await self._clock.sleep(RETRY_DELAY)
        finally:
            self._retrying -= 1


def read_job_message(message: DeliveredMessage) -> JobMessage:
    """Convert a delivery to a job message, without validating it."""
    properties = message.header.properties
    headers: dict[str, object] = {}
    if properties.headers:
        for name, value in properties.headers.items():
            if value is not None:
                headers[name.lower().replace("_", "-")] = _decode(value)
    exchange, routing_key = _read_route(message)
    # The routing keys of the default exchange and the delay ladder address a queue, and don't describe an event.
    is_event = bool(exchange) and not is_delay_exchange(exchange)
    return JobMessage(
        type=properties.message_type,
        routing_key=routing_key if is_event else None,
        message_id=properties.message_id or None,
        priority=properties.priority,
        user=properties.user_id or None,
        headers=headers,
        body=message.body,
        run_id=str(headers["actorjobs-run-id"]) if "actorjobs-run-id" in headers else new_id(),
    )


def _read_route(message: DeliveredMessage) -> tuple[str, str]:
    """Return the exchange and routing key, or the original ones of a forwarded message.

    Republished copies and federated messages arrive through the default exchange. A
    message can be both, and then the later step may have recorded only that exchange.
    """
    if not message.exchange:
        headers = message.header.properties.headers or {}
        for prefix in ("actorjobs-original", "x-original"):
            exchange = _decode_name(headers.get(f"{prefix}-exchange"))
            routing_key = _decode_name(headers.get(f"{prefix}-routing-key"))
            if exchange and routing_key is not None:
                return exchange, routing_key
    return message.exchange or "", message.routing_key or ""


def _decode_name(value: object) -> str | None:
    """Convert a header to the text that a delivery's exchange or routing key would have."""
    if isinstance(value, bytes):
        return value.decode(errors="backslashreplace")
    return value if isinstance(value, str) else None


def _decode(value: object) -> object:
    """Convert a byte string to text, because some clients send all strings as bytes."""
    if not isinstance(value, bytes):
        return value
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value


def _build_rejection(message: DeliveredMessage, *, queue: str, reason: str) -> Basic.Properties | None:
    """Return the properties of the rejected copy, or `None` if they cannot be encoded."""
    exchange, routing_key = _read_route(message)
    headers = {
        "actorjobs-original-exchange": exchange,
        "actorjobs-original-routing-key": routing_key,
        "actorjobs-original-queue": queue,
        "actorjobs-rejection-reason": reason,
    }
    return copy_properties(message.header.properties, headers)


def copy_properties(original: Basic.Properties, headers: Mapping[str, str]) -> Basic.Properties | None:
    """Return properties that are safe to republish, or `None` if they cannot be encoded."""
    if isinstance(original, UnreadableProperties):
        return None
    original_headers: Mapping[str, Any] = original.headers or {}
    copied_headers = {name: value for name, value in original_headers.items() if name not in ("CC", "BCC")}
    # RabbitMQ would act on these in the copy: it would expire it, reject it, or send it
    # to more queues.
    displaced = {"expiration": original.expiration, "user-id": original.user_id, "cc": original_headers.get("CC")}
    for name, value in displaced.items():
        if value:
            copied_headers[f"actorjobs-original-{name}"] = value
    copied_headers.update(headers)
    properties = copy(original)
    properties.expiration = None
    properties.user_id = None
    properties.delivery_mode = DeliveryMode.PERSISTENT.value
    properties.headers = copied_headers
    try:
        size = len(properties.marshal())
    except Exception:  # The driver decodes some values that it cannot encode.
        return None
    return properties if size <= MAX_PROPERTIES_SIZE else None
