"""Driver calls, connections, and reconnecting, on a recording broker."""

from __future__ import annotations

import asyncio
import logging
import ssl
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from itertools import pairwise
from random import Random

import pytest
from aiormq.exceptions import ChannelAccessRefused
from pamqp.commands import Channel
from pamqp.commands import Connection as Handshake
from pamqp.heartbeat import Heartbeat

from actorjobs._brokers.rabbitmq import connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import (
    BrokerConnectionRejected,
    Connection,
    Session,
    call_driver,
    close_channel,
    on_close,
    send,
)
from actorjobs._support.clock import SystemClock
from actorjobs._support.url_source import UrlSource
from actorjobs.errors import BrokerUnavailable, TopologyMismatch
from tests.brokers.harness import URL, UpperBoundRandom
from tests.brokers.recording import ACCESS_REFUSED, NOT_ALLOWED, VERSION, RecordingBroker
from tests.brokers.virtual_time import settle

REFUSED = ConnectionRefusedError("Connection refused")
CHANNEL_LIMIT = "NOT_ALLOWED - number of channels opened for user 'ada' has reached the maximum allowed user limit"

Call = Callable[[Awaitable[None]], Awaitable[None]]


async def fail(error: BaseException) -> None:
    raise error


# Driver calls


@pytest.mark.parametrize("call", [call_driver, send])
@pytest.mark.parametrize("error", [asyncio.CancelledError(), RuntimeError("closed")], ids=repr)
async def test_driver_error_or_cancellation_means_a_lost_connection(call: Call, error: BaseException) -> None:
    with pytest.raises(BrokerUnavailable, match="The connection to the broker was lost"):
        await call(fail(error))


@pytest.mark.parametrize("call", [call_driver, send])
async def test_rejected_request_is_passed_on(call: Call) -> None:
    with pytest.raises(ChannelAccessRefused):
        await call(fail(ChannelAccessRefused("refused")))


async def test_driver_call_outlives_a_timeout_and_its_callers_cancellation(rabbit: RecordingBroker) -> None:
    request = asyncio.create_task(asyncio.sleep(11, "reply"))
    caller = asyncio.create_task(call_driver(request))
    await settle()
    caller.cancel()
    with pytest.raises(BrokerUnavailable, match="did not respond within 10 s"):
        await call_driver(request)
    assert caller.cancelled()
    assert await request == "reply"


@pytest.mark.parametrize("name", ["aiormq", "aio_pika"])
def test_driver_does_not_log_to_stderr_by_default(name: str) -> None:
    assert any(isinstance(handler, logging.NullHandler) for handler in logging.getLogger(name).handlers)


# Connecting


async def connect(url: str = URL) -> str:
    async with connect_first(parse_broker_url(url), name="test") as connection:
        return connection.host


async def test_first_available_host_is_used_for_the_duration_of_the_block(rabbit: RecordingBroker) -> None:
    rabbit.connect_errors["a"] = REFUSED
    async with connect_first(parse_broker_url("amqp://a,b:1,c"), name="reports") as connection:
        assert (connection.host, connection.version) == ("b:1", VERSION)
        assert [(link.address, link.name) for link in rabbit.open_links] == [("b:1", "reports")]
    assert rabbit.open_links == []


@pytest.mark.parametrize(
    ("frame_type", "code", "text", "error_class", "message"),
    [
        (
            Handshake.StartOk,
            ACCESS_REFUSED,
            "refused",
            BrokerConnectionRejected,
            "Authentication failed for user 'ada'",
        ),
        (Handshake.Open, NOT_ALLOWED, "vhost not found", BrokerConnectionRejected, "Virtual host '/' does not exist"),
        (Handshake.Open, NOT_ALLOWED, "connection limit (1) is reached", BrokerUnavailable, "connection limit"),
        (Handshake.Open, 541, "vhost is down", BrokerUnavailable, "vhost is down"),
    ],
)
async def test_refused_handshake_is_permanent_unless_a_retry_can_help(
    frame_type: type, code: int, text: str, error_class: type[Exception], message: str, rabbit: RecordingBroker
) -> None:
    rabbit.handshake_refusals[frame_type] = (code, text)
    with pytest.raises(BrokerUnavailable, match=f"^rabbit:5672: {message}") as caught:
        await connect()
    assert caught.type is error_class


@pytest.mark.parametrize(("hosts", "error_class"), [("a", BrokerConnectionRejected), ("a,b", BrokerUnavailable)])
async def test_untrusted_certificate_is_permanent_only_if_no_other_host_may_recover(
    hosts: str, error_class: type[Exception], rabbit: RecordingBroker
) -> None:
    rabbit.connect_errors = {"a": ssl.SSLCertVerificationError("certificate verify failed"), "b": REFUSED}
    with pytest.raises(BrokerUnavailable, match="certificate verify failed") as caught:
        await connect(f"amqp://{hosts}")
    assert caught.type is error_class


