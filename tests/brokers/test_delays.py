"""The ladder as a calculation: a small machine that binds, routes and waits as the broker would."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorjobs._brokers.rabbitmq import Topology
from actorjobs._brokers.rabbitmq.topology import LEVELS, UNIT_SECONDS, Binding, BrokerQueue, delay_to_units, ttl_ms

LONGEST = (1 << LEVELS) - 1


def matches(pattern: str, key: str) -> bool:
    """Whether a topic exchange passes this key on: `*` is one word, `#` at the end any number of them."""
    wanted, words = pattern.split("."), key.split(".")
    if wanted[-1] == "#":
        wanted.pop()
        words = words[: len(wanted)] if len(words) >= len(wanted) else []
    return len(wanted) == len(words) and all(w in ("*", word) for w, word in zip(wanted, words, strict=True))


class Ladder:
    """Where a message goes, and how long that takes."""

    def __init__(self, *queues: str) -> None:
        self.topology = topology = Topology("test")
        parts = [*topology.ladder(), *(part for queue in queues for part in topology.queue(queue))]
        self.bindings = [part for part in parts if isinstance(part, Binding)]
        self.queues = {part.name: part for part in parts if isinstance(part, BrokerQueue)}

    def send(self, units: int, queue: str) -> tuple[list[str], int]:
        """Where a notification comes out in the end, and after how many milliseconds."""
        return self._through(*self.topology.route(queue, units))

    def _through(self, exchange: str, key: str) -> tuple[list[str], int]:
        ends: list[str] = []
        milliseconds = 0
        for binding in self._from(exchange, key):
            if not binding.targets_queue:
                found, waited = self._through(binding.target, key)
            elif "x-message-ttl" in self.queues[binding.target].arguments:
                arguments = self.queues[binding.target].arguments
                found, waited = self._through(arguments["x-dead-letter-exchange"], key)
                waited += arguments["x-message-ttl"]
            else:
                found, waited = [binding.target], 0
            ends += found
            milliseconds += waited
        return ends, milliseconds

    def _from(self, exchange: str, key: str) -> list[Binding]:
        return [one for one in self.bindings if one.source == exchange and matches(one.key, key)]


@given(st.integers(1, LONGEST), st.sampled_from(["b", "a.b", "x.a.b"]))
def test_a_notification_arrives_once_at_its_queue_after_its_delay(units: int, queue: str) -> None:
    ladder = Ladder("b", "a.b", "x.a.b")
    assert ladder.send(units, queue) == ([ladder.topology.work_queue(queue)], units * ttl_ms(0))


def test_a_notification_for_a_queue_that_is_not_there_arrives_nowhere() -> None:
    assert Ladder("b").send(5, "a")[0] == []


@given(st.floats(0, 1600))
def test_a_notification_arrives_early_by_two_tenths_of_a_second_at_most(seconds: float) -> None:
    early = seconds - delay_to_units(seconds) * UNIT_SECONDS
    assert -1e-6 <= early <= 0.2 + 1e-6


@pytest.mark.parametrize(("seconds", "units"), [(-1.0, 0), (0.0, 0), (0.19, 0), (0.25, 1), (1.0, 9), (1e9, LONGEST)])
def test_a_delay_in_units(seconds: float, units: int) -> None:
    assert delay_to_units(seconds) == units


def test_no_two_namespaces_or_queues_share_a_name() -> None:
    names = [
        Topology(namespace).work_queue(queue) for namespace in ("a", "a.q", "a.q.b") for queue in ("b", "q.b", "q.q.b")
    ]
    assert len(set(names)) == len(names)
    assert all(len(Topology("n" * 64).work_queue("q" * 100).encode()) <= 255 for _ in (0,))


def test_each_queue_is_a_quorum_queue() -> None:
    parts = [*Topology("x").ladder(), *Topology("x").queue("q")]
    assert {part.arguments["x-queue-type"] for part in parts if isinstance(part, BrokerQueue)} == {"quorum"}
