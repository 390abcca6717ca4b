"""The effect of a broker URL's options and login."""

from __future__ import annotations

import asyncio
import time

import pytest
from pamqp.commands import Connection

import actorjobs as aj
from actorjobs._brokers.rabbitmq import connect_first, parse_broker_url
from actorjobs.errors import BrokerUnavailable
from tests.brokers.harness import URL
from tests.brokers.pools import quick
from tests.brokers.recording import RecordingBroker
from tests.support.waiting import until


@pytest.mark.parametrize("text", ["amqp://u:p@h/\n", " amqp://u:p@h\r\n", "pyamqp://u:p@h//"])
def test_equivalent_urls(text: str) -> None:
    assert parse_broker_url(text) == parse_broker_url("amqp://u:p@h")


@pytest.mark.parametrize(
    ("query", "heartbeat", "channel_max"),
    [
        ("", 10, 2047),
        ("heartbeat=30&channel_max=8", 30, 8),
        ("heartbeat=0&channel_max=0&connection_timeout=0", 0, 2047),
        ("channel_max=65535", 10, 2047),
    ],
)
async def test_options_are_negotiated(rabbit: RecordingBroker, query: str, heartbeat: int, channel_max: int) -> None:
    async with aj.Producer(f"{URL}?{query}\n"):
        tuning = rabbit.link("produce").tuning
    assert tuning is not None
    assert (tuning.heartbeat, tuning.channel_max) == (heartbeat, channel_max)


async def test_rabbitmq_enforces_channel_max(rabbitmq_server: str) -> None:
    async with connect_first(parse_broker_url(f"{rabbitmq_server}?channel_max=1"), name="test") as connection:
        await connection.channel()
        with pytest.raises(BrokerUnavailable, match=r"negotiated channel_max \(1\)"):
            await connection.channel()


@pytest.mark.parametrize("seconds", [0.5, 30])
async def test_connection_timeout_is_in_milliseconds(rabbit: RecordingBroker, seconds: float) -> None:
    rabbit.ignored.add(Connection.Open)
    url = parse_broker_url(f"{URL}?connection_timeout={seconds * 1000:.0f}")
    started_at = time.monotonic()
    with pytest.raises(BrokerUnavailable, match=f"No response within {seconds} s"):
        async with connect_first(url, name="test"):
            pass
    assert time.monotonic() - started_at == pytest.approx(seconds, abs=0.1)


@pytest.mark.parametrize(("login", "user_id"), [("", "guest"), ("a%2Fb:x@", "a/b"), (":token@", None)])
async def test_producer_names_the_user_of_its_url(rabbit: RecordingBroker, login: str, user_id: str | None) -> None:
    async with aj.Producer(f"amqp://{login}broker"):
        await quick.dispatch()
    assert [message.properties.user_id for message in rabbit.published] == [user_id]


async def test_producer_names_the_user_of_its_current_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    rabbit = RecordingBroker()  # The URL's function runs in a thread, so this test needs real time.
    monkeypatch.setattr(asyncio, "open_connection", rabbit.open_connection)
    urls = ["amqp://old:x@broker"]
    async with aj.Producer(lambda: urls[-1]):
        urls.append("amqp://new:x@broker")
        await quick.dispatch()
        rabbit.link("produce").close()
        await until(lambda: len(rabbit.links) == 2)
        await quick.dispatch()
    assert [message.properties.user_id for message in rabbit.published] == ["old", "new"]
