"""Consume a pool's RabbitMQ queue, so that its statistics describe the pool's work.

The consumer holds one unacknowledged message for each run in flight, and acknowledges
the oldest message whenever an attempt ends. The ready messages are then the runs that
are waiting for a slot.

Messages are counted, not matched to runs, because the store decides which run is next.
A wrong count affects only RabbitMQ's statistics. It resets when the pool runs out of
work, and `depth.py` corrects it in the meantime.

A queue that is paused, or restricted by a policy, is drained. Its jobs are recorded, and
only the messages for runs in flight stay unacknowledged.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from itertools import count, islice

from aiormq.abc import AbstractChannel, DeliveredMessage

from actorjobs._brokers.notifier import Notifier, PoolLoad
from actorjobs._brokers.rabbitmq.connection import (
    ChannelRejected,
    Connection,
    call_driver,
    close_channel,
    on_close,
    send,
)
from actorjobs._brokers.rabbitmq.intake import Intake, read_job_message
from actorjobs._brokers.rabbitmq.notifications import Notification, Publisher, parse_notification
from actorjobs._brokers.rabbitmq.policies import PolicyMonitor
from actorjobs._model.claims import NextAttempt
from actorjobs._support.clock import Clock, Timer
from actorjobs.errors import BrokerUnavailable

TICK_SECONDS = 1.0
MAX_HOLD_SECONDS = 240.0
"""The age at which a held message is replaced, to avoid RabbitMQ's consumer timeout."""
MAX_PENDING_ACKS = 1000
"""The maximum number of acknowledgments to carry over if attempts outpace deliveries."""
MAX_FORWARDS = 100
"""The number of pools to which a shared notification is passed on. The rest poll."""
FAST_PREFETCH = 200
"""The minimum prefetch count of a busy pool with short runs, or of a draining queue.

With one message per slot, each run would wait for a round trip to RabbitMQ, and job
messages would be recorded in small, expensive groups.
"""


@dataclass(slots=True, eq=False)
class _Delivery:
    """An unacknowledged message."""

    tag: int
    received_at: float
    attempt: NextAttempt | None = None
    """The attempt that the message names, or `None` until its job has been recorded."""
    announced: NextAttempt | None = None
    """The attempt that became due under the job's run ID while it was being recorded."""


