"""Recording job messages, and moving invalid ones to the rejected-messages queue."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry import context
from pamqp.commands import Basic, Queue

from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.rabbitmq.intake import copy_properties
from actorjobs._compat.opentelemetry import get_suppression_key
from actorjobs._model.run import is_run_id
from actorjobs.errors import InvalidOption, NoRuntime, StoreUnavailable, WorkerIncompatible
from tests.brokers.harness import NOTIFICATION_TYPE, REJECTED, WORK, CorruptProperties, Worker, job, states
from tests.brokers.recording import ACCESS_REFUSED, PRECONDITION_FAILED, Message, RecordingBroker, Reply
from tests.brokers.virtual_time import settle

INVALID = b"invalid"


async def receive_invalid(worker: Worker, error: Exception | None = None, **properties: Any) -> Message:
    worker.record_errors[INVALID] = error or InvalidOption("The payload is invalid.")
    [message] = await worker.receive(job(body=INVALID, **properties))
    return message


def count_jobs(worker: Worker) -> dict[str, int]:
    return dict(worker.notifier.stats.external_jobs)


def rejection_reason(rabbit: RecordingBroker) -> object:
    [copy] = rabbit.published_to(REJECTED)
    return (copy.properties.headers or {})["actorjobs-rejection-reason"]


# Reading


async def test_delivery_is_read_with_normalized_headers(worker: Worker) -> None:
    headers = {"ActorJobs_Run_ID": b"a", "binary": b"\xff", "number": 0, "empty": None}
    message = job(body=b"[1]", message_id="m", priority=7, user_id="ada", headers=headers)
    message.exchange = "events"
    message.routing_key = "user.created"
    await worker.receive(message)
    expected = JobMessage(
        type="mail:send",
        routing_key="user.created",
        message_id="m",
        priority=7,
        user="ada",
        headers={"actorjobs-run-id": "a", "binary": b"\xff", "number": 0},
        body=b"[1]",
        run_id="a",
    )
    assert worker.recorded == [("work", expected)]


async def test_message_without_properties_gets_a_new_run_id_and_no_routing_key(worker: Worker) -> None:
    await worker.receive(*(Message(b"", Basic.Properties(), routing_key=WORK) for _ in range(2)))
    first, second = (message for _, message in worker.recorded)
    assert (first.routing_key, first.message_id, first.user, first.headers) == (None, None, None, {})
    assert is_run_id(first.run_id)
    assert first.run_id != second.run_id


@pytest.mark.parametrize(("exchange", "routing_key"), [("", "original"), ("events", "current")])
async def test_only_a_directly_republished_copy_keeps_its_original_route(
    exchange: str, routing_key: str, worker: Worker
) -> None:
    message = job(headers={"actorjobs-original-exchange": "events", "actorjobs-original-routing-key": "original"})
    message.exchange = exchange
    message.routing_key = "current"
    await worker.receive(message)
    assert [message.routing_key for _, message in worker.recorded] == [routing_key]


def route(prefix: str, exchange: object, routing_key: object) -> dict[str, object]:
    return {f"{prefix}-original-exchange": exchange, f"{prefix}-original-routing-key": routing_key}


@pytest.mark.parametrize(
    ("headers", "routing_key"),
    [
        (route("x", "events", "federated"), "federated"),
        (route("x", "events", ""), ""),
        (route("x", b"events", b"caf\xe9"), r"caf\xe9"),
        (route("x", "events", "federated") | route("actorjobs", "events", "republished"), "republished"),
        (route("x", "events", "federated") | route("actorjobs", "", WORK), "federated"),
        (route("x", "", WORK) | route("actorjobs", "events", "republished"), "republished"),
        (route("x", "", WORK), None),
        (route("x", "events", 7), None),
        (route("x", "aj.v2:shop:delay.out", "0.work"), None),
        ({"x-death": [{"exchange": "events", "routing-keys": ["expired"]}]}, None),
    ],
)
async def test_forwarded_message_has_its_original_routing_key(
    headers: dict[str, object], routing_key: str | None, worker: Worker
) -> None:
    await worker.receive(job(headers=headers))
    assert [message.routing_key for _, message in worker.recorded] == [routing_key]


# Recording


async def test_recording_is_instrumented_although_the_drivers_tasks_are_not(
    make_worker: Callable[..., Worker],
) -> None:
    suppressed: list[object] = []

    async def record(_queue: str, _message: JobMessage) -> None:
        suppressed.append(context.get_value(get_suppression_key()))

    worker = make_worker()
    await worker.notifier.listen(["work"], record)
    await worker.receive(job())
    assert suppressed == [False]


async def test_notifier_is_busy_while_a_job_is_being_recorded(worker: Worker) -> None:
    worker.can_commit.clear()
    await worker.receive(job(), job())
    assert not worker.notifier.is_idle
    assert count_jobs(worker) == {"recorded": 0, "rejected": 0}

    worker.can_commit.set()
    await settle()
    assert worker.notifier.is_idle
    assert count_jobs(worker) == {"recorded": 2, "rejected": 0}


@pytest.mark.parametrize("error_class", [StoreUnavailable, NoRuntime, WorkerIncompatible])
async def test_job_stays_unacknowledged_until_an_outage_ends(
    error_class: type[Exception], worker: Worker, rabbit: RecordingBroker
) -> None:
    worker.record_errors[b"{}"] = error_class("The store is down.")
    messages = await worker.receive(job())
    await asyncio.sleep(2.1)
    assert worker.notifier.health == {"job messages": "The store is down."}
    assert worker.notifier.is_idle

    worker.record_errors.clear()
    await asyncio.sleep(0.8)
    assert states(messages) == ["held"]

    await asyncio.sleep(0.2)
    assert states(messages) == ["acknowledged"]
    assert len(worker.recorded) == 1
    assert rabbit.published_to(REJECTED) == []
    assert worker.notifier.health == {}
    assert worker.notifier.is_idle


@pytest.mark.parametrize("is_valid", [True, False])
async def test_outage_ends_only_when_no_message_is_stuck(
    is_valid: bool, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "actorjobs.broker")
    worker.record_errors[b"stuck"] = StoreUnavailable("The store is down.")
    await worker.receive(job(body=b"stuck"), job())
    assert list(worker.notifier.health) == ["job messages"]
    assert "Processing job messages" not in caplog.messages

    worker.record_errors = {} if is_valid else {b"stuck": InvalidOption("The payload is invalid.")}
    await asyncio.sleep(1)
    assert "Processing job messages" in caplog.messages


async def test_outage_is_not_reported_for_a_message_that_was_requeued(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.record_errors[b"{}"] = StoreUnavailable("The store is down.")
    await worker.receive(job())
    rabbit.consuming_channel(WORK).cancel_consumers()
    await settle()
    assert worker.notifier.health == {}


# Rejecting


async def test_invalid_message_is_acknowledged_only_after_its_copy_is_confirmed(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    rabbit.replies = ["withhold"]
    message = await receive_invalid(worker)
    await worker.end_attempts(1)
    await asyncio.sleep(2)
    [copy] = rabbit.published
    assert (copy.exchange, copy.routing_key, copy.body) == ("", REJECTED, INVALID)
    assert message.state == "held"

    copy.reply("ack")
    await settle()
    assert states([message]) == ["acknowledged"]
    assert count_jobs(worker) == {"recorded": 0, "rejected": 1}
    assert worker.notifier.is_idle


async def test_copy_names_its_origin_and_the_reason(worker: Worker, rabbit: RecordingBroker) -> None:
    worker.record_errors[INVALID] = InvalidOption("The payload\nis invalid.")
    message = job(body=INVALID, message_id="m", headers={"tenant": "acme"})
    message.exchange = "events"
    message.routing_key = "user.created"
    await worker.receive(message)
    [copy] = rabbit.published
    assert (copy.properties.message_type, copy.properties.message_id) == ("mail:send", "m")
    assert copy.properties.headers == {
        "tenant": "acme",
        "actorjobs-original-exchange": "events",
        "actorjobs-original-routing-key": "user.created",
        "actorjobs-original-queue": WORK,
        "actorjobs-rejection-reason": "InvalidOption: The payload is invalid.",
    }


async def test_application_error_is_logged_but_not_copied(
    worker: Worker, rabbit: RecordingBroker, caplog: pytest.LogCaptureFixture
) -> None:
    await receive_invalid(worker, ValueError("secret"))
    assert rejection_reason(rabbit) == "ValueError: See the worker's log."
    assert "ValueError: secret" in caplog.text


async def test_long_reason_is_truncated(worker: Worker, rabbit: RecordingBroker) -> None:
    await receive_invalid(worker, InvalidOption("x" * 2000))
    assert len(str(rejection_reason(rabbit))) == 1000


@pytest.mark.parametrize("body", [b"{}", b"", b"-1", b"1234567890"])
async def test_malformed_notification_is_rejected(body: bytes, worker: Worker, rabbit: RecordingBroker) -> None:
    messages = await worker.receive(job(body=body, message_type=NOTIFICATION_TYPE))
    assert states(messages) == ["acknowledged"]
    assert "is reserved for notifications" in str(rejection_reason(rabbit))
    assert worker.recorded == []


async def test_message_with_undecodable_properties_is_dead_lettered(worker: Worker, rabbit: RecordingBroker) -> None:
    messages = await worker.receive(Message(b"{}", CorruptProperties()))
    assert states(messages) == ["rejected"]
    assert rabbit.published == []
    assert count_jobs(worker) == {"recorded": 0, "rejected": 1}


@pytest.mark.parametrize("reply", ["nack", "return", "refuse", "disconnect", "withhold"])
async def test_message_is_dead_lettered_if_its_copy_is_not_confirmed(
    reply: Reply, worker: Worker, rabbit: RecordingBroker
) -> None:
    rabbit.default_reply = reply
    message = await receive_invalid(worker)
    if reply == "withhold":
        await asyncio.sleep(10)
    assert message.state == "rejected"


async def test_deleted_rejected_messages_queue_is_declared_again(worker: Worker, rabbit: RecordingBroker) -> None:
    rabbit.requests.clear()
    rabbit.replies = ["return"]
    message = await receive_invalid(worker)
    assert REJECTED in [frame.queue for frame in rabbit.sent(Queue.Declare)]
    assert len(rabbit.published_to(REJECTED)) == 2
    assert message.state == "acknowledged"


@pytest.mark.parametrize("outage", ["alarm", "lost connection"])
async def test_message_is_dead_lettered_while_publishing_is_impossible(
    outage: str, worker: Worker, rabbit: RecordingBroker
) -> None:
    if outage == "alarm":
        rabbit.link("publish").block()
    else:
        rabbit.link("publish").close()
    await settle()
    message = await receive_invalid(worker)
    assert message.state == "rejected"
    assert rabbit.published == []


async def test_alarm_ends_the_wait_for_a_confirm(worker: Worker, rabbit: RecordingBroker) -> None:
    rabbit.replies = ["withhold"]
    message = await receive_invalid(worker)
    rabbit.link("publish").block()
    await asyncio.sleep(0.25)
    assert message.state == "rejected"


async def test_copy_is_retried_if_the_queue_might_not_dead_letter(
    make_worker: Callable[..., Worker], rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, WORK, PRECONDITION_FAILED)
    worker = make_worker()
    await worker.start("work")
    rabbit.replies = ["nack", "nack"]
    message = await receive_invalid(worker)
    await asyncio.sleep(1)
    assert message.state == "held"
    assert list(worker.notifier.health) == ["job messages"]

    await asyncio.sleep(1)
    assert states([message]) == ["acknowledged"]
    assert len(rabbit.published_to(REJECTED)) == 3


async def test_message_is_dead_lettered_if_the_rejected_messages_queue_cannot_be_declared(
    worker: Worker, rabbit: RecordingBroker
) -> None:
    rabbit.refuse(Queue.Declare, REJECTED, ACCESS_REFUSED)
    rabbit.replies = ["return"]
    message = await receive_invalid(worker)
    assert message.state == "rejected"


async def test_copy_waits_for_the_first_publishing_connection(
    make_worker: Callable[..., Worker], rabbit: RecordingBroker
) -> None:
    worker = make_worker()
    await worker.notifier.listen(["work"], worker.record)
    message = await receive_invalid(worker)
    assert message.state == "held"

    await worker.start()
    assert states([message]) == ["acknowledged"]


# Copying properties


def test_copy_is_persistent_and_has_no_property_that_rabbitmq_acts_on() -> None:
    headers: Any = {"CC": ["audit"], "BCC": ["hidden"], "binary": b"\xff", "reason": "old"}
    original = Basic.Properties(expiration="100", user_id="ada", delivery_mode=1, priority=3, headers=headers)
    copy = copy_properties(original, {"reason": "new"})
    assert copy is not None
    assert (copy.expiration, copy.user_id, copy.delivery_mode, copy.priority) == (None, None, 2, 3)
    assert copy.headers == {
        "binary": b"\xff",
        "reason": "new",
        "actorjobs-original-expiration": "100",
        "actorjobs-original-user-id": "ada",
        "actorjobs-original-cc": ["audit"],
    }
    assert (original.expiration, original.user_id, original.delivery_mode) == ("100", "ada", 1)


def test_properties_are_copied_only_if_they_fit_in_a_frame() -> None:
    overhead = len(Basic.Properties(delivery_mode=2, headers={"text": ""}).marshal())
    largest = "x" * (100_000 - overhead)
    assert copy_properties(Basic.Properties(), {"text": largest}) is not None
    assert copy_properties(Basic.Properties(), {"text": largest + "x"}) is None


def test_properties_that_cannot_be_encoded_are_not_copied() -> None:
    escaped_binary_id = r"\xff" * 100
    assert copy_properties(Basic.Properties(message_id=escaped_binary_id), {}) is None


def test_nested_binary_headers_are_copied() -> None:
    headers: Any = {"nested": [b"\xff"]}
    copy = copy_properties(Basic.Properties(headers=headers), {})
    assert copy is not None
    assert copy.headers == headers
