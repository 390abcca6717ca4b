"""Messages that cannot become runs are kept in the rejected-messages queue."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlsplit

import pytest
from pamqp.commands import Basic

from actorjobs._brokers.rabbitmq.confirms import ConfirmedPublisher
from actorjobs.errors import BrokerUnavailable
from tests.brokers.pools import notifier_of
from tests.runtime.external.support import SECRET, Broker, get_headers, wait_until_finished
from tests.support.waiting import until

ECHO = "external:echo"
BODY = b'{"text": "%s"}' % SECRET.encode()

INVALID_MESSAGES: list[tuple[str | None, bytes, str]] = [
    (None, BODY, "type property"),
    ("not a job name", BODY, "job name"),
    ("actorjobs.notification", BODY, "reserved"),
    (ECHO, SECRET.encode(), "JSON"),
    (ECHO, BODY[:-1], "JSON"),
    (ECHO, b"\xff" + BODY, "not valid UTF-8"),
    (ECHO, BODY.decode().encode("utf-16"), "not valid UTF-8"),
    (ECHO, b'{"text": "%s"}' % (SECRET.encode() * 30_000), "at most"),
]
INVALID_HEADERS: dict[str, list[object]] = {
    "tenant": [True, [SECRET], 1.5, f"{SECRET}\n", bytearray(b"\xff")],
    "actorjobs-delay": [SECRET, True, {"seconds": SECRET}, -1, "nan", "inf"],
    "actorjobs-expires-in": [SECRET, [1], 0],
    "actorjobs-run-at": [SECRET, 1_800_000_000, "2100-01-01T00:00:00"],
    "actorjobs-published-at": [SECRET, 1_800_000_000],
    "actorjobs-version": [SECRET, 1.5, 0],
    "actorjobs-idempotency-key": [[SECRET], SECRET * 30],
    "actorjobs-job": ["", "not a job name", [SECRET]],
    "actorjobs-tenant": [SECRET],
    "actorjobs-run-id": [SECRET, 7],
    "actorjobs-options": [
        SECRET,
        "[]",
        '{"is_intermediate": true}',
        f'{{"script": "{SECRET}"}}',
        f'{{"timeout": "{SECRET}"}}',
    ],
}


class Latin1HeaderName(Basic.Properties):
    """Properties with a header name for which pamqp raises an error."""

    def marshal(self) -> bytes:
        self.headers = {"cafe": 1}
        return super().marshal().replace(b"cafe", "café".encode("latin-1"))


async def test_invalid_message_is_kept_with_the_reason(broker: Broker, caplog: pytest.LogCaptureFixture) -> None:
    cases: list[tuple[str | None, bytes, dict[str, Any], str]] = [
        *((job, body, dict[str, Any](), reason) for job, body, reason in INVALID_MESSAGES),
        *(
            (ECHO, BODY, {name: value}, name.removeprefix("actorjobs-"))
            for name, values in INVALID_HEADERS.items()
            for value in values
        ),
    ]
    async with broker.runtime() as worker:
        for number, (job, body, headers, expected) in enumerate(cases):
            await broker.publish(job, body, message_id=str(number), headers=headers)
            message = await broker.take(broker.rejected)
            properties = message.header.properties
            assert (message.body, properties.message_type, properties.message_id) == (body, job, str(number))
            copied = get_headers(message)
            assert {name: copied[name] for name in headers} == headers
            assert copied["actorjobs-original-queue"] == broker.work
            assert expected in copied["actorjobs-rejection-reason"].replace("_", "-"), headers
            assert SECRET not in copied["actorjobs-rejection-reason"]
        await until(lambda: notifier_of(worker).stats.external_jobs == {"recorded": 0, "rejected": len(cases)})
        assert not await worker.runs.list()
    assert SECRET not in caplog.text


async def test_reused_id_with_another_payload_is_rejected(broker: Broker) -> None:
    async with broker.runtime() as worker:
        await broker.publish(ECHO, {"text": "first"}, message_id="same")
        runs = await wait_until_finished(worker, 1)
        await broker.publish(ECHO, BODY, message_id="same")
        reason = await broker.take_reason()
        assert list(await worker.runs.list()) == runs
    assert reason.startswith("IdempotencyConflict: ")
    assert SECRET not in reason


async def test_rejected_copy_neither_expires_nor_reaches_other_queues(broker: Broker) -> None:
    user = urlsplit(broker.url).username
    audit = (await broker.channel.queue_declare(exclusive=True)).queue
    assert audit is not None
    async with broker.runtime():
        await broker.publish(None, expiration="3600000", user_id=user, headers={"CC": [audit]}, delivery_mode=1)
        message = await broker.take(broker.rejected)
    properties = message.header.properties
    assert (properties.expiration, properties.user_id, properties.delivery_mode) == (None, None, 2)
    headers = get_headers(message)
    assert [headers[f"actorjobs-original-{name}"] for name in ("expiration", "user-id", "cc")] == [
        "3600000",
        user,
        [audit],
    ]
    assert "CC" not in headers
    assert await broker.depth(audit) == 1


async def test_expired_message_is_kept(broker: Broker) -> None:
    await broker.publish(ECHO, BODY, expiration="1")
    message = await broker.take(broker.rejected)
    assert (message.body, get_headers(message)["x-first-death-reason"]) == (BODY, "expired")


async def test_undecodable_properties_do_not_stall_the_queue(broker: Broker, caplog: pytest.LogCaptureFixture) -> None:
    await broker.send(BODY, Latin1HeaderName(message_type=ECHO))
    await broker.publish(ECHO, {"text": "next"})
    async with broker.runtime(queues={"work": 1}) as worker:
        assert (await broker.take(broker.rejected)).body == BODY
        await until(lambda: notifier_of(worker).stats.external_jobs["recorded"])
        assert [run.result for run in await wait_until_finished(worker, 1)] == ["next"]
        assert not worker.health
    assert "Cannot decode the message's AMQP properties" in caplog.text


async def test_doctor_counts_rejected_messages(broker: Broker) -> None:
    async with broker.runtime() as worker:
        assert "rejected messages" not in {finding.check for finding in await worker.diagnose()}
        for _ in range(3):
            await broker.publish(None)
        await broker.wait_for_depth(broker.rejected, 3)
        [finding] = [finding for finding in await worker.diagnose() if finding.check == "rejected messages"]
    assert finding.level == "warning"
    assert f"3 messages in {broker.rejected}" in finding.message


async def test_worker_redeclares_a_deleted_rejected_queue(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.notifier.REDECLARE_INTERVAL", 3600.0)
    async with broker.runtime() as worker:
        await notifier_of(worker)._publishing.wait_for_first_attempt()  # It declares the queue too.
        await broker.channel.queue_delete(broker.rejected)
        await broker.publish(None, BODY)
        await until(lambda: notifier_of(worker).stats.external_jobs["rejected"])
        assert "type property" in await broker.take_reason()


async def replace_queue(broker: Broker, name: str, arguments: dict[str, Any]) -> None:
    await broker.channel.queue_delete(name)
    await broker.channel.queue_declare(name, durable=True, arguments=arguments)


async def test_full_rejected_queue_does_not_stall_the_work_queue(broker: Broker) -> None:
    await replace_queue(broker, broker.rejected, {"x-max-length": 0, "x-overflow": "reject-publish"})
    await broker.publish(None, BODY)
    await broker.publish(ECHO, {"text": "next"})
    async with broker.runtime(queues={"work": 1}) as worker:
        await until(lambda: notifier_of(worker).stats.external_jobs == {"recorded": 1, "rejected": 1})


async def test_message_is_dead_lettered_after_a_failed_copy(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_args: object) -> None:
        raise BrokerUnavailable("The message was not confirmed.")

    monkeypatch.setattr(ConfirmedPublisher, "publish", fail)
    await broker.publish(None, BODY)
    async with broker.runtime():
        message = await broker.take(broker.rejected)
    assert (message.body, get_headers(message)["x-first-death-reason"]) == (BODY, "rejected")


async def test_message_waits_if_its_queue_would_discard_it(broker: Broker) -> None:
    await replace_queue(broker, broker.rejected, {"x-max-length": 0, "x-overflow": "reject-publish"})
    await replace_queue(broker, broker.work, {})  # It has no dead-letter exchange.
    await broker.publish(None, BODY)
    async with broker.runtime() as worker:
        await until(lambda: "is full" in worker.health.get("job messages", ""))
    assert (await broker.take(broker.work)).body == BODY


async def test_notification_from_another_release_is_not_rejected(broker: Broker) -> None:
    await broker.publish("actorjobs.notification", b"1", headers={"job": ECHO, "run-id": "1", "attempt": 1})
    await broker.publish(ECHO, {"text": "next"})
    async with broker.runtime(queues={"work": 1}) as worker:
        await wait_until_finished(worker, 1)
    assert await broker.depth(broker.rejected) == 0