class QueueConsumer:
    """The consumer of one queue. It stays subscribed for as long as its pool runs."""

    def __init__(
        self,
        *,
        queue: str,
        name: str,
        load: PoolLoad,
        notifier: Notifier,
        publisher: Publisher,
        intake: Intake,
        policies: PolicyMonitor,
        clock: Clock,
    ) -> None:
        """Create a consumer of the RabbitMQ queue `name` for the pool of `queue`."""
        self.queue = queue
        self.name = name
        self.last_error: str | None = None
        """The reason that consuming is currently failing, or `None`."""
        self.notifications = 0
        self.job_messages = 0
        self.attempts_ended = 0
        self._load = load
        self._notifier = notifier
        self._publisher = publisher
        self._intake = intake
        self._policies = policies
        self._clock = clock
        self._tags = (f"{socket.gethostname()[:100]}:{os.getpid()}:{number}" for number in count(1))
        self._changed = asyncio.Event()
        self._is_empty = asyncio.Event()
        self._is_drained = False
        """Whether the pool is waiting after a claim that found nothing."""
        self._saturated_at = -math.inf
        self._claimed = 0
        self._claimed_at = -math.inf
        self.is_fast = False
        """Whether the pool is working through many short runs."""
        self._received_at_tick = 0
        self._ended_at_tick = 0
        self._timer: Timer | None = None
        self._reset(None)

    def _reset(self, channel: AbstractChannel | None) -> None:
        """Reset the state that belongs to a channel."""
        self._channel = channel
        self._consumer_tag: str | None = None
        self._prefetch = 0
        self._last_tag = 0
        self._canceled_tag = 0
        """The last delivery to a canceled consumer, which RabbitMQ 3.10 still counts."""
        self._held: deque[_Delivery] = deque()
        self._recording: dict[str, _Delivery] = {}
        """The job messages that may stand for their own runs, by run ID."""
        self._before_wake = 0
        """The number of held messages that arrived before the pool last woke up."""
        self._before_drain = 0
        """The number of held messages that arrived before a claim that found nothing."""
        self._pending_acks = 0
        """The number of ended attempts for which no message has been acknowledged yet."""
        self._to_discard = 0
        """The number of stale messages to acknowledge."""
        self._to_replace = 0
        """The number of messages to acknowledge and publish again."""
        self._expected_deliveries = 0
        """The number of deliveries to expect from the backlog, as opposed to new runs."""
        self._is_empty.set()

    # The pool's side

    def pool_waiting(self, *, is_drained: bool) -> None:
        """Note that the pool has started to wait for work."""
        if not is_drained:
            return
        self._is_drained = True
        self._expected_deliveries = 0
        self._before_drain = self._before_wake
        self._pending_acks = 0
        if self._before_drain > self._load.in_flight:
            self._changed.set()

    def has_claimed_within(self, seconds: float) -> bool:
        """Return `True` if calls within this time have seen the pool claim new runs."""
        claimed = self.attempts_ended + self._load.in_flight
        if claimed > self._claimed:
            self._claimed = claimed
            self._claimed_at = self._clock.monotonic()
        return self._clock.monotonic() - self._claimed_at < seconds

    def pool_woke(self) -> None:
        """Note that the pool is about to claim."""
        self._is_drained = False
        while self._before_wake < len(self._held) and self._held[self._before_wake].attempt is not None:
            self._before_wake += 1

    def attempt_ended(self) -> None:
        """Release the message of an attempt that has been settled."""
        self.attempts_ended += 1
        if not self._is_drained and self._pending_acks < MAX_PENDING_ACKS:
            self._pending_acks += 1
        self.is_fast = self.is_fast or self._has_fast_pace()
        self._changed.set()

    def _has_fast_pace(self) -> bool:
        return self._load.has_short_runs and self.attempts_ended - self._ended_at_tick > 2 * self._load.concurrency

    def hold_for(self, attempt: NextAttempt) -> bool:
        """Keep the run's job message as its notification. Return `False` if it has none."""
        delivery = self._recording.pop(attempt.run_id, None)
        if delivery is not None:
            delivery.announced = attempt
        return delivery is not None

    # The reconciler's side

    @property
    def received(self) -> int:
        return self.notifications + self.job_messages

    @property
    def oldest_attempt(self) -> NextAttempt | None:
        """The attempt that the oldest held message names, if any."""
        return self._held[0].attempt if self._held else None

    def is_backlogged(self, seconds: float) -> bool:
        """Return `True` if work has been waiting for the pool within this time."""
        was_saturated = self._is_saturated or self._clock.monotonic() - self._saturated_at < seconds
        return was_saturated and self._consumer_tag is not None and not self._load.is_paused

    @property
    def _is_saturated(self) -> bool:
        # Published jobs fill the prefetch window even while the store has no due runs.
        return not self._is_drained or len(self._held) >= self._prefetch

    @property
    def _is_draining(self) -> bool:
        return self._load.is_paused or self._policies.is_restricted(self.queue)

    def rotate(self, messages: int) -> None:
        """Move messages from the head of the queue to its tail, recording any jobs."""
        self._to_replace = messages
        self._changed.set()

    def discard(self, messages: int) -> None:
        """Remove messages from the head of the queue, recording any jobs."""
        self._to_discard = max(messages, 0)
        self._changed.set()

    def offset_probe(self) -> None:
        """Remove one more message, to make up for a probe."""
        self._to_discard += 1
        self._changed.set()

    # The broker's side

    async def consume(self, connection: Connection) -> None:
        """Consume until the broker closes the channel or cancels the consumer.

        Raises:
            ChannelRejected: The broker rejected a request.
            BrokerUnavailable: The connection was lost.
        """
        channel = await connection.channel()
        self._reset(channel)
        closed = on_close(channel, lambda: self._abandon(channel))
        self._timer = self._clock.call_later(TICK_SECONDS, self._tick)
        try:
            while self._channel is channel:
                self._changed.clear()
                await self._update_subscription(channel)
                await self._acknowledge(channel)
                if not self._held:
                    self._is_empty.set()
                await self._changed.wait()
        except BrokerUnavailable:
            if connection.is_lost or not channel.is_closed:
                raise
        finally:
            self._timer.cancel()
            closed.cancel()
            self._reset(None)
            await close_channel(channel)  # This requeues unacknowledged messages.

    async def flush(self) -> None:
        """Wait until a stopped pool's messages have been acknowledged or replaced."""
        self._changed.set()
        await self._is_empty.wait()

    def _abandon(self, channel: AbstractChannel) -> None:
        if self._channel is channel:
            self._channel = None
            self._changed.set()

    async def _update_subscription(self, channel: AbstractChannel) -> None:
        """Apply the pool's current prefetch count, which is fixed for each consumer."""
        load = self._load
        prefetch = max(FAST_PREFETCH, 3 * load.concurrency) if self.is_fast or self._is_draining else load.concurrency
        if load.is_stopping:
            prefetch = 0
        if prefetch == self._prefetch:
            return
        previous = self._consumer_tag
        self._prefetch = prefetch
        self._expected_deliveries = prefetch
        tag = next(self._tags) if prefetch else None
        if tag is not None:  # Subscribe first, so that the consumer count never drops.
            await call_driver(channel.basic_qos(prefetch_count=prefetch))
            await call_driver(channel.basic_consume(self.name, self._on_message, consumer_tag=tag))
            self.last_error = None
        self._consumer_tag = tag
        if previous is not None:
            await call_driver(channel.basic_cancel(previous))
            self._canceled_tag = self._last_tag

    async def _acknowledge(self, channel: AbstractChannel) -> None:
        """Acknowledge the oldest messages that are no longer needed, in one request."""
        held = self._held
        in_flight = self._load.in_flight
        is_draining = self._is_draining
        if is_draining and self._prefetch:  # A full prefetch window would stop deliveries.
            in_flight = min(in_flight, self._prefetch // 2)
        now = self._clock.monotonic()
        last_tag: int | None = None
        while held and (attempt := held[0].attempt) is not None and self._channel is channel:
            if self._pending_acks:
                self._pending_acks -= 1
            elif self._to_discard:
                self._to_discard -= 1
            elif (len(held) if is_draining else self._before_drain) > in_flight:
                pass  # The run finished, started elsewhere, or cannot start yet.
            elif self._to_replace or self._is_outdated(held[0], now):
                self._to_replace = max(self._to_replace - 1, 0)
                self._publisher.put([Notification(attempt)])
            else:
                break
            last_tag = held.popleft().tag
            self._before_wake = max(self._before_wake - 1, 0)
            self._before_drain = max(self._before_drain - 1, 0)
            if not self._is_drained:
                self._expected_deliveries = min(self._expected_deliveries + 1, self._prefetch)
        if last_tag is not None:
            await send(channel.basic_ack(last_tag, multiple=True, wait=False))

    def _is_outdated(self, oldest: _Delivery, now: float) -> bool:
        """Return `True` if the oldest message should go back to the queue."""
        if now - oldest.received_at > MAX_HOLD_SECONDS:
            return True
        if self._load.is_stopping:
            return len(self._held) > self._load.in_flight
        return oldest.tag <= self._canceled_tag

    def _tick(self) -> None:
        """Adapt the prefetch count to the pool's pace, and replace missing messages."""
        self._timer = self._clock.call_later(TICK_SECONDS, self._tick)
        load = self._load
        self.is_fast = self._has_fast_pace()
        if self._is_saturated:
            self._saturated_at = self._clock.monotonic()
        missing = min(load.in_flight, self._prefetch) - len(self._held)
        if self.received == self._received_at_tick and len(self._held) < self._prefetch:  # The queue is empty.
            self._pending_acks = 0
            self._to_discard = 0
            self._to_replace = 0
            self._expected_deliveries = 0
            if missing > 0 and not self._is_draining and self._publisher.is_idle.is_set():
                self._publisher.put(Notification(attempt, runs=0) for attempt in islice(self._find_unheld(), missing))
        self._received_at_tick = self.received
        self._ended_at_tick = self.attempts_ended
        self._changed.set()

    def _find_unheld(self) -> list[NextAttempt]:
        """Return the running attempts that no held message names."""
        named = {delivery.attempt.run_id for delivery in self._held if delivery.attempt is not None}
        return [
            NextAttempt(claim.queue, claim.job, claim.run_id, claim.attempt)
            for claim in self._notifier.listener.running()
            if claim.queue == self.queue and claim.run_id not in named
        ]

    async def _on_message(self, message: DeliveredMessage) -> None:
        channel = message.channel
        if channel is not self._channel:
            return
        self._last_tag += 1
        if message.delivery_tag != self._last_tag:
            # The driver drops deliveries for a canceled consumer. Acknowledging past
            # such a message would lose its job, whereas a new channel requeues it.
            self._abandon(channel)
            return
        delivery = _Delivery(self._last_tag, self._clock.monotonic())
        self._held.append(delivery)
        self._is_empty.clear()
        is_new = not self._expected_deliveries
        self._expected_deliveries = max(self._expected_deliveries - 1, 0)
        notification = parse_notification(self.queue, message)
        if notification is None:
            self.job_messages += 1
            self._policies.extend(self.queue)
            await self._process_job(delivery, message)
            if delivery.attempt is not None:
                notification = Notification(delivery.attempt)
        else:
            self.notifications += 1
            delivery.attempt = notification.attempt
        if notification is not None:
            self._forward(notification, is_new=is_new)
        self._notifier.wake(self.queue)
        self._changed.set()

    async def _process_job(self, delivery: _Delivery, message: DeliveredMessage) -> None:
        """Record or reject a job message, and set `delivery.attempt` if it stays held."""
        job = read_job_message(message)
        held = self._held
        recording = self._recording
        if job.is_deduplicated:  # Otherwise, holding the message would risk a second run.
            recording.setdefault(job.run_id, delivery)
        try:
            disposition = await self._intake.process(self.queue, message, job)
        finally:
            if recording.get(job.run_id) is delivery:
                del recording[job.run_id]
        # A rejected message may share its run ID with the message that created the run.
        if disposition == "recorded" and delivery.announced is not None:
            delivery.attempt = delivery.announced
            return
        channel = message.channel
        with suppress(BrokerUnavailable, ChannelRejected):
            if disposition == "uncopyable":  # RabbitMQ dead-letters it to the rejected-messages queue.
                await send(channel.basic_reject(delivery.tag, requeue=False, wait=False))
            else:
                await send(channel.basic_ack(delivery.tag, wait=False))
            held.remove(delivery)  # Until now, it has kept cumulative acknowledgments from passing it.

    def _forward(self, notification: Notification, *, is_new: bool) -> None:
        """Announce the runs that this pool has no slots for to other workers."""
        load = self._load
        listener = self._notifier.listener
        if self._is_drained and notification.runs > load.concurrency:
            runs = min(notification.runs - load.concurrency, MAX_FORWARDS * load.concurrency)
            self._publisher.put([notification._replace(runs=runs)])
        elif (
            is_new
            and notification.runs
            and not (self.is_fast or self._is_draining or load.is_stopping)
            and not listener.has_free_slot(self.queue)
            and not listener.is_running(notification.attempt.run_id)
        ):
            self._publisher.put([notification])
