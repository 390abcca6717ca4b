"""Consume a pool's RabbitMQ queue, so that its statistics describe the pool's work.

Every delivery wakes the pool. The consumer holds one unacknowledged message per run in
flight, so the ready messages are the runs that are waiting for a slot. A wrong count
resets when the pool runs out of work, and `depth.py` corrects it in the meantime.

Events from the pool, the broker, and a timer update the state and set `_changed`. The
loop in `QueueConsumer.consume` then applies the prefetch count of the current `Mode`,
and acknowledges the messages that the `Ledger` releases. The only other acknowledgment
is that of a job message, in `_process_job`.

Each channel gets a new `Subscription` and a new `Ledger`, because closing a channel
requeues its messages and invalidates their delivery tags.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
from contextlib import suppress
from enum import Enum, auto
from itertools import count

from aiormq.abc import DeliveredMessage

from actorjobs._brokers.notifier import Notifier, PoolLoad
from actorjobs._brokers.rabbitmq.connection import ChannelRejected, Connection, close_channel, on_close, send
from actorjobs._brokers.rabbitmq.intake import Intake, read_job_message
from actorjobs._brokers.rabbitmq.ledger import Delivery, Ledger
from actorjobs._brokers.rabbitmq.notifications import Notification, Publisher, parse_notification
from actorjobs._brokers.rabbitmq.pace import Pace
from actorjobs._brokers.rabbitmq.policies import PolicyMonitor
from actorjobs._brokers.rabbitmq.subscription import Subscription
from actorjobs._model.claims import NextAttempt
from actorjobs._support.clock import Clock, Timer
from actorjobs.errors import BrokerUnavailable

TICK_SECONDS = 1.0
MAX_FORWARDS = 100
"""The number of pools to which a shared notification is passed on. The rest poll."""
FAST_PREFETCH = 200
"""The minimum prefetch count of a busy pool with short runs, or of a draining queue.

