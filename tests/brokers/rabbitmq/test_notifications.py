"""Publishing and parsing notifications, on a recording broker."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import groupby
from typing import Any, cast

import pytest
from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic, Queue
from pamqp.header import ContentHeader

from actorjobs._brokers.rabbitmq import Declarer
from actorjobs._brokers.rabbitmq.notifications import Notification, Publisher, parse_notification
from actorjobs._brokers.rabbitmq.topology import MAX_DELAY
from actorjobs._model.claims import NextAttempt
from tests.brokers.harness import NOTIFICATION_TYPE, OTHER, TOPOLOGY, WORK, Worker, announced, attempt, attempts
from tests.brokers.recording import ACCESS_REFUSED, PRECONDITION_FAILED, RecordingBroker
from tests.brokers.virtual_time import settle

MODULE = "actorjobs._brokers.rabbitmq.notifications"


@pytest.fixture
async def client(make_worker: Callable[..., Worker]) -> Worker:
    """Return a notifier that publishes, but consumes no queue."""
    client = make_worker()
    await client.start()
    return client


async def notify(client: Worker, runs: list[NextAttempt], delay: float = 0.0) -> None:
    client.notifier.notify(runs[0].queue, runs, delay)
    await settle()


def count_declarations(rabbit: RecordingBroker, queue: str) -> int:
    return [frame.queue for frame in rabbit.sent(Queue.Declare)].count(queue)


# Messages


async def test_each_run_gets_a_notification_that_names_it(client: Worker, rabbit: RecordingBroker) -> None:
    await notify(client, [NextAttempt("work", "mail:send", "a", 3), attempt("b")])
    assert announced(rabbit.published) == [("a", 1), ("b", 1)]
    message = rabbit.published[0]
    assert (message.exchange, message.routing_key) == ("", WORK)
    assert (message.properties.message_type, message.properties.priority) == (NOTIFICATION_TYPE, 0)
    assert message.properties.headers == {"actorjobs-job": "mail:send", "actorjobs-run-id": "a", "actorjobs-attempt": 3}
    assert client.notifier.stats.notifications == {"published": 2, "dropped": 0, "received": 0}


async def test_delay_selects_the_route_through_the_delay_queues(worker: Worker, rabbit: RecordingBroker) -> None:
    await notify(worker, [attempt("a")], delay=0.19)
    await notify(worker, [attempt("b")], delay=0.25)
    routes = [(message.exchange, message.routing_key) for message in rabbit.published]
    assert routes == [("", WORK), ("aj.v2:shop:delay.00.100ms", "1.work")]


async def test_delay_beyond_the_ladder_gets_no_notification(client: Worker, rabbit: RecordingBroker) -> None:
    await notify(client, [attempt("a")], delay=MAX_DELAY)
    await notify(client, [attempt("b")], delay=MAX_DELAY + 1)
    assert announced(rabbit.published) == [("a", 1)]
    assert pytest.approx(29.1 * 3600, rel=0.01) == MAX_DELAY


def parse(body: bytes, **properties: Any) -> Notification | None:
    header = ContentHeader(properties=Basic.Properties(**{"message_type": NOTIFICATION_TYPE, **properties}))
    return parse_notification("work", DeliveredMessage(Basic.Deliver(), header, body, cast("Any", None)))


def test_notification_is_parsed_with_bounded_names() -> None:
    headers = {"actorjobs-job": "j" * 200, "actorjobs-run-id": "r" * 200, "actorjobs-attempt": 3}
    expected = Notification(NextAttempt("work", "j" * 128, "r" * 36, 3), runs=999_999_999)
    assert parse(b"999999999", headers=headers) == expected


def test_notification_does_not_need_its_headers() -> None:
    assert parse(b"0") == Notification(NextAttempt("work", "", "", 0), runs=0)


def test_job_with_a_numeric_body_is_not_a_notification() -> None:
    assert parse(b"1", message_type="mail:send") is None


# The budget and the buffer


@pytest.fixture
def small_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{MODULE}.BURST_BUDGET", 3)


async def test_runs_beyond_the_budget_share_a_notification_per_queue_and_delay(
    small_budget: None, client: Worker, rabbit: RecordingBroker
) -> None:
    client.notifier.notify("work", attempts(5))
    client.notifier.notify("work", [attempt("delayed")], delay=0.25)
    client.notifier.notify("other", [attempt("other", "other")])
    await notify(client, attempts(4))
    own = [("run-0", 1), ("run-1", 1), ("run-2", 1)]
    assert announced(rabbit.published) == [*own, ("run-3", 6), ("delayed", 1), ("other", 1)]
    assert [message.routing_key for message in rabbit.published[3:]] == [WORK, "1.work", OTHER]


@pytest.mark.parametrize(("seconds", "shared"), [(0.0, [10]), (0.02, [1, 1, 8]), (5.0, [1, 1, 1, 7])])
async def test_budget_refills_by_100_runs_per_second_up_to_the_burst(
    seconds: float, shared: list[int], small_budget: None, client: Worker, rabbit: RecordingBroker
) -> None:
    await asyncio.sleep(1)
    await notify(client, attempts(3))
    rabbit.published.clear()
    await asyncio.sleep(seconds)
    await notify(client, attempts(10))
    assert [runs for _, runs in announced(rabbit.published)] == shared


async def test_unsent_notifications_count_against_the_budget(small_budget: None, rabbit: RecordingBroker) -> None:
    publisher = Publisher(Declarer(TOPOLOGY))
    publisher.announce(attempts(2))
    await asyncio.sleep(1)
    publisher.announce(attempts(10))
    assert publisher.count_buffered("work") == 3

    publisher.put([Notification(attempt("replacement"))])
    publisher.announce(attempts(10))
    assert publisher.count_buffered("work") == 4


def test_only_the_due_runs_of_the_queue_count_as_buffered() -> None:
    publisher = Publisher(Declarer(TOPOLOGY))
    publisher.announce([])
    assert publisher.is_idle.is_set()

    publisher.announce(attempts(2))
    publisher.announce(attempts(1), delay=60)
    publisher.announce(attempts(1, "other"))
    assert publisher.count_buffered("work") == 2
    assert not publisher.is_idle.is_set()


def test_notifications_beyond_the_limits_of_the_buffers_are_dropped() -> None:
    publisher = Publisher(Declarer(TOPOLOGY))
    publisher.put(map(Notification, attempts(8002)))
    assert (publisher.count_buffered("work"), publisher.dropped) == (8000, 2)

    for number in [*range(1002), 0]:
        publisher.announce(attempts(1, f"queue-{number}"), share=True)
    assert publisher.dropped == 4


async def test_fast_pool_shares_a_notification_among_its_own_runs(worker: Worker, rabbit: RecordingBroker) -> None:
    await worker.speed_up()
    await notify(worker, attempts(3))
    await notify(worker, attempts(2, "other"))
    assert announced(rabbit.published) == [("run-0", 3), ("run-0", 1), ("run-1", 1)]


async def test_full_batches_are_sent_immediately_and_a_partial_one_after_a_pause(
    client: Worker, rabbit: RecordingBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{MODULE}.BATCH_SIZE", 2)
    client.notifier.notify("work", attempts(5))
    await asyncio.sleep(0.001)
    assert len(rabbit.published) == 4

    await client.notifier.close()
    assert [run_id for run_id, _ in announced(rabbit.published)] == [run.run_id for run in attempts(5)]


# Declarations


async def test_queue_is_declared_once_per_connection_before_its_first_notification(
    client: Worker, rabbit: RecordingBroker
) -> None:
    rabbit.requests.clear()
    await notify(client, attempts(1))
    await notify(client, attempts(1))
    frames = [frame.name for frame in rabbit.requests if isinstance(frame, Queue.Declare | Basic.Publish)]
    assert frames == ["Queue.Declare", "Basic.Publish", "Basic.Publish"]

    rabbit.link("publish").close()
    await asyncio.sleep(0.25)
    await notify(client, attempts(1))
    assert count_declarations(rabbit, WORK) == 2


@pytest.mark.parametrize(
    ("code", "text"), [(ACCESS_REFUSED, "refused"), (PRECONDITION_FAILED, "queue limit in vhost '/' (5) is reached")]
)
async def test_failed_declaration_is_retried_later_and_spares_other_queues(
    code: int, text: str, client: Worker, rabbit: RecordingBroker, caplog: pytest.LogCaptureFixture
) -> None:
    await notify(client, attempts(1))
    rabbit.refuse(Queue.Declare, OTHER, code, text)
    client.notifier.notify("other", attempts(1, "other"))
    await notify(client, attempts(1))
    assert len(rabbit.published_to(WORK)) == 2
    assert text in client.notifier.health["broker publish"]
    assert caplog.text.count("Queue other: Cannot publish notifications") == 1

    rabbit.refusals.clear()
    rabbit.requests.clear()
    await asyncio.sleep(4.9)
    await notify(client, attempts(1, "other"))
    assert count_declarations(rabbit, OTHER) == 0

    await asyncio.sleep(0.1)
    await notify(client, attempts(1, "other"))
    assert count_declarations(rabbit, OTHER) == 1


# Failures


async def test_store_carries_the_wake_up_while_the_publisher_is_not_ready(
    client: Worker, rabbit: RecordingBroker
) -> None:
    await notify(client, attempts(1))  # The queue is not declared yet.
    await notify(client, attempts(2))
    rabbit.link("publish").block()
    await notify(client, attempts(3))  # This notification reveals the alarm.
    await notify(client, attempts(4))
    rabbit.link("publish").unblock()
    await asyncio.sleep(0.3)
    await notify(client, attempts(5))
    rabbit.link("publish").close()
    await settle()
    await notify(client, attempts(6))
    assert client.store.notified == [("work", 1), ("work", 4), ("work", 6)]


async def test_notifications_wait_for_an_alarm_to_clear(client: Worker, rabbit: RecordingBroker) -> None:
    rabbit.link("publish").block()
    await notify(client, attempts(1))
    await asyncio.sleep(1)
    assert rabbit.published == []
    assert client.notifier.stats.is_blocked
    assert "low on memory" in client.notifier.health["broker publish"]

    rabbit.link("publish").unblock()
    await asyncio.sleep(0.25)
    assert len(rabbit.published) == 1
    assert not client.notifier.stats.is_blocked
    assert client.notifier.health == {}


async def test_notifications_wait_for_the_next_connection(client: Worker, rabbit: RecordingBroker) -> None:
    rabbit.link("publish").close()
    await settle()
    await notify(client, attempts(2))
    assert rabbit.published == []

    await asyncio.sleep(0.2)
    assert announced(rabbit.published) == [("run-0", 1), ("run-1", 1)]


async def test_batch_that_cannot_be_written_for_ten_seconds_replaces_the_connection(
    client: Worker, rabbit: RecordingBroker
) -> None:
    await notify(client, attempts(1))
    link = rabbit.link("publish")
    link.is_writable.clear()
    await notify(client, attempts(2))
    await asyncio.sleep(9.9)
    assert client.notifier.stats.notifications["published"] == 2
    assert client.notifier.stats.is_connected

    await asyncio.sleep(0.2)
    assert not client.notifier.stats.is_connected

    link.is_writable.set()
    await asyncio.sleep(0.5)
    assert rabbit.link("publish") is not link


async def test_next_connection_resumes_after_a_failed_batch(
    client: Worker, rabbit: RecordingBroker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{MODULE}.BATCH_SIZE", 2)
    rabbit.default_reply = "disconnect"
    await notify(client, attempts(3))
    rabbit.default_reply = "ack"
    await asyncio.sleep(0.25)
    assert announced(rabbit.published) == [("run-0", 1), ("run-2", 1)]


async def test_refused_notification_is_reported_for_ten_seconds(client: Worker, rabbit: RecordingBroker) -> None:
    rabbit.default_reply = "refuse"
    await notify(client, attempts(1))
    rabbit.default_reply = "ack"
    await asyncio.sleep(1)
    await notify(client, [attempt("next")])
    assert announced(rabbit.published) == [("run-0", 1), ("next", 1)]

    await asyncio.sleep(8.9)
    assert "ACCESS_REFUSED" in client.notifier.health["broker publish"]
    await asyncio.sleep(0.2)
    assert client.notifier.health == {}


async def test_refusal_is_reported_if_it_interrupts_a_batch(client: Worker, rabbit: RecordingBroker) -> None:
    [channel] = rabbit.open_channels
    channel.link.block()
    await notify(client, attempts(1))
    channel.close(ACCESS_REFUSED, "refused")
    channel.link.unblock()
    await asyncio.sleep(1)
    assert client.notifier.health["broker publish"].startswith("RabbitMQ rejected a notification")


async def test_channel_is_replaced_ten_seconds_after_its_twentieth_message_and_closed_later(
    client: Worker, rabbit: RecordingBroker
) -> None:
    for count, seconds in ((19, 60), (1, 9.9), (1, 0.2), (20, 9.9)):
        await notify(client, attempts(count))
        await asyncio.sleep(seconds)
    first, second = rabbit.open_channels
    assert [message.channel for message in rabbit.published] == [first] * 21 + [second] * 20

    await asyncio.sleep(0.2)
    assert not first.is_open
    assert second.is_open
    assert len(rabbit.links) == 1


async def test_channel_must_carry_twenty_messages_per_queue(client: Worker, rabbit: RecordingBroker) -> None:
    client.notifier.notify("other", attempts(1, "other"))
    for count in (38, 1, 20, 1):
        await notify(client, attempts(count))
        await asyncio.sleep(60)
    channels = [message.channel for message in rabbit.published]
    assert [len(list(messages)) for _, messages in groupby(channels)] == [40, 20, 1]
