"""Declaring, verifying, and deleting the topology, on a recording broker."""

from __future__ import annotations

import pytest
from pamqp.commands import Channel, Exchange, Queue

from actorjobs._brokers.depth import BrokerDepth
from actorjobs._brokers.rabbitmq import Declarer, Topology, describe_resource
from actorjobs._brokers.rabbitmq.connection import BrokerLimitReached, Connection
from actorjobs._brokers.rabbitmq.declaration import count_messages, exists, fetch_depths
from actorjobs.errors import BrokerUnavailable, TopologyMismatch
from tests.brokers.harness import OTHER, REJECTED, TOPOLOGY, WORK
from tests.brokers.recording import ACCESS_REFUSED, NOT_FOUND, PRECONDITION_FAILED, RESOURCE_LOCKED, RecordingBroker
from tests.brokers.virtual_time import settle

pytestmark = pytest.mark.usefixtures("short_ladder")

DELAY = "aj.v2:shop:delay.00.100ms"
DELAY_OUT = "aj.v2:shop:delay.out"
MISMATCH = "inequivalent arg 'x-delivery-limit' for queue 'work' in vhost '/': received '1000000' but current is '5'"
NODE_DOWN = "home node 'rabbit@b' of durable queue 'work' in vhost '/' is down or inaccessible"