With one message per slot, each run would wait for a round trip to RabbitMQ, and job
messages would be recorded in small, expensive groups.
"""


class Mode(Enum):
    """The consumer's mode, which determines its prefetch count.

    The mode follows the pool and the queue. A later row overrides the earlier rows.

        Mode      Starts when                        Ends when
        NORMAL    the consumer is created
        FAST      many short runs end within a tick  a tick finds a slower pace
        DRAINING  the queue is paused or restricted  it is neither
        STOPPING  the pool starts to shut down       never
    """

    NORMAL = auto()
    """Prefetch one message per slot."""
    FAST = auto()
    """Prefetch many messages, so that runs do not wait for round trips."""
    DRAINING = auto()
    """Prefetch many messages, record the jobs, and drop the messages of waiting runs."""
    STOPPING = auto()
    """Receive no more messages."""


class PoolState(Enum):
    """The pool's demand for work.

    `pool_waiting` changes `WORKING` to `IDLE` if the last claim left no run that can
    start. `pool_woke` changes it back before the next claim.
    """

    WORKING = auto()
    """Runs may be waiting, so each attempt that ends releases one message."""
    IDLE = auto()
    """No run can start, so messages are released as surplus. Runs may still be in flight."""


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
        self.pace = Pace(load, clock)
        self._load = load
        self._notifier = notifier
        self._publisher = publisher
        self._intake = intake
        self._policies = policies
        self._clock = clock
        self._consumer_tags = (f"{socket.gethostname()[:100]}:{os.getpid()}:{number}" for number in count(1))
        self._changed = asyncio.Event()
        self._is_empty = asyncio.Event()
        """An event that is set while no messages are held."""
        self._is_empty.set()
        self._pool_state = PoolState.WORKING
        self._saturated_at = -math.inf
        self._received_at_tick = 0
        self._timer: Timer | None = None
        self._subscription: Subscription | None = None
        self._ledger = Ledger()
        """The current channel's ledger, or an empty ledger between channels."""

    @property
    def _mode(self) -> Mode:
        if self._load.is_stopping:
            return Mode.STOPPING
        if self._should_drain:
            return Mode.DRAINING
        if self.pace.is_fast:
            return Mode.FAST
        return Mode.NORMAL

    @property
    def _should_drain(self) -> bool:
        """Whether the queue should keep no messages for waiting runs, even in `STOPPING`."""
        return self._load.is_paused or self._policies.is_restricted(self.queue)

    # The pool's side

    def pool_waiting(self, *, is_drained: bool) -> None:
        """Note that the pool has started to wait for work. See `Notifier.wait`."""
        if not is_drained:
            return
        self._pool_state = PoolState.IDLE
        if self._subscription is not None:
            self._subscription.expect_no_backlog()
        self._ledger.pool_became_idle()
        if self._ledger.has_surplus(self._load.in_flight):
            self._changed.set()

    def pool_woke(self) -> None:
        """Note that the pool is about to claim."""
        self._pool_state = PoolState.WORKING
        self._ledger.pool_woke()

    def attempt_ended(self) -> None:
        """Make `consume` acknowledge a message for an attempt that has been settled.

        If the pool is idle, the ledger needs no count, because it releases every surplus message.
        """
        self.pace.attempt_ended()
        if self._pool_state is PoolState.WORKING:
            self._ledger.attempt_ended()
        self._changed.set()

    def reuse_job_message(self, attempt: NextAttempt) -> bool:
        """Keep the run's job message as its notification. Return `False` if it has none."""
        delivery = self._ledger.recording.pop(attempt.run_id, None)
        if delivery is None:
            return False
        delivery.pending_attempt = attempt
        return True

    # The side of `DepthReconciler`, in `depth.py`

    @property
    def received(self) -> int:
        return self.notifications + self.job_messages

    @property
    def oldest_attempt(self) -> NextAttempt | None:
        """The attempt that the oldest held message names, if any."""
        held = self._ledger.held
        return held[0].attempt if held else None

    def is_backlogged(self, seconds: float) -> bool:
        """Return `True` if work has been waiting for the pool within this time."""
        subscription = self._subscription
        if subscription is None or subscription.consumer_tag is None or self._load.is_paused:
            return False
        return self._is_saturated(subscription) or self._clock.monotonic() - self._saturated_at < seconds

    def _is_saturated(self, subscription: Subscription) -> bool:
        if self._pool_state is PoolState.WORKING:
            return True
        # Published jobs fill the prefetch window even while the store has no due runs.
        return len(self._ledger.held) >= subscription.prefetch

    def rotate(self, messages: int) -> None:
        """Move messages from the head of the queue to its tail, recording any jobs."""
        self._ledger.to_replace = messages
        self._changed.set()

    def discard(self, messages: int) -> None:
        """Remove messages from the head of the queue, recording any jobs."""
        self._ledger.to_discard = max(messages, 0)
        self._changed.set()

    def offset_probe(self) -> None:
        """Remove one more message, to make up for a probe."""
        self._ledger.to_discard += 1
        self._changed.set()

    # The broker's side

    async def consume(self, connection: Connection) -> None:
        """Consume until the broker closes the channel or cancels the consumer.

        Raises:
            ChannelRejected: The broker rejected a request.
            BrokerUnavailable: The connection was lost.
        """
        channel = await connection.channel()
        subscription = Subscription(channel)
        self._subscription = subscription
        self._ledger = Ledger()
        closed = on_close(channel, lambda: self._abandon(subscription))
        self._timer = self._clock.call_later(TICK_SECONDS, self._tick)
        try:
            while not subscription.is_abandoned:
                self._changed.clear()
                await self._update_prefetch(subscription)
                await self._acknowledge(subscription)
                if not self._ledger.held:
                    self._is_empty.set()
                await self._changed.wait()
        except BrokerUnavailable:
            if connection.is_lost or not channel.is_closed:
                raise
        finally:
            self._timer.cancel()
            closed.cancel()
            self._subscription = None
            self._ledger = Ledger()
            self._is_empty.set()
            await close_channel(channel)  # This requeues unacknowledged messages.

    async def flush(self) -> None:
        """Wait until a stopped pool's messages have been acknowledged or replaced."""
        self._changed.set()
        await self._is_empty.wait()

    def _abandon(self, subscription: Subscription) -> None:
        """Make `consume` return, unless this is a late callback of an earlier channel."""
        if subscription is self._subscription:
            subscription.is_abandoned = True
            self._changed.set()

    async def _update_prefetch(self, subscription: Subscription) -> None:
        """Replace the AMQP consumer if the current mode needs another prefetch count."""
        mode = self._mode
        if mode is Mode.STOPPING:
            prefetch = 0
        elif mode in (Mode.FAST, Mode.DRAINING):
            prefetch = max(FAST_PREFETCH, 3 * self._load.concurrency)
        else:
            prefetch = self._load.concurrency
        if prefetch == subscription.prefetch:
            return
        previous_tag = subscription.consumer_tag
        if prefetch:  # Subscribe first, so that the consumer count never drops.
            tag = next(self._consumer_tags)
            await subscription.start_consumer(self.name, self._on_message, tag=tag, prefetch=prefetch)
            self.last_error = None
        if previous_tag is not None:
            await subscription.cancel_consumer(previous_tag)

    async def _acknowledge(self, subscription: Subscription) -> None:
        """Acknowledge the messages that the ledger releases, in one request."""
        if subscription.is_abandoned:
            return
        needed = self._load.in_flight
        should_drain = self._should_drain
        if should_drain and subscription.prefetch:  # A full prefetch window would stop deliveries.
            needed = min(needed, subscription.prefetch // 2)
        tags, replacements = self._ledger.release(
            needed=needed,
            draining=should_drain,
            stopping=self._load.is_stopping,
            canceled_tag=subscription.canceled_tag,
            now=self._clock.monotonic(),
        )
        if not tags:
            return
        if replacements:
            self._publisher.put(Notification(attempt) for attempt in replacements)
        if self._pool_state is PoolState.WORKING:
            subscription.expect_backlog(len(tags))
        await send(subscription.channel.basic_ack(tags[-1], multiple=True, wait=False))

    def _tick(self) -> None:
        """Sample the pool's pace, and correct the counts if the queue is empty."""
        subscription = self._subscription
        assert subscription is not None, "The timer is canceled when the channel closes."
        self._timer = self._clock.call_later(TICK_SECONDS, self._tick)
        self.pace.tick()
        if self._is_saturated(subscription):
            self._saturated_at = self._clock.monotonic()
        has_room = len(self._ledger.held) < subscription.prefetch
        is_queue_empty = has_room and self.received == self._received_at_tick
        if is_queue_empty:
            self._ledger.queue_became_empty()
            subscription.expect_no_backlog()
            self._publish_missing(subscription)
        self._received_at_tick = self.received
        self._changed.set()

    def _publish_missing(self, subscription: Subscription) -> None:
        """Publish messages to hold for the runs that started without one, as after a poll."""
        missing = min(self._load.in_flight, subscription.prefetch) - len(self._ledger.held)
        if missing > 0 and not self._should_drain and self._publisher.is_idle.is_set():
            attempts = self._find_unheld()[:missing]
            self._publisher.put(Notification(attempt, runs=0) for attempt in attempts)

    def _find_unheld(self) -> list[NextAttempt]:
        """Return the running attempts that no held message names."""
        named = {delivery.attempt.run_id for delivery in self._ledger.held if delivery.attempt is not None}
        return [
            NextAttempt(claim.queue, claim.job, claim.run_id, claim.attempt)
            for claim in self._notifier.listener.running()
            if claim.queue == self.queue and claim.run_id not in named
        ]

    async def _on_message(self, message: DeliveredMessage) -> None:
        """Hold a message and wake the pool. The driver runs each call in its own task."""
        subscription = self._subscription
        if subscription is None or subscription.is_abandoned or message.channel is not subscription.channel:
            return  # Closing the message's channel requeues it.
        if message.delivery_tag != subscription.last_tag + 1:
            # The driver drops deliveries for a canceled consumer. Acknowledging past
            # such a message would lose its job, whereas a new channel requeues it.
            self._abandon(subscription)
            return
        from_backlog = subscription.is_expecting_backlog
        subscription.count_delivery()
        delivery = Delivery(subscription.last_tag, self._clock.monotonic())
        self._ledger.held.append(delivery)
        self._is_empty.clear()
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
            self._forward(notification, from_backlog=from_backlog)
        self._notifier.wake(self.queue)
        self._changed.set()

    async def _process_job(self, delivery: Delivery, message: DeliveredMessage) -> None:
        """Record or reject a job message, and then acknowledge it unless it stays held.

        Recording a due run calls `reuse_job_message`, by way of `RabbitNotifier.notify`.
        If that call finds the message, the message becomes the run's notification. This
        method then sets `delivery.attempt`, and leaves the acknowledgment to the ledger.
        """
        job = read_job_message(message)
        ledger = self._ledger  # The channel and its ledger may be replaced during the recording.
        if job.is_deduplicated:  # Otherwise, holding the message would risk a second run.
            ledger.recording.setdefault(job.run_id, delivery)
        try:
            disposition = await self._intake.process(self.queue, message, job)
        finally:
            if ledger.recording.get(job.run_id) is delivery:
                del ledger.recording[job.run_id]
        # A rejected message may share its run ID with the message that created the run.
        if disposition == "recorded" and delivery.pending_attempt is not None:
            delivery.attempt = delivery.pending_attempt
            return
        channel = message.channel
        with suppress(BrokerUnavailable, ChannelRejected):
            if disposition == "uncopyable":  # RabbitMQ dead-letters it to the rejected-messages queue.
                await send(channel.basic_reject(delivery.tag, requeue=False, wait=False))
            else:
                await send(channel.basic_ack(delivery.tag, wait=False))
            ledger.held.remove(delivery)  # Until now, it has kept cumulative acknowledgments from passing it.

    def _forward(self, notification: Notification, *, from_backlog: bool) -> None:
        """Announce the runs that this pool has no slots for to other workers."""
        slots = self._load.concurrency
        if notification.runs > slots and self._pool_state is PoolState.IDLE:
            runs = min(notification.runs - slots, MAX_FORWARDS * slots)
            self._publisher.put([notification._replace(runs=runs)])
            return
        if from_backlog or not notification.runs or self._mode is not Mode.NORMAL:
            return
        listener = self._notifier.listener
        if not listener.has_free_slot(self.queue) and not listener.is_running(notification.attempt.run_id):
            self._publisher.put([notification])
