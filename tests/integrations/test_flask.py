"""The Flask extension, in the test client and under Gunicorn."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from flask import Flask, abort, current_app, g, request
from sqlalchemy import NullPool, create_engine

import actorjobs as aj
from actorjobs._jobs.dispatch.routing import dispatching_everywhere_through
from actorjobs.integrations.flask import ActorJobs
from actorjobs.testing import InlineDispatcher, RecordingDispatcher
from tests.integrations.flask_factory import jobs, wsgi
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

TRACE_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
MakeApp = Callable[[str], Flask]


@aj.job("flask:mail")
def mail() -> None: ...


@pytest.fixture
def make_app() -> Iterator[MakeApp]:
    extensions: list[ActorJobs] = []

    def make(store: str) -> Flask:
        app = Flask(__name__)
        extensions.append(ActorJobs(aj.Runtime(store=store, jobs=[mail]), app, tenant=lambda _: g.tenant))

        @app.before_request
        def authenticate() -> None:
            g.tenant = request.headers.get("X-Tenant")

        @app.post("/")
        def sign_up() -> str:
            return abort(409) if request.args else mail.dispatch_sync().id

        return app

    yield make
    for extension in extensions:
        extension.close()


def list_runs(app: Flask) -> list[aj.types.Run]:
    runtime: aj.Runtime = app.extensions["actorjobs"].runtime
    with app.app_context():
        return list(runtime.run_sync(runtime.runs.list))


def test_views_dispatch_with_the_tenant_and_trace(make_app: MakeApp, sqlite_url: str) -> None:
    app = make_app(sqlite_url)
    client = app.test_client()
    first = client.post("/", headers={"X-Tenant": "acme", "Traceparent": f"00-{TRACE_ID}-00f067aa0ba902b7-01"}).text
    assert client.post("/?fail=1", headers={"X-Tenant": "acme"}).status_code == 409
    assert aj.current_tenant() is None
    second = client.post("/").text
    assert client.post("/", headers={"X-Tenant": "x" * 129}).status_code == 400
    runs = {run.id: (run.tenant, TRACE_ID in str(run.traceparent)) for run in list_runs(app)}
    assert runs == {first: ("acme", True), second: (None, False)}


def test_concurrent_first_requests_share_one_client(make_app: MakeApp, sqlite_url: str) -> None:
    app = make_app(sqlite_url)
    with ThreadPoolExecutor(8) as threads:
        assert set(threads.map(lambda _: app.test_client().post("/").status_code, range(8))) == {200}
    assert len(list_runs(app)) == 8


def test_each_application_uses_its_own_runtime(make_app: MakeApp, sqlite_url: str, runs_url: str) -> None:
    apps = [make_app(sqlite_url), make_app(runs_url)]
    ids = [[app.test_client().post("/").text] for app in apps]
    assert [[run.id for run in list_runs(app)] for app in apps] == ids


@pytest.mark.slow
def test_first_request_can_write_to_a_new_sqlite_file_before_it_dispatches(make_app: MakeApp, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    app = make_app(url)

    @app.post("/orders")
    def order() -> str:
        with create_engine(url, poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql("CREATE TABLE orders (number integer)")
            connection.exec_driver_sql("INSERT INTO orders VALUES (1)")
            return mail.options(tx=connection).dispatch_sync().id

    assert [app.test_client().post("/orders").text] == [run.id for run in list_runs(app)]


@pytest.mark.slow
def test_failure_to_open_is_retried(make_app: MakeApp, tmp_path: Path) -> None:
    client = make_app(f"sqlite:///{tmp_path}/later/runs.db").test_client()
    assert client.post("/").status_code == 500
    (tmp_path / "later").mkdir()
    assert client.post("/").status_code == 200


def test_testing_dispatcher_keeps_the_store_closed(make_app: MakeApp, tmp_path: Path) -> None:
    recorder = RecordingDispatcher()
    with dispatching_everywhere_through(recorder):
        make_app(f"sqlite:///{tmp_path}/runs.db").test_client().post("/")
    assert len(recorder.dispatches) == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
@pytest.mark.parametrize("worker", ["gthread", "gevent"])
async def test_preload_on_sqlite(sqlite_url: str, worker: str) -> None:
    await check_gunicorn(sqlite_url, worker)


@pytest.mark.long
@pytest.mark.parametrize("worker", ["gthread", "gevent"])
async def test_fork_after_a_dispatch_on_postgres(postgres_url: str, worker: str) -> None:
    await check_gunicorn(postgres_url.replace("127.0.0.1", "localhost"), worker, DISPATCH_AT_IMPORT="1")


async def check_gunicorn(url: str, worker: str, **variables: str) -> None:
    """Check that preloaded workers dispatch with each request's tenant, and exit cleanly."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gunicorn", "--preload", "-w2", "--threads=4", "-k", worker, "--timeout=0"),
            *("-b", f"fd://{listener.fileno()}", "tests.integrations.flask_app:app"),
            cwd=ROOT,
            env=os.environ | {"STORE_URL": url} | variables,
            pass_fds=[listener.fileno()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        base_url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    try:
        async with httpx.AsyncClient(base_url=base_url, timeout=TIMEOUT_SECONDS, trust_env=False) as client:
            responses = await asyncio.gather(*(client.post(f"/{order}?tenant=t{order}") for order in range(20)))
    finally:
        server.terminate()
        output = (await server.communicate())[0].decode()

    assert {response.status_code for response in responses} == {200}, output
    assert "Traceback" not in output, output
    assert "SIGKILL" not in output, output
    async with aj.Runtime(store=url).client() as runtime:
        for order, response in enumerate(responses):
            run = await runtime.runs.get(response.text)
            assert (run.payload, run.tenant) == ({"order": order}, f"t{order}")


def use_context() -> str:
    assert "thread" not in g
    g.thread = threading.get_ident()
    return current_app.name


in_thread = aj.job("flask:in_thread", retry=aj.Retry(1))(use_context)


@aj.job("flask:on_loop", retry=aj.Retry(1))
async def on_loop() -> str:
    return use_context()


@aj.job("flask:in_step", retry=aj.Retry(1))
async def in_step(ctx: aj.DurableContext) -> str:
    use_context()
    return await ctx.step("name", use_context)


@pytest.mark.slow
async def test_each_handler_has_a_context_that_is_torn_down_in_its_thread(sqlite_url: str) -> None:
    handlers = [in_thread, on_loop, in_step]
    runtime = aj.Runtime(store=sqlite_url, jobs=handlers)
    app = Flask("shop")
    teardowns: list[bool] = []
    app.teardown_appcontext(lambda _: teardowns.append(g.get("thread") == threading.get_ident()))
    ActorJobs(runtime, app)
    other = ActorJobs(aj.Runtime(jobs=handlers), Flask("other"))
    async with runtime:
        assert [await (await job.dispatch()).result() for job in handlers * 2] == ["shop"] * 6
    assert teardowns == [True] * 8
    assert not other.runtime.is_open


def test_inline_handler_keeps_the_context_of_its_caller() -> None:
    app = Flask("shop")
    ActorJobs(aj.Runtime(jobs=[in_thread]), app)
    with InlineDispatcher(jobs=[in_thread]):
        in_thread.dispatch_sync()
        with app.app_context():
            in_thread.dispatch_sync()
            assert "thread" in g


@pytest.mark.slow
async def test_worker_warns_if_the_factory_was_not_called(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    extension = ActorJobs(aj.Runtime(store=sqlite_url, jobs=[mail]))
    async with extension.runtime:
        for _ in range(2):
            await (await mail.dispatch()).result()
    assert caplog.text.count("init_app() was not called") == 1


@pytest.mark.slow
async def test_child_process_calls_the_factory(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_STORE_URL", sqlite_url)
    async with jobs.runtime:
        assert [await (await job.dispatch()).result() for job in (jobs.forked, jobs.spawned)] == [wsgi.app.name] * 2


def test_in_memory_store_points_to_the_test_helpers(make_app: MakeApp) -> None:
    with make_app("sqlite://").app_context(), pytest.raises(aj.InvalidOption, match="RecordingDispatcher"):
        mail.dispatch_sync()


@aj.job("flask:sync_steps", retry=aj.Retry(1))
def sync_steps(ctx: aj.DurableContext) -> list[str]:
    return [use_context(), ctx.step_sync("first", use_context), ctx.step_sync("second", use_context)]


@aj.job("flask:async_steps", retry=aj.Retry(1))
async def async_steps(ctx: aj.DurableContext) -> list[str]:
    async def work() -> str:
        return use_context()

    return [use_context(), await ctx.step("first", work), await ctx.step("second", work)]


@pytest.mark.slow
async def test_steps_do_not_share_a_context(sqlite_url: str) -> None:
    extension = ActorJobs(aj.Runtime(store=sqlite_url, jobs=[sync_steps, async_steps]), Flask("shop"))
    async with extension.runtime:
        for job in (sync_steps, async_steps):
            assert await (await job.dispatch()).result() == ["shop"] * 3
