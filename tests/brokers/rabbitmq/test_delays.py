"""The delay ladder, tested against a model of RabbitMQ's routing."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorjobs._brokers.rabbitmq import Topology
from actorjobs._brokers.rabbitmq.topology import LEVELS, UNIT_SECONDS, Binding, BrokerQueue, delay_to_units, ttl_ms

MAX_UNITS = (1 << LEVELS) - 1


def matches(pattern: str, key: str) -> bool:
    """Match a topic pattern, where `*` is one word and a final `#` is zero or more."""
    expected = pattern.split(".")
    words = key.split(".")
    if expected[-1] == "#":
        expected.pop()
        words = words[: len(expected)] if len(words) >= len(expected) else []
    return len(expected) == len(words) and all(
        token in ("*", word) for token, word in zip(expected, words, strict=True)
    )


class Ladder:
    """A model of where a message is routed and how long it is delayed."""

    def __init__(self, *queues: str) -> None:
        self.topology = topology = Topology("test")
        resources = [*topology.shared(), *(resource for queue in queues for resource in topology.queue(queue))]
        self.bindings = [resource for resource in resources if isinstance(resource, Binding)]
        self.queues = {resource.name: resource for resource in resources if isinstance(resource, BrokerQueue)}

    def send(self, units: int, queue: str) -> tuple[list[str], int]:
        """Return a notification's destination queues and its delay in milliseconds."""
        return self._route(*self.topology.route(queue, units))

    def _route(self, exchange: str, key: str) -> tuple[list[str], int]:
        destinations: list[str] = []
        milliseconds = 0
        for binding in self._matching_bindings(exchange, key):
            if not binding.targets_queue:
                reached, waited = self._route(binding.target, key)
            elif "x-message-ttl" in self.queues[binding.target].arguments:
                arguments = self.queues[binding.target].arguments
                reached, waited = self._route(arguments["x-dead-letter-exchange"], key)
                waited += arguments["x-message-ttl"]
            else:
                reached = [binding.target]
                waited = 0
            destinations += reached
            milliseconds += waited
        return destinations, milliseconds

    def _matching_bindings(self, exchange: str, key: str) -> list[Binding]:
        return [binding for binding in self.bindings if binding.source == exchange and matches(binding.key, key)]


@given(st.integers(1, MAX_UNITS), st.sampled_from(["b", "a.b", "x.a.b"]))
def test_notification_reaches_its_queue_once_after_its_delay(units: int, queue: str) -> None:
    ladder = Ladder("b", "a.b", "x.a.b")
    assert ladder.send(units, queue) == ([ladder.topology.work_queue(queue)], units * ttl_ms(0))


@given(st.floats(0, 29 * 3600))
def test_notification_is_at_most_200_ms_early(seconds: float) -> None:
    early = seconds - delay_to_units(seconds) * UNIT_SECONDS
    assert -1e-6 <= early <= 0.2 + 1e-6


@pytest.mark.parametrize(("seconds", "units"), [(-1.0, 0), (0.0, 0), (0.19, 0), (0.25, 1), (1.0, 9), (1e9, MAX_UNITS)])
def test_delay_is_converted_to_units(seconds: float, units: int) -> None:
    assert delay_to_units(seconds) == units


@pytest.mark.parametrize(
    ("level", "name"),
    [(0, "00.100ms"), (4, "04.1.6s"), (9, "09.51.2s"), (11, "11.3m25s"), (16, "16.1h49m"), (19, "19.14h34m")],
)
def test_delay_queue_is_named_for_its_ttl(level: int, name: str) -> None:
    assert Topology("shop").delay(level) == f"aj.v2:shop:delay.{name}"


def test_broker_queue_names_do_not_collide() -> None:
    names = [
        Topology(namespace).work_queue(queue) for namespace in ("a", "a.q", "a.q.b") for queue in ("b", "q.b", "q.q.b")
    ]
    assert len(set(names)) == len(names)
    assert len(Topology("n" * 64).work_queue("q" * 100).encode()) <= 255


def test_each_queue_is_a_quorum_queue() -> None:
    resources = [*Topology("x").shared(), *Topology("x").queue("q")]
    assert {resource.arguments["x-queue-type"] for resource in resources if isinstance(resource, BrokerQueue)} == {
        "quorum"
    }


@pytest.mark.parametrize("units", [1, 2, 9, 1 << (LEVELS - 1), MAX_UNITS])
def test_notification_waits_in_one_queue_per_set_bit(units: int) -> None:
    ladder = Ladder("work")
    assert ladder.send(units, "work") == (["aj.v2:test:q.work"], units * 100)


def test_route_starts_at_the_highest_set_bit_or_skips_the_ladder() -> None:
    topology = Topology("shop")
    assert topology.route("work", 9) == ("aj.v2:shop:delay.03.800ms", "0." * 16 + "1.0.0.1.work")
    assert topology.route("work", 0) == ("", "aj.v2:shop:q.work")
