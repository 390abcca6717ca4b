"""The exchanges, queues and bindings that must exist in RabbitMQ, as data. The same for RabbitMQ 3.10 to 4.x.

A queue cannot be changed. So a changed argument needs a new version in the names.

A delayed notification waits in several queues, each with one time to live for all its messages, so that none waits
behind another. The delay is written in binary, in units of 100 ms. Each bit that is set is a queue to wait in. A
binding between exchanges skips the bits that are not set. Notifications arrive up to 200 ms early. The worker then asks
the store when the run is due.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

LEVELS = 14
"""The longest delay is 27 minutes. Workers find later runs by polling."""
UNIT_SECONDS = 0.1

QUORUM = {"x-queue-type": "quorum"}
MOST_NOTIFICATIONS = 1000
"""Beyond this length the oldest notifications are dropped, because they say nothing that new ones do not."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """A durable exchange."""

    name: str
    kind: str
    arguments: Mapping[str, Any] = field(default_factory=dict[str, Any])

    def __str__(self) -> str:
        return f"exchange {self.name}"


@dataclass(frozen=True, slots=True)
class BrokerQueue:
    """A durable queue."""

    name: str
    arguments: Mapping[str, Any]

    def __str__(self) -> str:
        return f"queue {self.name}"


@dataclass(frozen=True, slots=True)
class Binding:
    """Routes from an exchange to a queue or to another exchange."""

    source: str
    target: str
    key: str
    targets_queue: bool = True

    def __str__(self) -> str:
        return f"binding of {self.target} to {self.source}"


Part = Exchange | BrokerQueue | Binding


class Topology:
    """The parts of one namespace, in the order of their declaration. A namespace has no colon, so two of them never
    share a name."""

    def __init__(self, namespace: str) -> None:
        self.prefix = f"aj.v1:{namespace}:"
        self.delay_out = self.prefix + "delay.out"

    def work_queue(self, queue: str) -> str:
        return f"{self.prefix}q.{queue}"

    def delay(self, level: int) -> str:
        """The exchange and the queue of one level."""
        return f"{self.prefix}delay.{level:02d}"

    def route(self, queue: str, units: int) -> tuple[str, str]:
        """The exchange and the routing key for a notification of this queue: the bits of the delay, most significant
        first, then the work queue."""
        if units == 0:
            return "", self.work_queue(queue)
        return self.delay(units.bit_length() - 1), ".".join(format(units, f"0{LEVELS}b")) + "." + queue

    def ladder(self) -> Sequence[Part]:
        """The queues for delays, which all work queues share."""
        levels = range(LEVELS)
        return [
            Exchange(self.delay_out, "topic"),
            *(Exchange(self.delay(level), "topic") for level in levels),
            *(BrokerQueue(self.delay(level), self._delayed(level)) for level in levels),
            *(Binding(self.delay(level), self.delay(level), waits_here(level)) for level in levels),
            *(
                Binding(self.delay(level), self._below(level), passes_by(level), targets_queue=False)
                for level in levels
            ),
        ]

    def queue(self, queue: str) -> Sequence[Part]:
        """The queue that workers consume from, and its binding to the last level."""
        name = self.work_queue(queue)
        arguments = {
            **QUORUM,
            "x-max-length": MOST_NOTIFICATIONS,
            "x-overflow": "drop-head",
            "x-queue-leader-locator": "balanced",
        }
        return [BrokerQueue(name, arguments), Binding(self.delay_out, name, arrives_at(queue))]

    def _delayed(self, level: int) -> dict[str, Any]:
        return {**QUORUM, "x-message-ttl": ttl_ms(level), "x-dead-letter-exchange": self._below(level)}

    def _below(self, level: int) -> str:
        return self.delay(level - 1) if level else self.delay_out


def delay_to_units(seconds: float) -> int:
    """The delay in units for a run that is due in so many seconds."""
    return min(max(int(seconds / UNIT_SECONDS) - 1, 0), (1 << LEVELS) - 1)


def ttl_ms(level: int) -> int:
    return round(1000 * UNIT_SECONDS) << level


def waits_here(level: int) -> str:
    """Matches notifications that wait on this level."""
    return "*." * (LEVELS - 1 - level) + "1.#"


def passes_by(level: int) -> str:
    """Matches notifications that skip this level."""
    return "*." * (LEVELS - 1 - level) + "0.#"


def arrives_at(queue: str) -> str:
    """Matches notifications for exactly this queue. (`#.b` would match `a.b` too.)"""
    return "*." * LEVELS + queue