async def test_missing_tls_file_is_permanent() -> None:
    with pytest.raises(BrokerConnectionRejected, match="cafile=/no/such/file"):
        await connect("amqps://rabbit?cafile=/no/such/file")


async def test_each_connection_uses_the_current_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    rabbit = RecordingBroker()  # The URL's function runs in a thread, so this test needs real time.
    monkeypatch.setattr(asyncio, "open_connection", rabbit.open_connection)
    source = UrlSource("broker", lambda: "amqp://new:renewed@rabbit", "the broker= function")
    await connect(source.set_loaded(URL))
    assert [frame.response for frame in rabbit.sent(Handshake.StartOk)] == ["\0new\0renewed"]


async def test_unanswered_handshake_times_out(rabbit: RecordingBroker) -> None:
    rabbit.ignored.add(Handshake.Open)
    with pytest.raises(BrokerUnavailable, match="rabbit:5672: No response within 10 s") as caught:
        await connect()
    assert caught.type is BrokerUnavailable


async def test_canceled_handshake_closes_its_socket(rabbit: RecordingBroker) -> None:
    rabbit.ignored.add(Handshake.Open)
    connecting = asyncio.create_task(connect())
    await settle()
    connecting.cancel()
    await settle()
    assert connecting.cancelled()
    assert rabbit.open_links == []


