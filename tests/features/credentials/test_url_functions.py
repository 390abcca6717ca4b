"""Functions as `store` and `broker` arguments, without a server."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest
from flask import Flask
from sqlalchemy import create_engine, make_url

import actorjobs as aj
from actorjobs._brokers.rabbitmq import connect_first, parse_broker_url
from actorjobs._codec.url_credentials import redact_urls
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from actorjobs.integrations.flask import ActorJobs
from tests.features.credentials.accounts import SECRET, double
from tests.support.waiting import until

STORE = f"postgresql://ann:{SECRET}@127.0.0.1:1/shop?connect_timeout=100&sslmode=require"
BROKER = f"amqps://ann:{SECRET}@127.0.0.1:1/shop"


def fail() -> str:
    raise PermissionError(SECRET)


async def async_url() -> str:
    return STORE


def changing(first: str, later: object) -> Callable[[], Any]:
    """Return a function that returns `first` once, and then `later` or its result."""
    results = iter([first])
    return lambda: next(results, None) or (later() if callable(later) else later)


def assert_has_no_secret(error: BaseException | None) -> None:
    while error is not None:
        assert SECRET not in repr(error)
        error = error.__cause__ or error.__context__


async def connect(function: Callable[[], str]) -> None:
    store = await open_store(aj.Runtime(store=function).settings.store_url, namespace="default", clock=SystemClock())
    try:
        await store.now()
    finally:
        await store.close()


async def test_function_is_called_once_per_open_and_off_the_loop(sqlite_url: str) -> None:
    threads: list[threading.Thread] = []

    def store_url() -> str:
        threads.append(threading.current_thread())
        return sqlite_url

    runtime = aj.Runtime(store=store_url)
    assert threads == []
    for opened in (1, 2):
        async with runtime.client():
            await runtime.dispatch(double.envelope(1))
            assert runtime.settings.store_url == sqlite_url
        assert len(threads) == opened
    assert threading.current_thread() not in threads


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        (make_url(STORE), "type URL.*render_as_string"),
        (create_engine("sqlite://"), "type Engine.*engine.url"),
        (async_url, "got an async function"),
        (make_url, "requires arguments"),
        (lambda: async_url(), "got an async function"),
        (lambda: make_url(STORE), "return a string, got a value of type URL"),
    ],
)
async def test_wrong_types_are_rejected_with_advice(value: Any, advice: str) -> None:
    with pytest.raises(aj.InvalidOption, match=advice) as raised:
        await aj.Runtime(store=value).open()
    assert_has_no_secret(raised.value)
    with pytest.raises(aj.InvalidOption, match=advice):
        await aj.Producer(value).open()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("later", "message"),
    [
        (fail, "It raised PermissionError"),
        (None, "to return a string"),
        ("\n", "empty string"),
        (STORE.partition("@")[0], "URL is invalid"),
        (STORE.partition("&")[0], "differs in its options"),
        (STORE.replace("shop", "other"), "differs in its database"),
        (STORE.replace("127.0.0.1:1", "localhost:2"), "differs in its host and port"),
        (f"{STORE}&host=other", "differs in its host"),
        (f"{STORE}&options=-csearch_path%3Dother", "differs in its options"),
        (f"{STORE}&pool_size=5".replace("ann", "bob"), "//bob:.* is unavailable"),
    ],
)
async def test_store_connection_fails_without_showing_the_secret(later: object, message: str) -> None:
    with pytest.raises(aj.StoreUnavailable, match=message) as raised:
        await connect(changing(STORE, later))
    assert not raised.value.may_have_committed
    assert_has_no_secret(raised.value)


@pytest.mark.parametrize(
    ("later", "message"),
    [
        (fail, "It raised PermissionError"),
        ("embedded", "URL is invalid"),
        (BROKER.replace("shop", "other"), "differs in its virtual host"),
        (BROKER.replace(":1/", ":2/"), "differs in its hosts"),
        (BROKER.replace("amqps", "amqp"), "differs in its scheme"),
        (f"{BROKER}?no_verify_ssl=1", "differs in its options"),
    ],
)
async def test_broker_connection_fails_without_showing_the_secret(later: object, message: str) -> None:
    url = parse_broker_url(aj.Runtime(broker=changing(BROKER, later)).settings.broker_url)
    with pytest.raises(aj.errors.BrokerUnavailable, match=message) as raised:
        async with connect_first(url, name="test"):
            pass
    assert_has_no_secret(raised.value)


async def test_hung_function_is_limited_by_the_connect_timeout() -> None:
    release = threading.Event()
    try:
        with pytest.raises(aj.StoreUnavailable, match="did not return within 1 s"):
            await connect(changing(STORE.replace("=100", "=1"), release.wait))
    finally:
        release.set()


@pytest.mark.parametrize("kind", ["store", "broker"])
async def test_application_starts_while_the_function_fails(
    sqlite_url: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._runtime.opening.RECONNECT_SECONDS", 0.01)
    urls = {"store": sqlite_url, "broker": "embedded"}
    url = urls.pop(kind)
    async with aj.Runtime(store=lambda: urls["store"], broker=lambda: urls["broker"]).when_reachable() as runtime:
        assert f"{kind}= function. It raised KeyError" in str(runtime.health)
        urls[kind] = url
        await until(lambda: runtime.is_open)


def test_flask_serves_other_views_while_the_function_fails() -> None:
    app = Flask(__name__)
    app.add_url_rule("/", "index", lambda: "up")
    ActorJobs(aj.Runtime(store=fail), app)
    assert app.test_client().get("/").text == "up"


def test_long_token_is_redacted() -> None:
    assert redact_urls(f"mysql://ann:{SECRET * 200}@db/shop") == "mysql://ann:***@db/shop"


async def test_mysql_password_is_never_sent_unencrypted() -> None:
    greeting = b"\x0a8.0.0\0\1\0\0\0saltsalt\0\xff\xf7\x2d\2\0\x08\0\x15" + bytes(10) + b"saltsaltsalt\0"
    received = asyncio.Future[bytes]()

    async def impersonate_server(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        data = b""
        for sequence, packet in ((0, greeting + b"mysql_native_password\0"), (2, b"\xfemysql_clear_password\0")):
            writer.write(len(packet).to_bytes(3, "little") + bytes([sequence]) + packet)
            data += await reader.read(4096)
        writer.close()
        received.set_result(data)

    async with await asyncio.start_server(impersonate_server, "127.0.0.1") as server:
        url = f"mysql://ann:{SECRET}@127.0.0.1:{server.sockets[0].getsockname()[1]}/shop"
        with pytest.raises(aj.StoreUnavailable, match="cleartext password, which requires TLS"):
            await connect(lambda: url)
        assert SECRET.encode() not in await received
