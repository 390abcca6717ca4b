"""The wire format reference and its AsyncAPI document match the code."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import aio_pika
import pytest
import yaml
from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic
from pamqp.header import ContentHeader

import actorjobs as aj
from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.rabbitmq import Topology
from actorjobs._brokers.rabbitmq.intake import _build_rejection
from actorjobs._brokers.rabbitmq.notifications import parse_notification
from tests.brokers.topologies import forget
from tests.support import ROOT
from tests.support.waiting import becomes

REFERENCE = ROOT / "docs" / "reference"
PAGE = (REFERENCE / "wire-format.md").read_text(encoding="utf-8")
DOCUMENT = yaml.safe_load((REFERENCE / "asyncapi.yaml").read_text(encoding="utf-8"))
MESSAGES = DOCUMENT["components"]["messages"]


@aj.job("mail:welcome", queue="mail")
async def welcome(email: str) -> None: ...


def header_names(message: str) -> set[str]:
    return set(MESSAGES[message]["headers"]["properties"])


def deliver(body: bytes, properties: Basic.Properties) -> DeliveredMessage:
    unused: Any = None
    return DeliveredMessage(delivery=unused, header=ContentHeader(properties=properties), body=body, channel=unused)


def test_queue_names_match_the_topology() -> None:
    topology = Topology("{namespace}")
    addresses = {name: channel["address"] for name, channel in DOCUMENT["channels"].items()}
    assert addresses.pop("workers") == topology.workers  # It carries no messages.
    assert addresses == {"work": topology.work_queue("{queue}"), "rejected": topology.rejected}
    assert set(re.findall(r"`(aj\.v.*?)`", PAGE)) == {
        address.replace("{", "<").replace("}", ">") for address in addresses.values()
    }


@pytest.mark.parametrize(
    ("message", "heading"), [("job", "Job message"), ("rejected", "Rejected message"), ("notification", "Notification")]
)
def test_page_and_document_list_the_same_headers(message: str, heading: str) -> None:
    table = PAGE.partition(f"## {heading}\n")[2].partition("| Header |")[2].partition("\n\n")[0]
    assert set(re.findall(r"(?m)^\| `(.+?)`", table)) == header_names(message)


def test_job_headers_match_what_a_producer_can_send() -> None:
    now = datetime.now(UTC)
    text = dict.fromkeys(("tenant", "baggage", "idempotency_key"), "a") | {"tracestate": "a=b"}
    envelope = welcome.envelope("ada").model_copy(update={**text, "delay": 1, "expires_in": 1, "run_at": now})
    sent = set(JobMessage.from_envelope(envelope, now=now).headers)
    assert sent == header_names("job")
    assert {name for name in sent if not name.startswith("actorjobs-")} == {
        "tenant",
        "traceparent",
        "tracestate",
        "baggage",
    }


def test_rejection_headers_match_the_code() -> None:
    original = deliver(b"", Basic.Properties(expiration="1", user_id="shop", headers={"CC": ["other"]}))
    copy = _build_rejection(original, queue="queue", reason="reason")
    assert copy is not None
    assert set(copy.headers or ()) == header_names("rejected")


def test_notification_example_is_recognized() -> None:
    [example] = MESSAGES["notification"]["examples"]
    message_type = MESSAGES["notification"]["bindings"]["amqp"]["messageType"]
    properties = Basic.Properties(message_type=message_type, headers=example["headers"])
    notification = parse_notification("mail", deliver(example["payload"].encode(), properties))
    assert notification is not None
    assert notification.attempt.job == "mail:welcome"
    assert set(example["headers"]) == header_names("notification")


@pytest.mark.long
async def test_job_examples_become_runs(rabbitmq_server: str, sqlite_url: str) -> None:
    examples = {example["name"]: example for example in MESSAGES["job"]["examples"]}
    used = {name for example in examples.values() for name in example.get("headers", ())}
    assert used == header_names("job") - {"actorjobs-options", "actorjobs-attempt"}
    namespace = f"docs-{uuid4().hex[:12]}"
    queue = DOCUMENT["channels"]["work"]["address"].format(namespace=namespace, queue="mail")
    runtime = aj.Runtime(jobs=[welcome], store=sqlite_url, broker=rabbitmq_server, namespace=namespace)

    async def are_recorded() -> bool:
        return len(await runtime.runs.list()) == len(examples)

    try:
        async with runtime, await aio_pika.connect(rabbitmq_server) as connection:
            channel = await connection.channel(on_return_raises=True)
            for name, example in examples.items():
                body = json.dumps(example["payload"]).encode()
                message = aio_pika.Message(body, type=welcome.name, message_id=name, headers=example.get("headers"))
                await channel.default_exchange.publish(message, routing_key=queue)
            await becomes(are_recorded)
            runs = {run.idempotency_key: run for run in await runtime.runs.list()}
    finally:
        await forget(rabbitmq_server, namespace, ["mail"])

    traced = examples["traced"]["headers"]
    scheduled = examples["scheduled"]["headers"]
    assert runs.keys() == {"minimal", "traced", "delayed", scheduled["actorjobs-idempotency-key"]}
    assert runs["traced"].tenant == traced["tenant"]
    assert runs["traced"].trace_id == traced["traceparent"].split("-")[1]
    assert runs["delayed"].expires_at is not None
    assert runs[scheduled["actorjobs-idempotency-key"]].id == scheduled["actorjobs-run-id"]
