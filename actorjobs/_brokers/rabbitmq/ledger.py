"""Decide which of a channel's messages to acknowledge, without I/O.

The goal is to hold one unacknowledged message per run in flight. Messages are counted,
not matched to runs, so the oldest is always *released* first. Releasing a message
acknowledges it, and never requeues it. It is *dropped*, which means only acknowledged, in
these cases:

- An attempt has ended. This is the usual case.
- `depth.py` has found stale messages in the queue.
- It is surplus. A claim has left no run that can start, yet more messages arrived
  before that claim than there are runs in flight. A draining queue needs no such claim.

Otherwise, it is *replaced*, which means acknowledged and published again as a
notification, in these cases:

- `depth.py` is rotating the queue.
- It has been held for so long that RabbitMQ's consumer timeout is near.
- The pool is stopping, and holds more messages than it has runs in flight.
- The pool is not stopping, and the message was delivered to a canceled consumer.

Invariant: no message is released while it or an older message is an unrecorded job.
Acknowledgments are cumulative, so that job would be lost. Any other miscount affects
only RabbitMQ's statistics.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from actorjobs._model.claims import NextAttempt

MAX_HOLD_SECONDS = 240.0
"""The age at which a held message is replaced, to avoid RabbitMQ's consumer timeout."""
MAX_PENDING_ACKS = 1000
"""The maximum number of acknowledgments to carry over if attempts outpace deliveries."""


@dataclass(slots=True, eq=False)
class Delivery:
    """An unacknowledged message."""

    tag: int
    received_at: float
    attempt: NextAttempt | None = None
    """The attempt that the message names, or `None` until its job has been recorded."""
    pending_attempt: NextAttempt | None = None
    """The attempt that became due under the job's run ID while it was being recorded."""


class Ledger:
    """The unacknowledged messages of one channel."""

    def __init__(self) -> None:
        self.held: deque[Delivery] = deque()
        """The messages, oldest first."""
        self.recording: dict[str, Delivery] = {}
        """The job messages that may become the notifications of their runs, by run ID."""
        self.to_discard = 0
        """The number of stale messages to drop."""
        self.to_replace = 0
        """The number of messages to move to the tail of the queue."""
        self._pending_acks = 0
        """The number of ended attempts for which no message has been dropped yet."""
        self._before_wake = 0
        """The number of held messages that arrived before the pool last woke up."""
        self._before_idle = 0
        """The number of held messages that arrived before a claim left the pool idle."""

    def attempt_ended(self) -> None:
        if self._pending_acks < MAX_PENDING_ACKS:
            self._pending_acks += 1

    def pool_woke(self) -> None:
        """Count the messages whose runs are committed, and so visible to the next claim."""
        while self._before_wake < len(self.held) and self.held[self._before_wake].attempt is not None:
            self._before_wake += 1

    def pool_became_idle(self) -> None:
        """Record that no run is waiting for the messages that `pool_woke` counted."""
        self._before_idle = self._before_wake
        self._pending_acks = 0

    def queue_became_empty(self) -> None:
        """Cancel the outstanding releases, which would take the messages of future runs."""
        self._pending_acks = 0
        self.to_discard = 0
        self.to_replace = 0

    def has_surplus(self, needed: int, *, draining: bool = False) -> bool:
        """Return `True` if more than `needed` messages have no run waiting to start."""
        if draining:
            return len(self.held) > needed
        return self._before_idle > needed

    def release(
        self, *, needed: int, draining: bool, stopping: bool, canceled_tag: int, now: float
    ) -> tuple[list[int], list[NextAttempt]]:
        """Remove the oldest messages that should be dropped or replaced.

        Args:
            needed: The number of messages to hold for the runs in flight.
            draining: Whether the queue is paused, or restricted by a policy.
            stopping: Whether the pool is shutting down.
            canceled_tag: The last delivery to a canceled consumer.
            now: The monotonic time.

        Returns:
            The delivery tags to acknowledge, and the attempts to publish again.
        """
        tags: list[int] = []
        replacements: list[NextAttempt] = []
        while self.held:
            oldest = self.held[0]
            if oldest.attempt is None:  # Its job is not recorded yet.
                break
            if self._pending_acks:
                self._pending_acks -= 1
            elif self.to_discard:
                self.to_discard -= 1
            elif self.has_surplus(needed, draining=draining):
                pass  # The run finished, started elsewhere, or cannot start yet.
            elif self.to_replace:
                self.to_replace -= 1
                replacements.append(oldest.attempt)
            elif self._should_replace(oldest, needed=needed, stopping=stopping, canceled_tag=canceled_tag, now=now):
                replacements.append(oldest.attempt)
            else:
                break
            self.held.popleft()
            tags.append(oldest.tag)
            if self._before_wake:
                self._before_wake -= 1
            if self._before_idle:
                self._before_idle -= 1
        return tags, replacements

    def _should_replace(self, oldest: Delivery, *, needed: int, stopping: bool, canceled_tag: int, now: float) -> bool:
        """Return `True` if the oldest message should be acknowledged and published again."""
        if now - oldest.received_at > MAX_HOLD_SECONDS:
            return True
        if stopping:
            return len(self.held) > needed
        # RabbitMQ 3.10 counts a canceled consumer until its messages are acknowledged.
        return oldest.tag <= canceled_tag
