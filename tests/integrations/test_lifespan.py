"""The order in which an application's lifespan and its embedded worker start and stop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
from fastapi import APIRouter, FastAPI
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._engine.observers import Observers
from actorjobs._runtime.internals import get_session
from actorjobs._store.execution.workers import Workers
from actorjobs.integrations.starlette import lifespan
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.isolation import isolated_jobs
from tests.store.databases import admin_engine
from tests.support.processes import is_alive
from tests.support.waiting import until

database: ContextVar[str] = ContextVar("database", default="missing")

AllowConnections = Callable[[bool], Awaitable[None]]


@aj.job("host:ping")
async def ping() -> str:
    return database.get()


class Host:
    """An application that records when its parts start and stop."""

    ORDER: Final = ["app started", "worker started", "handler: connected", "worker stopped", "app stopping"]

    def __init__(self, make_runtime: MakeRuntime, *jobs: Any, **options: Any) -> None:
        self.events: list[str] = []
        self.handler_started = asyncio.Event()
        self.on_startup: Callable[[], Awaitable[object]] = lambda: asyncio.sleep(0)
        self.on_shutdown = self.on_startup

        @aj.job("host:linger")
        async def linger() -> None:
            worker = get_session(self.runtime).worker
            assert worker is not None
            self.handler_started.set()
            await until(lambda: worker.lease.is_draining)
            self.events.append(f"handler: {database.get()}")

        self.linger = linger
        self.runtime = make_runtime(linger, ping, *jobs, **{"context": self.context, "grace": 600, **options})

    @asynccontextmanager
    async def context(self) -> AsyncGenerator[None]:
        self.events.append("worker started")
        yield
        self.events.append("worker stopped")

    @asynccontextmanager
    async def app_lifespan(self, app: Starlette) -> AsyncGenerator[None]:
        await self.on_startup()
        token = database.set("connected")
        self.events.append("app started")
        yield  # Like most lifespans, this has no `finally`.
        self.events.append("app stopping")
        await self.on_shutdown()
        database.reset(token)

    def serve(self) -> Any:
        return lifespan(self.runtime, self.app_lifespan, embed=True)(Starlette())


@pytest.fixture(autouse=True)
def reconnect_quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._runtime.opening.RECONNECT_SECONDS", 0.01)


@pytest.fixture
async def allow_connections(postgres_server: str, postgres_url: str) -> AsyncGenerator[AllowConnections]:
    """Start an outage of the database, and yield a function that ends or restarts it."""
    admin = admin_engine(postgres_server, isolation_level="AUTOCOMMIT")

    async def allow(is_allowed: bool) -> None:
        async with admin.connect() as connection:
            name = urlsplit(postgres_url).path[1:]
            await connection.exec_driver_sql(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS {is_allowed}')

    await allow(False)
    yield allow
    await allow(True)
    await admin.dispose()


@pytest.mark.slow
async def test_worker_runs_between_startup_and_shutdown_which_can_both_dispatch(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime)
    host.on_startup = host.linger.dispatch
    host.on_shutdown = ping.dispatch
    for _ in range(2):
        host.events.clear()
        host.handler_started.clear()
        async with host.serve():
            await host.handler_started.wait()
        assert host.events == Host.ORDER
        assert not host.runtime.is_open
    async with host.runtime.client():
        assert [run.state for run in await host.runtime.runs.list(job="host:linger")] == ["succeeded"] * 2
        assert (await host.runtime.runs.list(job="host:ping"))[0].state == "queued"


async def test_event_handlers_run_in_place_of_a_lifespan(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime)

    async def start() -> None:
        database.set("connected")
        await host.linger.dispatch()
        host.events.append("app started")

    app = FastAPI(
        lifespan=lifespan(host.runtime, embed=True),
        on_startup=[start, asyncio.Future],  # The future stands for a background task that never finishes.
        on_shutdown=[lambda: host.events.append("app stopping")],
    )
    async with app.router.lifespan_context(app):
        await host.handler_started.wait()
    assert host.events == Host.ORDER


@pytest.mark.parametrize("setup", ["router", "two runtimes"])
async def test_event_handlers_run_once_per_startup(make_runtime: MakeRuntime, setup: str) -> None:
    @asynccontextmanager
    async def open_both(app: FastAPI) -> AsyncGenerator[None]:
        async with lifespan(make_runtime())(app), lifespan(make_runtime())(app):
            yield

    events: list[str] = []
    app = FastAPI(
        lifespan=open_both if setup == "two runtimes" else None,
        on_startup=[lambda: events.append("start")],
        on_shutdown=[lambda: events.append("stop")],
    )
    if setup == "router":
        app.include_router(APIRouter(lifespan=lifespan(make_runtime())))
    for _ in range(2):
        async with app.router.lifespan_context(app):
            pass
    assert events == ["start", "stop"] * 2


async def test_lifespan_replaces_the_event_handlers(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime)
    app = FastAPI(lifespan=lifespan(host.runtime, host.app_lifespan), on_startup=[lambda: host.events.append("event")])
    async with app.router.lifespan_context(app):
        assert host.events == ["app started"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("hook", ["lifespan", "context"])
async def test_startup_code_sees_the_schedules_of_its_release(make_runtime: MakeRuntime, hook: str) -> None:
    async def deploy(cron: str) -> list[str | None]:
        seen: list[str | None] = []

        @asynccontextmanager
        async def start(_app: object = None) -> AsyncGenerator[None]:
            seen.extend(schedule.cron for schedule in await runtime.schedules.list())
            yield

        schedule = aj.Schedule("ping", job=ping, cron=cron)
        runtime = make_runtime(ping, schedules=[schedule], context=start if hook == "context" else None)
        async with runtime if hook == "context" else lifespan(runtime, start, embed=True)(Starlette()):
            return seen

    assert [await deploy(cron) for cron in ("0 0 1 1 *", "0 0 2 1 *")] == [["0 0 1 1 *"], ["0 0 2 1 *"]]


@pytest.mark.slow_variants
@pytest.mark.parametrize("hook", ["client lifespan", "embedded lifespan", "context"])
async def test_observers_finish_before_the_shutdown_code(make_runtime: MakeRuntime, hook: str) -> None:
    events: list[str] = []
    is_stopping = asyncio.Event()

    async def report(observation: aj.types.Observation) -> None:
        if observation.event == "accepted":
            await is_stopping.wait()
            await runtime.runs.get(observation.run_id)
            events.append("reported")

    @asynccontextmanager
    async def resources(_app: object = None) -> AsyncGenerator[None]:
        yield
        events.append("closed")

    async def flush(self: Observers) -> None:
        is_stopping.set()
        await close(self)

    close = Observers.close
    runtime = make_runtime(ping, observers=[report], context=resources if hook == "context" else None)
    serve = lifespan(runtime, resources, embed=hook == "embedded lifespan")
    with patch.object(Observers, "close", flush):
        async with runtime if hook == "context" else serve(Starlette()):
            await ping.dispatch()
    assert events == ["reported", "closed"]


async def test_shutdown_code_sees_a_healthy_client(make_runtime: MakeRuntime) -> None:
    async def check_runtime() -> None:
        assert (host.runtime.health, host.runtime.statistics()) == ({}, {})

    host = Host(make_runtime)
    host.on_shutdown = check_runtime
    async with host.serve():
        assert host.runtime.statistics()


@pytest.mark.slow
async def test_child_processes_exit_before_the_shutdown_code(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime, isolated_jobs.pid, context=None)

    async def check_child() -> None:
        assert not is_alive(pid)

    host.on_shutdown = check_child
    async with host.serve():
        pid = await (await isolated_jobs.pid.dispatch()).result(timeout=60)


async def test_failed_startup_starts_no_worker(make_runtime: MakeRuntime) -> None:
    async def fail() -> None:
        raise ConnectionError

    host = Host(make_runtime)
    host.on_startup = fail
    with pytest.raises(ConnectionError):
        await host.serve().__aenter__()
    assert (host.events, host.runtime.is_open) == ([], False)


@asynccontextmanager
async def fails_to_enter() -> AsyncGenerator[None]:
    raise ConnectionError
    yield  # type: ignore[unreachable]


@asynccontextmanager
async def fails_to_exit() -> AsyncGenerator[None]:
    yield
    raise ConnectionError


async def test_worker_that_fails_to_start_fails_the_startup(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime, context=fails_to_enter)
    with pytest.raises(ConnectionError):
        await host.serve().__aenter__()
    assert not host.runtime.is_open


async def test_worker_that_fails_to_stop_does_not_skip_the_shutdown_code(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime, context=fails_to_exit)
    with pytest.raises(ConnectionError):
        async with host.serve():
            pass
    assert (host.events, host.runtime.is_open) == (["app started", "app stopping"], False)


@pytest.mark.slow
async def test_outage_that_begins_during_startup_delays_the_worker(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(self: Workers) -> None:
        raise aj.StoreUnavailable("The database is restarting.")

    host = Host(make_runtime)
    host.on_startup = host.linger.dispatch
    monkeypatch.setattr(Workers, "save_scripts", fail)
    async with host.serve():
        assert "restarting" in host.runtime.health["store"]
        monkeypatch.undo()
        await host.handler_started.wait()
    assert host.events == Host.ORDER


@pytest.mark.parametrize("outage_ends", ["during startup", "after startup"])
async def test_worker_waits_for_both_the_store_and_the_startup(
    make_runtime: MakeRuntime, postgres_url: str, allow_connections: AllowConnections, outage_ends: str
) -> None:
    host = Host(make_runtime, store=postgres_url)

    async def end_outage() -> None:
        with pytest.raises(aj.StoreUnavailable):
            await ping.dispatch()
        await allow_connections(True)
        await until(lambda: host.runtime.is_open)
        await host.linger.dispatch()

    if outage_ends == "during startup":
        host.on_startup = end_outage
    host.on_shutdown = ping.dispatch
    async with host.serve():
        if outage_ends == "after startup":
            await end_outage()
        await host.handler_started.wait()
    assert host.events == Host.ORDER


async def test_app_stops_during_an_outage(
    make_runtime: MakeRuntime, postgres_url: str, allow_connections: AllowConnections
) -> None:
    async def dispatch() -> None:
        with pytest.raises(aj.StoreUnavailable):
            await ping.dispatch()

    host = Host(make_runtime, store=postgres_url)
    host.on_shutdown = dispatch
    async with host.serve():
        pass
    assert host.events == ["app started", "app stopping"]
    with pytest.raises(aj.errors.NoRuntime):
        await ping.dispatch()


async def test_app_stops_while_a_delayed_worker_is_starting(
    make_runtime: MakeRuntime, postgres_url: str, allow_connections: AllowConnections
) -> None:
    @asynccontextmanager
    async def hang() -> AsyncGenerator[None]:
        host.events.append("worker starting")
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        await ping.dispatch()
        host.events.append("worker canceled")
        yield

    host = Host(make_runtime, store=postgres_url, context=hang)
    host.on_shutdown = ping.dispatch
    async with host.serve():
        await allow_connections(True)
        await until(lambda: "worker starting" in host.events)
    assert host.events == ["app started", "worker starting", "worker canceled", "app stopping"]


async def test_delayed_worker_that_fails_to_start_closes_the_runtime(
    make_runtime: MakeRuntime, postgres_url: str, allow_connections: AllowConnections, caplog: pytest.LogCaptureFixture
) -> None:
    host = Host(make_runtime, store=postgres_url, context=fails_to_enter)
    async with host.serve():
        await allow_connections(True)
        await until(lambda: "Failed to open the runtime. Restart the application." in caplog.text)
        assert not host.runtime.is_open


async def test_harness_keeps_its_own_worker(make_runtime: MakeRuntime, sqlite_url: str) -> None:
    host = Host(make_runtime)
    async with JobHarness(host.runtime, store=sqlite_url) as harness:
        worker = get_session(host.runtime).worker
        async with host.serve():
            assert get_session(host.runtime).worker is worker
        handle = await ping.dispatch()
        await harness.drain()
        assert (await handle.run()).state == "succeeded"


async def test_producer_is_rejected_before_the_startup_code(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime)
    with pytest.raises(aj.errors.StoreRequired, match="An embedded worker"):
        await lifespan(aj.Producer("amqp://localhost/"), host.app_lifespan, embed=True)(Starlette()).__aenter__()
    assert not host.events
