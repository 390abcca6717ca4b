"""The wire format of a published job."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._brokers.job_message import OPTIONS_HEADER, JobMessage
from actorjobs._model.run import After, Envelope
from actorjobs.errors import StoreRequired

NOW = datetime(2030, 1, 1, tzinfo=UTC)
TRACEPARENT = f"00-{'1' * 32}-{'2' * 16}-01"
PACKED = "x-amqp-1.0-app-properties"
RECIPIENTS: dict[object, str] = {("user.created", None): "mail:welcome", (None, ""): "mail:receipt"}


def publish(**fields: Any) -> JobMessage:
    return JobMessage.from_envelope(Envelope(id="a", job="mail:send", queue="mail", **fields), now=NOW)


def receive(headers: dict[str, object] | None = None, **fields: Any) -> JobMessage:
    message = JobMessage(type=None, message_id=None, priority=None, headers=headers or {}, body=b"{}", run_id="a")
    return replace(message, **fields)


def find_job(message_type: str | None, routing_key: str | None) -> str | None:
    return RECIPIENTS.get((message_type, routing_key))


def test_envelope_becomes_properties_and_public_headers() -> None:
    message = publish(
        payload={"to": "ann"},
        version=2,
        priority=0,
        tenant="acme",
        traceparent=TRACEPARENT,
        tracestate="actorjobs=link,vendor=1",
        baggage="user=ann",
        idempotency_key="key",
        delay=0.1,
        expires_in=0.0,
        run_at=datetime(2030, 1, 2, tzinfo=UTC),
        timeout=30,
        partition_key="local",
    )
    assert (message.type, message.message_id, message.run_id, message.priority) == ("mail:send", "a", "a", 0)
    assert message.body == b'{"to":"ann"}'
    assert message.read_options() == {"priority": 0, "timeout": 30, "trace": "link"}
    assert {name: value for name, value in message.headers.items() if name != OPTIONS_HEADER} == {
        "actorjobs-job": "mail:send",
        "actorjobs-run-id": "a",
        "actorjobs-attempt": 1,
        "actorjobs-version": 2,
        "actorjobs-idempotency-key": "key",
        "actorjobs-delay": "0.1",
        "actorjobs-expires-in": "0.0",
        "actorjobs-run-at": "2030-01-02T00:00:00+00:00",
        "actorjobs-published-at": "2030-01-01T00:00:00+00:00",
        "tenant": "acme",
        "traceparent": TRACEPARENT,
        "tracestate": "vendor=1",
        "baggage": "user=ann",
    }
    message.check_headers()


def test_unset_fields_are_not_sent() -> None:
    message = publish()
    names = ["job", "run-id", "attempt", "version", "published-at", "options"]
    assert list(message.headers) == [f"actorjobs-{name}" for name in names]
    assert (message.read_options(), message.is_from_producer) == ({}, True)


@pytest.mark.parametrize(
    "fields",
    [
        {"after": (After(id="b"),)},
        {"batch": "b"},
        {"is_intermediate": True},
        {"replay_of": "b"},
        {"work_key": "key"},
        {"dispatched_by": "ann"},
        {"unique": {"on_conflict": "raise"}},
        {"unique": {"on_conflict": "replace"}},
    ],
    ids=str,
)
def test_option_that_needs_the_database_cannot_be_published(fields: dict[str, Any]) -> None:
    with pytest.raises(StoreRequired, match="needs the database"):
        publish(**fields)


def test_uniqueness_that_needs_no_response_can_be_published() -> None:
    assert publish(unique={"by": None}).read_options() == {"unique": {"by": None}}


def test_publisher_cannot_set_other_fields_through_the_options() -> None:
    protected = ["id", "job", "queue", "tenant", "payload", "attempt", "v", "script", "partition_key", "costs"]
    protected += ["parent", "added_by", "replay_if", "after", "batch", "replay_of", "dispatched_by", "unknown"]
    for text in ("[]", "{", *(json.dumps({"timeout": 1, name: None}) for name in protected)):
        with pytest.raises(aj.InvalidOption, match=OPTIONS_HEADER):
            receive({OPTIONS_HEADER: text}).read_options()
    assert receive().read_options() is None


def test_message_is_deduplicated_by_any_of_its_identifiers() -> None:
    assert not receive(message_id="").is_deduplicated
    assert receive(message_id="1").is_deduplicated
    assert receive({"actorjobs-run-id": "a"}).is_deduplicated
    assert receive({"actorjobs-idempotency-key": "key"}).is_deduplicated


def test_only_text_headers_carry_the_trace_context() -> None:
    assert receive({"traceparent": TRACEPARENT, "baggage": b"bytes"}).text_headers == {"traceparent": TRACEPARENT}


@pytest.mark.parametrize(
    "headers",
    [
        {"x-death": [], "actorjobs-original-exchange": "", "actorjobs-rejection-reason": ""},
        {PACKED: b"\x05color\x0dactorjobs-original-type"},
        {PACKED: "\x06tenant"},
        {PACKED: b"\x06tenant", "tenant": "acme"},
        {PACKED: b"actorjobs-delay", "actorjobs-delay": 1},
    ],
)
def test_foreign_and_unpacked_headers_are_accepted(headers: dict[str, object]) -> None:
    receive(headers).check_headers()


@pytest.mark.parametrize(
    "headers",
    [
        {"actorjobs-tenant": "acme"},
        {"actorjobs-delay-seconds": 1},
        {PACKED: b"\xa1\x06Tenant"},
        {PACKED: b"actorjobs_delay", "actorjobs-rejection-reason": ""},
    ],
)
def test_header_that_would_be_ignored_is_rejected(headers: dict[str, object]) -> None:
    with pytest.raises(aj.InvalidOption):
        receive(headers).check_headers()


@pytest.mark.parametrize(
    ("message", "job"),
    [
        (receive({"actorjobs-job": "header"}, type="user.created"), "header"),
        (receive(type="user.created"), "mail:welcome"),
        (receive(routing_key=""), "mail:receipt"),
        (receive(type="unknown", routing_key="other"), "unknown"),
        (receive({OPTIONS_HEADER: "{}"}, type="user.created"), "user.created"),
    ],
)
def test_job_is_named_by_the_header_then_a_subscription_then_the_type(message: JobMessage, job: str) -> None:
    assert message.resolve_job(find_job) == job


@pytest.mark.parametrize(("routing_key", "received"), [(None, "neither"), ("unknown", "only a routing key")])
def test_message_must_name_a_job(routing_key: str | None, received: str) -> None:
    with pytest.raises(aj.InvalidOption, match=f"got {received}"):
        receive(type="", routing_key=routing_key).resolve_job(find_job)


@pytest.mark.parametrize(
    ("reader", "accepted", "rejected"),
    [
        ("read_text", [("a", "a"), ("", ""), (7, "7")], [1.5, b"a"]),
        ("read_integer", [("7", 7), (0, 0)], [1.5, "1.5"]),
        ("read_seconds", [("0.5", 0.5), (2, 2.0), (0.5, 0.5), (Decimal("0.5"), 0.5)], ["soon", b"1"]),
        ("read_time", [(NOW, NOW), ("2030-01-01T01:00:00+01:00", NOW)], [1, "soon", "2030-01-01T00:00:00"]),
    ],
)
def test_header_is_converted_or_rejected(reader: str, accepted: list[tuple[Any, Any]], rejected: list[Any]) -> None:
    def read(value: object) -> object:
        return getattr(receive({"name": value}), reader)("name")

    for value, expected in [(None, None), *accepted]:
        assert (read(value), type(read(value))) == (expected, type(expected))
    for value in [True, *rejected]:
        with pytest.raises(aj.InvalidOption, match="Expected the name header") as caught:
            read(value)
        assert "soon" not in str(caught.value)


def test_headers_that_would_overflow_a_frame_are_rejected() -> None:
    assert publish(meta={"note": "x" * 90_000})
    with pytest.raises(aj.InvalidOption, match="headers to be at most 96,000 bytes"):
        publish(meta={"note": "x" * 90_000}, baggage="k=" + "x" * 8000)