async def test_cancellation_waits_until_the_connection_is_closed(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.ignored.add(Handshake.Close)
    closing = asyncio.create_task(recorded_connection.close())
    await settle()
    closing.cancel()
    await asyncio.sleep(1.9)
    assert not closing.done()

    await asyncio.sleep(0.2)
    assert closing.cancelled()


# Alarms and channels


async def test_connection_is_blocked_only_during_an_alarm(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    link = rabbit.link("test")
    observed = [await recorded_connection.is_blocked()]
    for event in (link.block, link.unblock, link.block, link.close):
        event()
        await settle()
        observed.append(await recorded_connection.is_blocked())
    assert observed == [False, True, False, True, False]


async def test_check_for_an_alarm_does_not_swallow_a_cancellation(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    rabbit.link("test").block()
    await settle()
    check = asyncio.create_task(recorded_connection.is_blocked())
    await asyncio.sleep(0)
    check.cancel()
    await settle()
    assert check.cancelled()


async def test_alarm_is_provoked_with_an_unroutable_message(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    check = asyncio.create_task(recorded_connection.has_alarm())
    await asyncio.sleep(0.4)
    assert [(message.exchange, message.routing_key) for message in rabbit.published] == [("", "")]
    rabbit.link("test").block()
    assert await check


async def test_channel_callback_is_not_called_after_it_is_canceled(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    calls: list[str] = []
    channel = await recorded_connection.channel()
    on_close(channel, lambda: calls.append("watching"))
    on_close(channel, lambda: calls.append("canceled")).cancel()
    rabbit.open_channels[0].close(ACCESS_REFUSED, "refused")
    await settle()
    assert calls == ["watching"]


async def test_closing_a_channel_gives_up_after_two_seconds(
    recorded_connection: Connection, rabbit: RecordingBroker
) -> None:
    channel = await recorded_connection.channel()
    rabbit.ignored.add(Channel.Close)
    started_at = time.monotonic()
    await close_channel(channel)
    assert time.monotonic() - started_at == pytest.approx(2)


# Sessions


class Work:
    """The work of a session, which is ready on each connection unless a test makes it fail."""

    def __init__(self, url: str = URL, random: Random | None = None) -> None:
        self.started_at: list[float] = []
        self.running = 0
        self.errors: list[BaseException | None] = []
        """The outcomes on the next connections. `None` makes the work return."""
        self.session = Session(
            role="test",
            url=parse_broker_url(url),
            name="1",
            work=self._run,
            clock=SystemClock(),
            random=random or UpperBoundRandom(),
        )

    async def _run(self, _connection: Connection) -> None:
        self.started_at.append(time.monotonic())
        if self.errors:
            error = self.errors.pop(0)
            if error is None:
                return
            raise error
        self.session.ready()
        self.running += 1
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.001)
            self.running -= 1

    async def start(self) -> None:
        self.session.start()
        await self.session.wait_for_first_attempt()


@pytest.fixture
async def work(rabbit: RecordingBroker) -> AsyncGenerator[Work]:
    work = Work()
    yield work
    await work.session.stop()


async def test_work_is_canceled_with_its_connection_and_restarted_on_the_next(
    work: Work, rabbit: RecordingBroker
) -> None:
    session = work.session
    assert (session.is_first_attempt, session.health) == (True, None)
    await work.start()
    assert (session.is_first_attempt, session.health, session.connections) == (False, None, 1)

    rabbit.link("test").fail(320, "CONNECTION_FORCED - shutdown")
    await settle()
    assert (work.running, session.connection) == (0, None)
    assert "CONNECTION_FORCED" in str(session.health)

    await asyncio.sleep(0.2)
    assert (work.running, session.health, session.connections) == (1, None, 2)

    await session.stop()
    assert work.running == 0
    assert rabbit.open_links == []


async def test_silent_broker_is_detected_by_its_missing_heartbeats(
    work: Work, rabbit: RecordingBroker, caplog: pytest.LogCaptureFixture
) -> None:
    rabbit.ignored.add(Heartbeat)
    await work.start()
    await asyncio.sleep(30)
    assert work.session.connections == 1

    await asyncio.sleep(10)
    assert work.session.connections == 2
    assert "The broker stopped sending heartbeats." in caplog.text


@pytest.mark.parametrize(
    ("error", "health"),
    [
        (None, "The connection's task exited unexpectedly."),
        (asyncio.CancelledError(), "The driver canceled the connection's task."),
        (BrokerUnavailable("No leader."), "No leader."),
        (ChannelAccessRefused("refused"), "The broker rejected a request: refused"),
        (ValueError("bug"), "ValueError: bug"),
    ],
)
async def test_work_that_ends_causes_a_reconnect(
    error: BaseException | None, health: str, work: Work, rabbit: RecordingBroker
) -> None:
    work.errors = [error]
    await work.start()
    assert work.session.health == f"Unavailable for 0 s: {health}"
    assert rabbit.open_links == []

    await asyncio.sleep(0.25)
    assert work.running == 1


@pytest.mark.parametrize("error", [BrokerConnectionRejected("rejected"), TopologyMismatch("mismatch")], ids=repr)
async def test_permanent_error_is_raised_until_the_session_recovers(error: Exception, work: Work) -> None:
    work.errors = [error]
    with pytest.raises(type(error)):
        await work.start()
    await asyncio.sleep(0.25)
    await work.session.wait_for_first_attempt()


async def test_backoff_doubles_up_to_five_seconds(work: Work) -> None:
    work.errors = [None] * 7
    await work.start()
    await asyncio.sleep(17)
    delays = [later - earlier for earlier, later in pairwise(work.started_at)]
    assert delays == pytest.approx([0.2, 0.4, 0.8, 1.6, 3.2, 5, 5])


@pytest.mark.parametrize(("lifetime", "backoff"), [(9.9, 0.8), (10.1, 0.2)])
async def test_backoff_resets_after_a_connection_that_lasted_ten_seconds(
    lifetime: float, backoff: float, work: Work, rabbit: RecordingBroker
) -> None:
    work.errors = [None] * 2
    await work.start()
    await asyncio.sleep(0.6 + lifetime)
    rabbit.link("test").close()
    lost_at = time.monotonic()
    await asyncio.sleep(1)
    assert work.started_at[-1] - lost_at == pytest.approx(backoff, abs=0.01)


async def test_outage_is_timed_from_its_first_error_and_logged_once(
    work: Work, rabbit: RecordingBroker, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "actorjobs.broker")
    await work.start()
    await asyncio.sleep(20)
    rabbit.connect_errors["rabbit"] = REFUSED
    rabbit.link("test").close()
    await asyncio.sleep(3)
    assert work.session.health == "Unavailable for 3 s: rabbit:5672: AMQPConnectionError: Connection refused"

    rabbit.connect_errors.clear()
    await asyncio.sleep(5)
    levels = [record.levelname for record in caplog.records if record.name == "actorjobs.broker"]
    assert levels == ["WARNING", "WARNING", "INFO"]  # The loss, the refusals, and the recovery.


async def test_channel_limit_is_reported_until_a_connection_has_lasted_ten_seconds(
    work: Work, rabbit: RecordingBroker
) -> None:
    await work.start()
    for _ in range(2):
        rabbit.link("test").fail(NOT_ALLOWED, CHANNEL_LIMIT)
        await asyncio.sleep(10)
        assert work.running == 1
        assert CHANNEL_LIMIT in str(work.session.health)

    await asyncio.sleep(0.5)
    assert work.session.health is None


async def test_sessions_spread_over_the_hosts(rabbit: RecordingBroker) -> None:
    for seed in range(4):
        work = Work("amqp://a,b", Random(seed))
        await work.start()
        await work.session.stop()
    assert {link.address for link in rabbit.links} == {"a:5672", "b:5672"}
