"""A `Producer` dispatches jobs without a database."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from aio_pika.abc import AbstractChannel
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from fastapi import Depends, FastAPI
from pydantic import BaseModel
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse
from starlette.routing import Route

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology
from actorjobs._brokers.rabbitmq.connection import Connection
from actorjobs.integrations.aiohttp import cleanup_ctx, tenant_middleware, trace_middleware
from actorjobs.integrations.fastapi import within_tenant
from actorjobs.integrations.starlette import TenantMiddleware, TraceMiddleware, lifespan
from tests.brokers.rabbitmq.test_session import with_password
from tests.integrations.test_asgi import TRACE, TRACEPARENT, make_client
from tests.runtime.external.support import (
    SECRET,
    Broker,
    Login,
    echo,
    login,
    wait_until_finished,
    wait_until_recorded,
)
from tests.support.imports import find_imports
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import until
from tests.telemetry.support.measured import Measured


class Name(BaseModel):
    name: str


class Greet(aj.Job[Name, str]):
    name = "external:greet"
    queue = "work"
    greeting: str = "Hello"

    async def perform(self, payload: Name, ctx: aj.JobContext) -> str:
        return f"{self.greeting}, {payload.name}"


@pytest.fixture
async def producer(broker: Broker) -> AsyncGenerator[aj.Producer]:
    async with broker.producer() as producer:
        yield producer


async def perform(broker: Broker, messages: int) -> dict[str, aj.types.Run]:
    """Run a worker until it has finished this many job messages, and return the runs by ID."""
    async with broker.runtime(Greet) as worker:
        return {run.id: run for run in await wait_until_finished(worker, messages)}


async def test_every_kind_of_job_is_dispatched(broker: Broker, producer: aj.Producer) -> None:
    credentials = Login.model_validate({"userName": "ada", "password": SECRET})
    reference = aj.JobRef("external:greet", Name, str, queue="work")
    expected = {
        (await echo.dispatch("function")).id: "function",
        (await asyncio.to_thread(echo.dispatch_sync, "thread")).id: "thread",
        (await producer.dispatch(echo, "explicit")).id: "explicit",
        (await login.dispatch(credentials)).id: ["ada", True],
        (await Greet.build(greeting="Hei").dispatch(Name(name="class"))).id: "Hei, class",
        (await reference.dispatch(Name(name="reference"))).id: "Hello, reference",
    }
    assert await broker.depth(broker.work) == len(expected)
    assert {run.id: run.result for run in (await perform(broker, len(expected))).values()} == expected


async def test_no_database_is_touched(broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("ACTORJOBS_STORE_URL", raising=False)
    monkeypatch.setenv("ACTORJOBS_BROKER_URL", broker.url)
    monkeypatch.setenv("ACTORJOBS_NAMESPACE", broker.namespace)
    async with aj.Producer():
        await echo.dispatch("a")
    assert await broker.depth(broker.work) == 1
    assert not await asyncio.to_thread(lambda: list(tmp_path.iterdir()))


async def test_message_is_persistent_and_names_its_run(broker: Broker, producer: aj.Producer) -> None:
    handle = await echo.dispatch("a")
    properties = (await broker.take(broker.work)).header.properties
    assert (properties.message_type, properties.message_id) == ("external:echo", handle.id)
    assert (properties.delivery_mode, properties.content_type) == (2, "application/json")
    assert f"//{properties.user_id}:" in broker.url


async def test_invalid_payload_is_not_published(broker: Broker, producer: aj.Producer) -> None:
    invalid: Any = ["not text"]
    for payload in (invalid, "x" * 300_000):
        with pytest.raises(aj.PayloadInvalid):
            await echo.dispatch(payload)
    assert await broker.depth(broker.work) == 0


async def test_options_match_those_of_a_direct_dispatch(broker: Broker, producer: aj.Producer) -> None:
    job = echo.options(
        priority=0,
        retry=aj.Retry(7, aj.Fixed(3), max_elapsed=90),
        timeout=12.345678901,
        retention=600,
        tags=["a", "b"],
        meta={"source": ["é", 1]},
        unique=aj.Unique(["text"]),
        trace="link",
        run_at=datetime(2100, 1, 1, microsecond=5, tzinfo=UTC),
        idempotency_key="key",
        on_failed_key="return",
    )
    with aj.tenant("acme"):
        published = await job.dispatch("a")
    await producer.close()
    async with broker.runtime() as worker:
        [run] = await wait_until_recorded(worker, 1)
        with aj.tenant("other"):
            direct = await job.dispatch("a")
        actual = await worker.store.runs.envelope(published.id)
        expected = await worker.store.runs.envelope(direct.id)
    differing = {"id", "replay_of", "tenant", "work_key", "traceparent"}
    assert actual.model_dump(exclude=differing) == expected.model_dump(exclude=differing)
    assert (run.tenant, run.priority, run.max_attempts, run.idempotency_key) == ("acme", 0, 7, "key")
    assert run.available_at == datetime(2100, 1, 1, microsecond=5, tzinfo=UTC)


async def test_delay_counts_from_the_dispatch_and_expiry_from_its_end(broker: Broker, producer: aj.Producer) -> None:
    await echo.options(delay=3600, expires_in=7200).dispatch("a")
    dispatched_by = datetime.now(UTC)
    await asyncio.sleep(0.1)
    started_at = datetime.now(UTC)
    async with broker.runtime() as worker:
        [run] = await wait_until_recorded(worker, 1)
    assert run.expires_at is not None
    deducted = timedelta(hours=1) - (run.available_at - run.inserted_at)
    assert started_at - dispatched_by <= deducted < timedelta(hours=1)
    assert (run.expires_at - run.available_at).total_seconds() == pytest.approx(7200, abs=0.01)


async def test_middleware_changes_or_rejects_a_dispatch(broker: Broker) -> None:
    async def tag(envelope: aj.Envelope, call_next: aj.types.DispatchNext) -> aj.types.Accepted:
        if envelope.tenant is None:
            raise LookupError
        return await call_next(envelope.model_copy(update={"tags": ("seen",)}))

    async with broker.producer(dispatch_middleware=[tag]):
        with pytest.raises(LookupError):
            await echo.dispatch("a")
        handle = await echo.options(tenant="acme").dispatch("a")
    assert await broker.depth(broker.work) == 1
    assert list((await perform(broker, 1))[handle.id].tags) == ["seen"]


async def test_duplicates_become_one_run(broker: Broker, producer: aj.Producer) -> None:
    failing = [echo.envelope("fail"), echo.options(idempotency_key="failing").envelope("fail")]
    await asyncio.gather(*map(producer.dispatch, failing * 2))
    first = await echo.options(idempotency_key="key").dispatch("a")
    await echo.options(idempotency_key="key").dispatch("a")
    runs = await perform(broker, 6)
    assert runs.keys() == {failing[0].id, failing[1].id, first.id}
    for envelope in failing:
        await producer.dispatch(envelope)
    assert await perform(broker, 2) == runs


async def test_unknown_queue_is_an_error_for_every_concurrent_dispatch(broker: Broker, producer: aj.Producer) -> None:
    envelope = echo.options(queue="misspelled").envelope("a")
    results = await asyncio.gather(*(producer.dispatch(envelope) for _ in range(5)), return_exceptions=True)
    for result in results:
        assert isinstance(result, aj.errors.UnknownQueue)
        assert "q.misspelled does not exist" in str(result)
    await echo.dispatch("a")
    assert await broker.depth(broker.work) == 1


async def test_dispatches_are_measured(broker: Broker) -> None:
    measured = Measured()
    async with broker.producer(meter_provider=measured.provider):
        await echo.dispatch("a")
        with pytest.raises(aj.errors.UnknownQueue):
            await echo.options(queue="misspelled").dispatch("a")
    assert measured.values("messaging.client.sent.messages", "error.type") == {None: 1, "QueueNotDeclared": 1}


async def test_nack_replaces_the_channel_without_failing_other_dispatches(
    broker: Broker, producer: aj.Producer, monkeypatch: pytest.MonkeyPatch
) -> None:
    channels: list[AbstractChannel] = []
    open_channel = Connection.aio_pika_channel

    async def record_channel(connection: Connection) -> AbstractChannel:
        channels.append(await open_channel(connection))
        return channels[-1]

    monkeypatch.setattr(Connection, "aio_pika_channel", record_channel)
    full = Topology(broker.namespace).work_queue("full")
    await broker.channel.queue_declare(
        full, exclusive=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"}
    )
    refused, *accepted = await asyncio.gather(
        echo.options(queue="full").dispatch("a"), *(echo.dispatch("b") for _ in range(20)), return_exceptions=True
    )
    assert isinstance(refused, aj.errors.BrokerUnavailable)
    assert "is full" in str(refused)
    assert not any(isinstance(result, BaseException) for result in accepted)
    await echo.dispatch("c")
    assert await broker.depth(broker.work) == 21
    *nacked, current = channels
    assert nacked
    assert all(channel.is_closed for channel in nacked)
    assert not current.is_closed


async def test_operations_that_need_the_database_say_so(broker: Broker, producer: aj.Producer) -> None:
    handle = await echo.dispatch("a")
    async with broker.runtime().client() as client, client.store.engine.begin() as connection:
        with producer.override(), pytest.raises(aj.errors.StoreRequired, match="tx= needs the database"):
            await echo.options(tx=connection).dispatch("a")
    for operation in (
        lambda: echo.options(after=handle).dispatch("a"),
        lambda: echo.options(unique=aj.Unique(on_conflict="raise")).dispatch("a"),
        aj.chain(echo.step("a"), echo.step("b")).dispatch,
        handle.result,
        handle.run,
        handle.cancel,
        handle.replay,
        lambda: producer.when_reachable(embed=True).__aenter__(),
    ):
        with pytest.raises(aj.errors.StoreRequired, match=r"needs the database.*Use a Runtime.*client\(\)"):
            await operation()
    assert await broker.depth(broker.work) == 1


async def test_producer_must_be_open_exactly_once(broker: Broker) -> None:
    producer = broker.producer()
    for _ in range(2):
        with pytest.raises(aj.errors.NoRuntime):
            await producer.dispatch(echo, "a")
        async with producer:
            with pytest.raises(aj.InvalidOption, match="already open"):
                await producer.open()
            await echo.dispatch("a")
    assert await broker.depth(broker.work) == 2


async def test_missing_broker_url_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ACTORJOBS_BROKER_URL", raising=False)
    with pytest.raises(aj.InvalidOption, match="requires RabbitMQ"):
        await aj.Producer().open()


async def test_wrong_password_fails_to_open(rabbitmq_server: str) -> None:
    tasks = asyncio.all_tasks()
    with pytest.raises(aj.errors.BrokerUnavailable, match="Authentication failed") as caught:
        await aj.Producer(with_password(rabbitmq_server, SECRET)).open()
    assert SECRET not in str(caught.value)
    await until(lambda: asyncio.all_tasks() <= tasks)
    with pytest.raises(aj.errors.NoRuntime):
        await echo.dispatch("a")


async def test_dispatch_fails_while_the_broker_is_down(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Proxy(broker.url) as proxy:
        proxy.refuse()
        async with aj.Producer(proxy.url, namespace=broker.namespace) as producer:
            assert "broker publish" in producer.health
            with monkeypatch.context() as patch:
                patch.setattr("actorjobs._brokers.rabbitmq.confirms.RECONNECT_TIMEOUT", 0.1)
                with pytest.raises(aj.errors.BrokerUnavailable, match=r"Cannot connect.*Nothing was dispatched"):
                    await echo.dispatch("lost")
            proxy.heal()
            await until(lambda: not producer.health)
            await echo.dispatch("a")
    assert await broker.depth(broker.work) == 1


async def test_lost_confirmation_is_retried_without_a_second_run(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.confirms.RECONNECT_TIMEOUT", 100.0)
    async with Proxy(broker.url) as proxy, aj.Producer(proxy.url, namespace=broker.namespace):
        first = await echo.dispatch("opens the channel")
        proxy.black_hole(to_server=False)
        dispatch = asyncio.create_task(echo.dispatch("a"))
        await broker.wait_for_depth(broker.work, 2)
        assert not dispatch.done()
        proxy.reset()
        proxy.heal()
        second = await dispatch
    assert (await perform(broker, 3)).keys() == {first.id, second.id}


async def assert_request_was_performed(broker: Broker, run_id: str) -> None:
    with pytest.raises(aj.errors.NoRuntime):  # The application has closed the producer.
        await echo.dispatch("a")
    run = (await perform(broker, 1))[run_id]
    assert (run.result, run.tenant, run.trace_id) == ("a", "acme", TRACE)


def resolve_tenant(request: HTTPConnection) -> str:
    return request.query_params["tenant"]


async def test_starlette_application(broker: Broker) -> None:
    def endpoint(request: Request) -> JSONResponse:
        return JSONResponse(echo.dispatch_sync("a").id)

    middleware = [Middleware(TraceMiddleware), Middleware(TenantMiddleware, resolve=resolve_tenant)]
    app = Starlette(routes=[Route("/", endpoint)], middleware=middleware, lifespan=lifespan(broker.producer()))
    async with make_client(app) as http:
        response = await http.get("/?tenant=acme", headers={"traceparent": TRACEPARENT})
    await assert_request_was_performed(broker, response.json())


async def test_fastapi_application(broker: Broker) -> None:
    async def endpoint() -> str:
        return (await echo.dispatch("a")).id

    app = FastAPI(lifespan=lifespan(broker.producer()), dependencies=[Depends(within_tenant(resolve_tenant))])
    app.add_middleware(TraceMiddleware)
    app.add_api_route("/", endpoint)
    async with make_client(app) as http:
        response = await http.get("/?tenant=acme", headers={"traceparent": TRACEPARENT})
    await assert_request_was_performed(broker, response.json())


async def test_aiohttp_application(broker: Broker) -> None:
    async def endpoint(request: web.Request) -> web.Response:
        return web.json_response((await echo.dispatch("a")).id)

    app = web.Application(middlewares=[trace_middleware, tenant_middleware(lambda request: request.query["tenant"])])
    app.router.add_get("/", endpoint)
    app.cleanup_ctx.append(cleanup_ctx(broker.producer()))
    async with TestClient(TestServer(app)) as http:
        run_id = await (await http.get("/?tenant=acme", headers={"traceparent": TRACEPARENT})).json()
    await assert_request_was_performed(broker, run_id)


async def test_published_payload_is_limited_by_its_job(broker: Broker, producer: aj.Producer) -> None:
    @aj.job("external:large", queue="work", max_size=4 * 1024 * 1024)
    async def large(text: str) -> int:
        return len(text)

    await large.dispatch("x" * 4_000_000)
    await broker.publish("external:large", {"text": "x" * 400_000})
    async with broker.runtime(large) as worker:
        assert {run.result for run in await wait_until_finished(worker, 2)} == {4_000_000, 400_000}
        await broker.publish("external:echo", {"text": "x" * 400_000})
        assert "max_size=" in await broker.take_reason()


PUBLISH = """
import asyncio
import actorjobs as aj

@aj.job("external:ping", queue="work")
def ping() -> None: ...

async def publish():
    async with aj.Producer(sys.argv[1], namespace=sys.argv[2]):
        await ping.dispatch()

asyncio.run(publish())
"""


@pytest.mark.usefixtures("broker")
async def test_producer_does_not_import_sqlalchemy(rabbitmq_server: str, shared_namespace: str) -> None:
    assert "sqlalchemy" not in await asyncio.to_thread(find_imports, PUBLISH, rabbitmq_server, shared_namespace)
