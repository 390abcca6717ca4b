"""Declaring, verifying and deleting the topology on a real server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import pytest
from aiormq import Channel

from actorjobs._brokers.rabbitmq import Declarer, Topology, describe_resource
from actorjobs._brokers.rabbitmq.connection import ChannelRejected, Connection, call_driver
from actorjobs._brokers.rabbitmq.topology import Binding, BrokerQueue
from actorjobs.errors import TopologyMismatch
from tests.brokers.topologies import forget


@pytest.fixture
async def topology(rabbitmq_server: str) -> AsyncIterator[Topology]:
    namespace = f"topology-{uuid4().hex[:12]}"
    yield Topology(namespace)
    await forget(rabbitmq_server, namespace)


async def test_declaration_is_idempotent(connection: Connection, topology: Topology) -> None:
    declarer = Declarer(topology, on_mismatch="error")
    for _ in range(2):
        await declarer.shared(connection)
        await declarer.queue(connection, "work")
    assert await declarer.verify(connection, ["work"]) == []


@pytest.mark.quick_everywhere
async def test_declaration_takes_few_round_trips(
    connection: Connection, topology: Topology, monkeypatch: pytest.MonkeyPatch
) -> None:
    frames: list[object] = []
    rpc: Any = Channel.rpc

    def record(channel: Channel, frame: object, **options: Any) -> object:
        frames.append(frame)
        return rpc(channel, frame, **options)

    monkeypatch.setattr(Channel, "rpc", record)
    queues = [f"work-{number}" for number in range(10)]
    declarer = Declarer(topology)
    await declarer.shared(connection)
    await declarer.queue(connection, *queues)
    # Each call opens a channel, declares, and closes the channel.
    assert sum(not getattr(frame, "nowait", False) for frame in frames) == 6
    assert await declarer.verify(connection, queues) == []


async def test_rejection_amid_pipelined_requests_keeps_the_connection(
    connection: Connection, topology: Topology
) -> None:
    declarer = Declarer(topology, declare_missing=False)
    for count in range(1, 300, 3):
        with pytest.raises(TopologyMismatch, match=r"q\.work-0 is missing"):
            await declarer.queue(connection, *(f"work-{number}" for number in range(count)))


async def test_verify_reports_missing_resources_without_creating_them(
    connection: Connection, topology: Topology
) -> None:
    missing = await Declarer(topology).verify(connection, ["work"])
    resources = [
        resource for resource in (*topology.shared(), *topology.queue("work")) if not isinstance(resource, Binding)
    ]
    assert {difference.kind for difference in missing} == {"missing"}
    assert len(missing) == len(resources)
    assert str(missing[0]) == f"queue {topology.rejected} is missing"
    assert str(missing[1]) == f"exchange {topology.delay_out} is missing"
    assert len(await Declarer(topology).verify(connection, ["work"])) == len(resources)


async def test_difference_names_the_argument_and_both_values(connection: Connection, topology: Topology) -> None:
    await _declare_mismatched_queue(connection, topology)
    await Declarer(topology).shared(connection)
    [difference] = await Declarer(topology).verify(connection, ["work"])
    assert (difference.argument, difference.expected, difference.actual) == ("x-delivery-limit", "1000000", "5")
    name = topology.work_queue("work")
    assert str(difference) == f"queue {name}: expected x-delivery-limit to be 1000000, got 5"


async def test_mismatched_queue_is_used_with_a_warning_or_rejected(
    connection: Connection, topology: Topology, caplog: pytest.LogCaptureFixture
) -> None:
    await _declare_mismatched_queue(connection, topology)
    lenient = Declarer(topology, on_mismatch="use")
    await lenient.shared(connection)
    await lenient.queue(connection, "work")
    name = topology.work_queue("work")
    assert f"despite a mismatch: queue {name}: expected x-delivery-limit to be 1000000, got 5" in caplog.text
    with pytest.raises(TopologyMismatch, match=r"x-delivery-limit to be 1000000, got 5\. Drain and delete it"):
        await Declarer(topology, on_mismatch="error").queue(connection, "work")


async def test_delete_removes_all_resources(connection: Connection, topology: Topology) -> None:
    declarer = Declarer(topology)
    await declarer.shared(connection)
    await declarer.queue(connection, "work")
    assert await declarer.verify(connection, ["work"]) == []
    await declarer.delete(connection, ["work"])
    assert {difference.kind for difference in await declarer.verify(connection, ["work"])} == {"missing"}
    await declarer.delete(connection, ["work"])  # Deleting is idempotent.


async def test_passive_declarer_only_checks_resources(connection: Connection, topology: Topology) -> None:
    passive = Declarer(topology, declare_missing=False)
    with pytest.raises(TopologyMismatch, match=r"is missing\. .*topology apply"):
        await passive.shared(connection)
    await Declarer(topology).shared(connection)
    await Declarer(topology).queue(connection, "work")
    await passive.shared(connection)
    await passive.queue(connection, "work")


async def test_channel_rejection_keeps_the_connection_open(connection: Connection) -> None:
    channel = await connection.channel()
    with pytest.raises(ChannelRejected):
        await call_driver(channel.queue_declare(f"no-such-{uuid4()}", passive=True))
    assert not connection.is_lost
    assert (await connection.channel()).number


async def _declare_mismatched_queue(connection: Connection, topology: Topology) -> None:
    """Declare the work queue with a different delivery limit."""
    await Declarer(topology).shared(connection)
    queue = topology.queue("work")[0]
    assert isinstance(queue, BrokerQueue)
    channel = await connection.channel()
    arguments = {**queue.arguments, "x-delivery-limit": 5}
    await call_driver(channel.queue_declare(queue.name, durable=True, arguments=arguments))


def test_resources_are_described_without_a_server() -> None:
    lines = [describe_resource(resource) for resource in Topology("shop").queue("emails")]
    assert lines[0].startswith("queue aj.v2:shop:q.emails {'x-queue-type': 'quorum'")
    assert lines[1].startswith("binding aj.v2:shop:delay.out -> queue aj.v2:shop:q.emails [*.*.")
