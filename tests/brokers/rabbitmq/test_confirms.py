"""A producer's publishes, which succeed only after a confirm."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator

import pytest
from pamqp.commands import Connection, Exchange, Queue

import actorjobs as aj
from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.rabbitmq import JobPublisher, parse_broker_url
from actorjobs._brokers.rabbitmq.confirms import PublishRejected
from actorjobs.errors import BrokerUnavailable, UnknownQueue
from tests.brokers.harness import URL, WORK
from tests.brokers.pools import quick
from tests.brokers.recording import ACCESS_REFUSED, RecordingBroker, Reply
from tests.brokers.virtual_time import settle

NOT_DISPATCHED = r"Nothing was dispatched\.$"
UNKNOWN_OUTCOME = r"The job may have been published\."


@pytest.fixture
async def publisher(rabbit: RecordingBroker) -> AsyncGenerator[JobPublisher]:
    publisher = JobPublisher(parse_broker_url(URL), "shop")
    await publisher.open()
    yield publisher
    await publisher.close()


async def publish(publisher: JobPublisher, run_id: str = "a") -> asyncio.Task[None]:
    """Start a publish, and return its task once it has to wait."""
    message = JobMessage(
        type="mail:send", message_id=run_id, priority=7, headers={"tenant": "acme"}, body=b"{}", run_id=run_id
    )
    task = asyncio.create_task(publisher.publish("work", message))
    await settle()
    return task


async def test_dispatch_returns_only_after_the_confirm(rabbit: RecordingBroker) -> None:
    rabbit.replies = ["withhold"]
    async with aj.Producer(URL, namespace="shop"):
        dispatch = asyncio.create_task(quick.dispatch())
        await asyncio.sleep(9)
        assert not dispatch.done()

        [message] = rabbit.published_to(WORK)
        message.reply("ack")
        handle = await dispatch
    assert message.properties.message_id == handle.id


async def test_job_message_is_persistent_and_names_its_publisher(
    publisher: JobPublisher, rabbit: RecordingBroker
) -> None:
    await (await publish(publisher))
    [message] = rabbit.published
    properties = message.properties
    assert (message.exchange, message.routing_key, message.body) == ("", WORK, b"{}")
    assert (properties.message_type, properties.message_id, properties.priority) == ("mail:send", "a", 7)
    assert (properties.delivery_mode, properties.user_id, properties.content_type) == (2, "ada", "application/json")
    assert properties.headers == {"tenant": "acme"}


async def test_missing_queue_is_an_error_and_is_not_declared(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.replies = ["return"]
    with pytest.raises(UnknownQueue, match=f"Queue {WORK} does not exist"):
        await (await publish(publisher))
    assert len(rabbit.published) == 1
    assert rabbit.sent(Queue.Declare) == []
    assert rabbit.sent(Exchange.Declare) == []


async def test_refused_publish_is_not_resent_and_the_next_one_gets_a_new_channel(
    publisher: JobPublisher, rabbit: RecordingBroker
) -> None:
    rabbit.replies = ["refuse"]
    with pytest.raises(PublishRejected, match="ACCESS_REFUSED"):
        await (await publish(publisher, "a"))
    await (await publish(publisher, "b"))
    assert [message.properties.message_id for message in rabbit.published] == ["a", "b"]


@pytest.mark.parametrize("reply", ["nack", "disconnect"])
async def test_unconfirmed_message_is_resent_with_its_id_on_a_new_channel(
    reply: Reply, publisher: JobPublisher, rabbit: RecordingBroker
) -> None:
    rabbit.replies = [reply]
    await (await publish(publisher))
    first, second = rabbit.published
    assert second.properties.message_id == "a"
    assert not first.channel.is_open
    assert rabbit.open_channels == [second.channel]


async def test_nacked_message_is_resent_for_five_seconds(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.default_reply = "nack"
    with pytest.raises(BrokerUnavailable, match=rf"is full or has lost its quorum\. {UNKNOWN_OUTCOME}"):
        await (await publish(publisher))
    assert len(rabbit.published) in (20, 21)  # The sum of the delays is rounded.


async def test_missing_confirm_is_an_unknown_outcome(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.replies = ["withhold"]
    with pytest.raises(BrokerUnavailable, match=rf"did not respond within 10 s\. {UNKNOWN_OUTCOME}"):
        await (await publish(publisher))
    assert len(rabbit.published) == 1


async def test_channel_error_is_an_unknown_outcome(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.replies = ["withhold"]
    task = await publish(publisher)
    rabbit.published[0].channel.close(541, "INTERNAL_ERROR")
    with pytest.raises(BrokerUnavailable, match="INTERNAL_ERROR"):
        await task
    assert len(rabbit.published) == 1


async def test_lost_connection_is_an_unknown_outcome(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.replies = ["disconnect"]
    rabbit.connect_errors["rabbit"] = ConnectionRefusedError("Connection refused")
    with pytest.raises(BrokerUnavailable, match=UNKNOWN_OUTCOME):
        await (await publish(publisher))


async def test_publish_waits_five_seconds_for_a_connection(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.connect_errors["rabbit"] = ConnectionRefusedError("Connection refused")
    rabbit.link("produce").close()
    await settle()
    started_at = time.monotonic()
    with pytest.raises(BrokerUnavailable, match=rf"^Cannot connect .* Connection refused\. {NOT_DISPATCHED}"):
        await (await publish(publisher))
    assert time.monotonic() - started_at == pytest.approx(5, abs=0.06)
    assert publisher.health is not None


async def test_alarm_fails_a_publish_without_sending_it(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.link("produce").block()
    await settle()
    with pytest.raises(BrokerUnavailable, match=rf"low on memory or disk space\. {NOT_DISPATCHED}"):
        await (await publish(publisher))
    assert rabbit.published == []


async def test_alarm_before_a_resend_is_an_unknown_outcome(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.replies = ["disconnect"]
    rabbit.default_reply = "nack"
    task = await publish(publisher)
    await asyncio.sleep(0.3)
    rabbit.link("produce").block()
    with pytest.raises(BrokerUnavailable, match=rf"low on memory or disk space\. {UNKNOWN_OUTCOME}"):
        await task


async def test_messages_share_a_channel_but_only_one_per_id_is_in_flight(
    publisher: JobPublisher, rabbit: RecordingBroker
) -> None:
    rabbit.replies = ["withhold"]
    first = await publish(publisher, "a")
    duplicate = await publish(publisher, "a")
    other = await publish(publisher, "b")
    assert (first.done(), duplicate.done(), other.done()) == (False, False, True)

    rabbit.published[0].reply("return")
    with pytest.raises(UnknownQueue):
        await first
    await duplicate
    assert len({message.channel for message in rabbit.published}) == 1


async def test_concurrent_first_publishes_open_one_channel(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    tasks = await asyncio.gather(publish(publisher, "a"), publish(publisher, "b"))
    await asyncio.gather(*tasks)
    assert len({message.channel for message in rabbit.published}) == 1


async def test_channel_that_has_nacked_stays_open_until_its_last_confirm(
    publisher: JobPublisher, rabbit: RecordingBroker
) -> None:
    rabbit.replies = ["withhold", "nack"]
    pending = await publish(publisher, "a")
    await (await publish(publisher, "b"))
    withheld, _, resent = rabbit.published
    assert rabbit.open_channels == [withheld.channel, resent.channel]

    withheld.reply("nack")
    await pending
    assert rabbit.open_channels == [resent.channel]


async def test_close_waits_for_every_pending_confirm(publisher: JobPublisher, rabbit: RecordingBroker) -> None:
    rabbit.default_reply = "withhold"
    tasks = [await publish(publisher, "a"), await publish(publisher, "b")]
    closing = asyncio.create_task(publisher.close())
    for message in rabbit.published:
        await asyncio.sleep(4)
        assert not closing.done()
        message.reply("ack")
    await settle()
    assert closing.done()
    await asyncio.gather(*tasks)
    assert rabbit.open_links == []


async def test_open_fails_if_the_password_is_wrong(rabbit: RecordingBroker) -> None:
    rabbit.handshake_refusals[Connection.StartOk] = (ACCESS_REFUSED, "ACCESS_REFUSED - Login was refused")
    with pytest.raises(BrokerUnavailable, match="Authentication failed for user 'ada'"):
        await aj.Producer(URL).open()
