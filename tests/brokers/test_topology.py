"""The topology on a real server: made, held against what is there, used as it is or refused."""

from __future__ import annotations

from collections.abc import AsyncIterator
from uuid import uuid4

import pytest

from actorjobs._brokers.rabbitmq import Declarer, Topology, connect_first, describe_part, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import ChannelRejected, Connection, call_driver
from actorjobs._brokers.rabbitmq.topology import Binding, BrokerQueue
from actorjobs.errors import TopologyMismatch
from tests.brokers.topologies import forget


@pytest.fixture
async def link(rabbitmq_server: str) -> AsyncIterator[Connection]:
    async with connect_first(parse_broker_url(rabbitmq_server), name="test:topology") as link:
        yield link


@pytest.fixture
async def topology(rabbitmq_server: str) -> AsyncIterator[Topology]:
    namespace = f"topology-{uuid4().hex[:12]}"
    yield Topology(namespace)
    await forget(rabbitmq_server, namespace)


async def test_it_is_made_once_and_then_found(link: Connection, topology: Topology) -> None:
    declarer = Declarer(topology, on_mismatch="error")
    for _ in range(2):
        await declarer.ladder(link)
        await declarer.queue(link, "work")
    assert await declarer.verify(link, ["work"]) == []


async def test_what_is_missing_is_named_and_not_made(link: Connection, topology: Topology) -> None:
    missing = await Declarer(topology).verify(link, ["work"])
    parts = [part for part in (*topology.ladder(), *topology.queue("work")) if not isinstance(part, Binding)]
    assert {difference.kind for difference in missing} == {"missing"}
    assert len(missing) == len(parts)
    assert str(missing[0]) == f"exchange {topology.delay_out} is missing"
    assert len(await Declarer(topology).verify(link, ["work"])) == len(parts)


async def test_a_difference_names_the_argument_and_both_values(link: Connection, topology: Topology) -> None:
    await _wrong_queue(link, topology)
    await Declarer(topology).ladder(link)
    [difference] = await Declarer(topology).verify(link, ["work"])
    assert (difference.argument, difference.expected, difference.actual) == ("x-max-length", "1000", "5")
    name = topology.work_queue("work")
    assert str(difference) == f"queue {name}: x-max-length is 5 there and should be 1000"


async def test_a_different_queue_is_used_with_a_warning_or_refused(
    link: Connection, topology: Topology, caplog: pytest.LogCaptureFixture
) -> None:
    await _wrong_queue(link, topology)
    lenient = Declarer(topology, on_mismatch="use")
    await lenient.ladder(link)
    await lenient.queue(link, "work")
    assert "x-max-length is 5 there and should be 1000; it is used as it is" in caplog.text
    with pytest.raises(TopologyMismatch, match=r"x-max-length is 5.*delete it"):
        await Declarer(topology, on_mismatch="error").queue(link, "work")


async def test_deleted_parts_are_gone(link: Connection, topology: Topology) -> None:
    declarer = Declarer(topology)
    await declarer.ladder(link)
    await declarer.queue(link, "work")
    assert await declarer.verify(link, ["work"]) == []
    await declarer.delete(link, ["work"])
    assert {one.kind for one in await declarer.verify(link, ["work"])} == {"missing"}
    await declarer.delete(link, ["work"])  # a second time, nothing happens


async def test_who_may_not_declare_looks_only(link: Connection, topology: Topology) -> None:
    looker = Declarer(topology, declare_missing=False)
    with pytest.raises(TopologyMismatch, match=r"is missing; .*topology apply"):
        await looker.ladder(link)
    await Declarer(topology).ladder(link)
    await Declarer(topology).queue(link, "work")
    await looker.ladder(link)
    await looker.queue(link, "work")


async def test_a_refusal_leaves_the_connection_alone(link: Connection) -> None:
    channel = await link.channel()
    with pytest.raises(ChannelRejected):
        await call_driver(channel.queue_declare(f"no-such-{uuid4()}", passive=True))
    assert not link.is_lost
    assert (await link.channel()).number


async def _wrong_queue(link: Connection, topology: Topology) -> None:
    """The work queue with another maximum length."""
    await Declarer(topology).ladder(link)
    queue = topology.queue("work")[0]
    assert isinstance(queue, BrokerQueue)
    channel = await link.channel()
    arguments = {**queue.arguments, "x-max-length": 5}
    await call_driver(channel.queue_declare(queue.name, durable=True, arguments=arguments))


def test_it_can_be_shown_without_a_server() -> None:
    lines = [describe_part(part) for part in Topology("shop").queue("emails")]
    assert lines[0].startswith("queue aj.v1:shop:q.emails {'x-queue-type': 'quorum'")
    assert lines[1].startswith("binding aj.v1:shop:delay.out -> queue aj.v1:shop:q.emails [*.*.")