async def test_shared_resources_are_durable_and_form_the_ladder(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    await Declarer(TOPOLOGY).shared(recorded_connection)
    exchanges = rabbit.sent(Exchange.Declare)
    queues = rabbit.sent(Queue.Declare)
    assert {(frame.durable, frame.passive) for frame in [*exchanges, *queues]} == {(True, False)}
    assert {frame.exchange: frame.exchange_type for frame in exchanges} == {DELAY_OUT: "topic", DELAY: "topic"}
    assert {frame.queue: frame.arguments for frame in queues} == {
        "aj.v2:shop:rejected": {"x-queue-type": "quorum", "x-delivery-limit": 1_000_000},
        DELAY: {"x-queue-type": "quorum", "x-message-ttl": 100, "x-dead-letter-exchange": DELAY_OUT},
    }
    [wait] = rabbit.sent(Queue.Bind)
    [skip] = rabbit.sent(Exchange.Bind)
    assert (wait.exchange, wait.queue, wait.routing_key) == (DELAY, DELAY, "1.#")
    assert (skip.source, skip.destination, skip.routing_key) == (DELAY, DELAY_OUT, "0.#")


async def test_work_queue_dead_letters_to_the_rejected_messages_queue(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    await Declarer(TOPOLOGY).queue(recorded_connection, "work")
    [queue] = rabbit.sent(Queue.Declare)
    [binding] = rabbit.sent(Queue.Bind)
    assert (binding.exchange, binding.queue, binding.routing_key) == (DELAY_OUT, WORK, "*.work")
    assert queue.arguments == {
        "x-queue-type": "quorum",
        "x-delivery-limit": 1_000_000,
        "x-dead-letter-exchange": "",
        "x-dead-letter-routing-key": REJECTED,
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
        "x-queue-leader-locator": "balanced",
    }


async def test_queues_are_declared_in_one_round_trip(recorded_connection: Connection, rabbit: RecordingBroker) -> None:
    await Declarer(TOPOLOGY).queue(recorded_connection, "work", "other")
    requests = [frame for frame in rabbit.requests if isinstance(frame, Queue.Declare | Queue.Bind)]
    expected = [(WORK, True), (WORK, True), (OTHER, True), (OTHER, False)]
    assert [(frame.queue, frame.nowait) for frame in requests] == expected
    assert rabbit.open_channels == []


async def test_timeout_allows_an_extra_second_per_queue(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.ignored.add(Queue.Bind)
    with pytest.raises(BrokerUnavailable, match="did not respond within 12 s"):
        await Declarer(TOPOLOGY).queue(recorded_connection, "work", "other")


async def test_passive_declarer_creates_and_binds_nothing(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    declarer = Declarer(TOPOLOGY, declare_missing=False)
    await declarer.shared(recorded_connection)
    assert await declarer.verify(recorded_connection, ["work"]) == []
    rabbit.refuse(Queue.Declare, WORK, ACCESS_REFUSED)
    with pytest.raises(TopologyMismatch, match="Grant this user write access"):
        await declarer.queue(recorded_connection, "work")
    assert {frame.passive for frame in [*rabbit.sent(Queue.Declare), *rabbit.sent(Exchange.Declare)]} == {True}
    assert rabbit.sent(Queue.Bind) == []
    assert rabbit.sent(Exchange.Bind) == []


async def test_queue_with_other_arguments_is_used_with_one_warning(
    recorded_connection: Connection, rabbit: RecordingBroker, caplog: pytest.LogCaptureFixture
) -> None:
    rabbit.refuse(Queue.Declare, WORK, PRECONDITION_FAILED, MISMATCH)
    declarer = Declarer(TOPOLOGY)
    for _ in range(2):
        await declarer.queue(recorded_connection, "work", "other")
    assert declarer.differing == {f"queue {WORK}"}
    assert caplog.text.count("despite a mismatch") == 1
    assert [frame.queue for frame in rabbit.requests[-4:-1]] == [WORK, OTHER, OTHER]
    assert isinstance(rabbit.requests[-1], Channel.Close)


async def test_queue_with_other_arguments_is_an_error_on_request(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, WORK, PRECONDITION_FAILED, MISMATCH)
    with pytest.raises(TopologyMismatch, match=r"x-delivery-limit to be 1000000, got 5\. Drain and delete it"):
        await Declarer(TOPOLOGY, on_mismatch="error").queue(recorded_connection, "work")


@pytest.mark.parametrize(
    ("frame_type", "code", "text", "error_class", "message"),
    [
        (Queue.Declare, NOT_FOUND, "no queue", TopologyMismatch, r"is missing\. Run `actorjobs topology apply`"),
        (Queue.Declare, ACCESS_REFUSED, "refused", TopologyMismatch, f"permission to configure {WORK}"),
        (
            Queue.Declare,
            ACCESS_REFUSED,
            "access to exchange 'amq.default' in vhost '/' refused for user 'worker'",
            TopologyMismatch,
            r"permission to write amq\.default, the queue's dead-letter exchange\. Grant it\.$",
        ),
        (Queue.Bind, ACCESS_REFUSED, "refused", TopologyMismatch, f"permission to write {WORK} and read {DELAY_OUT}"),
        (Queue.Declare, NOT_FOUND, NODE_DOWN, BrokerUnavailable, "Cannot declare queue"),
        (Queue.Declare, RESOURCE_LOCKED, "locked", BrokerUnavailable, "Cannot declare queue"),
        (Queue.Declare, PRECONDITION_FAILED, "queue limit (5) is reached", BrokerLimitReached, "queue limit"),
    ],
)
async def test_rejected_declaration_is_classified(
    frame_type: type,
    code: int,
    text: str,
    error_class: type[Exception],
    message: str,
    recorded_connection: Connection,
    rabbit: RecordingBroker,
) -> None:
    rabbit.refuse(frame_type, WORK, code, text)
    with pytest.raises(error_class, match=message) as caught:
        await Declarer(TOPOLOGY).queue(recorded_connection, "work")
    assert caught.type is error_class


async def test_verify_lists_the_differences_without_creating_anything(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, REJECTED, NOT_FOUND, "no queue")
    rabbit.refuse(Exchange.Declare, DELAY_OUT, ACCESS_REFUSED, "refused")
    rabbit.refuse(Queue.Declare, WORK, PRECONDITION_FAILED, MISMATCH)
    rabbit.refuse(Queue.Declare, OTHER, PRECONDITION_FAILED, "invalid")
    differences = await Declarer(TOPOLOGY).verify(recorded_connection, ["work", "other"])
    assert [(difference.kind, str(difference), difference.detail) for difference in differences] == [
        ("missing", f"queue {REJECTED} is missing", "no queue"),
        ("inaccessible", f"exchange {DELAY_OUT}: refused", "refused"),
        ("differs", f"queue {WORK}: expected x-delivery-limit to be 1000000, got 5", MISMATCH),
        ("differs", f"queue {OTHER}: invalid", "invalid"),
    ]
    assert [frame.passive for frame in rabbit.sent(Queue.Declare) if frame.queue == REJECTED] == [True]
    assert rabbit.sent(Queue.Bind) == []


async def test_verify_does_not_report_a_queue_on_a_down_node_as_missing(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, WORK, NOT_FOUND, NODE_DOWN)
    [difference] = await Declarer(TOPOLOGY).verify(recorded_connection, ["work"])
    assert (difference.kind, str(difference)) == ("inaccessible", f"queue {WORK}: {NODE_DOWN}")


async def test_delete_removes_every_queue_and_exchange(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    await Declarer(TOPOLOGY).delete(recorded_connection, ["work", "other"])
    assert {frame.queue for frame in rabbit.sent(Queue.Delete)} == {REJECTED, DELAY, WORK, OTHER, TOPOLOGY.workers}
    assert {frame.exchange for frame in rabbit.sent(Exchange.Delete)} == {DELAY, DELAY_OUT}


async def test_queue_exists_unless_it_is_not_found_on_a_running_node(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, "missing", NOT_FOUND)
    rabbit.refuse(Queue.Declare, "down", NOT_FOUND, NODE_DOWN)
    rabbit.refuse(Queue.Declare, "denied", ACCESS_REFUSED)
    names = ["present", "missing", "down", "denied"]
    assert [name for name in names if await exists(recorded_connection, name)] == ["present", "down", "denied"]
    assert all(frame.passive for frame in rabbit.sent(Queue.Declare))


async def test_depths_omit_the_queues_that_cannot_be_inspected(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, "missing", NOT_FOUND)
    rabbit.depths["busy"] = 7
    rabbit.other_consumers["busy"] = 2
    assert await fetch_depths(recorded_connection, ["empty", "missing", "busy"]) == {
        "empty": BrokerDepth(messages=0, consumers=0),
        "busy": BrokerDepth(messages=7, consumers=2),
    }
    assert await count_messages(recorded_connection, "busy") == 7
    assert await count_messages(recorded_connection, "missing") == 0
    assert all(frame.passive for frame in rabbit.sent(Queue.Declare))
    assert rabbit.open_channels == []


async def test_depths_are_not_requested_during_an_alarm(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.link("test").block()
    await settle()
    with pytest.raises(BrokerUnavailable, match="blocked"):
        await fetch_depths(recorded_connection, [WORK])
    assert rabbit.sent(Channel.Open) == []


def test_shared_exchanges_and_their_bindings_are_described() -> None:
    lines = [describe_resource(resource) for resource in Topology("shop").shared()]
    assert f"exchange {DELAY_OUT} (topic)" in lines
    assert f"binding {DELAY} -> exchange {DELAY_OUT} [0.#]" in lines
