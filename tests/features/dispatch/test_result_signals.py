"""On PostgreSQL, a worker signals the end of a run that another process is waiting for."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import uuid4

import asyncpg
import pytest
from sqlalchemy.engine import make_url
from sqlalchemy.util import await_only

import actorjobs as aj
from actorjobs._engine import results
from actorjobs._runtime.internals import get_store
from actorjobs._store import result_signals
from actorjobs._store.backends.postgres.result_channel import RESULT_CHANNEL
from actorjobs._store.result_signals import ResultSignals
from tests.brokers.topologies import forget
from tests.store.backends.postgres.test_pgbouncer import pgbouncer, render_url
from tests.support.waiting import TIMEOUT_SECONDS, until

CLIENT_SESSIONS = "FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'waiting'"


class Gate:
    """The state that the handlers share with the test."""

    opened: asyncio.Event
    worker: aj.Runtime


@aj.job("signals:work")
async def work(ctx: aj.JobContext, ending: str = "return") -> str:
    await Gate.opened.wait()
    if ending == "fail":
        raise aj.Fail("The order is invalid.")
    if ending == "complete_in":
        async with Gate.worker.store.engine.begin() as tx:
            await ctx.complete_in(tx, "done")
    return "done"


@aj.job("signals:latest", unique=aj.Unique(while_="queued", on_conflict="replace"))
async def latest() -> str:
    await Gate.opened.wait()
    return "done"


@dataclass
class Processes:
    """A worker and a client, with the runs whose requests have reached the worker."""

    worker: aj.Runtime
    client: aj.Runtime
    requested: list[str]

    async def wait_for(self, run: aj.RunHandle[str]) -> asyncio.Task[str]:
        """Start waiting for a result, and return once the worker knows of the wait."""
        self.requested.clear()
        result = asyncio.create_task(run.result(timeout=TIMEOUT_SECONDS))
        await until(lambda: set(self.requested) - {"probe"})  # Some probes may still be on their way.
        return result


@asynccontextmanager
async def open_processes(url: str, monkeypatch: pytest.MonkeyPatch, **options: Any) -> AsyncGenerator[Processes]:
    requested: list[str] = []
    record_request = ResultSignals.record_request

    def record(self: ResultSignals, run_ids: list[str]) -> None:
        record_request(self, run_ids)
        requested.extend(run_ids)

    monkeypatch.setattr(ResultSignals, "record_request", record)
    options["jobs"] = [work, latest]
    client_url = render_url(make_url(url), application_name="waiting")
    async with (
        aj.Runtime(store=url, grace=0, **options) as worker,
        aj.Runtime(store=client_url, **options).client() as client,
    ):
        Gate.worker = worker
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while not requested:  # The worker's listener connects in the background.
                get_store(worker).notify("* probe")
                await asyncio.sleep(0.01)
        yield Processes(worker, client, requested)


@pytest.fixture(autouse=True)
def _close_gate() -> None:
    Gate.opened = asyncio.Event()


@pytest.fixture
async def processes(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    async with open_processes(postgres_url, monkeypatch) as processes:
        yield processes


@pytest.fixture
def _poll_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let only a signal end a wait, after its first poll."""
    monkeypatch.setattr(results, "SIGNAL_AFTER_SECONDS", 0)
    monkeypatch.setattr(
        results, "next_poll_time", lambda since, now: time.monotonic() + (0 if since == now else 10 * TIMEOUT_SECONDS)
    )
    # A wait reads the run again when it times out, which would hide a missing signal.
    wait_until_finished = results.Results.wait_until_finished

    async def wait(self: results.Results, run_id: str, timeout: float) -> bool:
        assert await wait_until_finished(self, run_id, timeout / 2)
        return True

    monkeypatch.setattr(results.Results, "wait_until_finished", wait)


@pytest.mark.usefixtures("_poll_once")
class TestWithoutPolling:
    @pytest.mark.parametrize("ending", ["return", "complete_in"])
    async def test_result_arrives(self, processes: Processes, ending: str) -> None:
        result = await processes.wait_for(await processes.client.dispatch(work.envelope(ending)))
        Gate.opened.set()
        assert await result == "done"

    async def test_failures_of_a_run_and_its_replay_arrive(self, processes: Processes) -> None:
        run = await processes.client.dispatch(work.envelope("fail"))
        for _ in range(2):
            result = await processes.wait_for(run)
            Gate.opened.set()
            with pytest.raises(aj.RunFailed, match="The order is invalid"):
                await result
            Gate.opened.clear()
            run = await processes.client.runs.replay(run.id)

    @pytest.mark.parametrize("delay", [None, 3600])
    async def test_cancellation_arrives(self, processes: Processes, delay: float | None) -> None:
        run = await processes.client.dispatch(work.options(delay=delay).envelope())
        result = await processes.wait_for(run)
        await processes.worker.runs.cancel(run.id, force=True)
        with pytest.raises(aj.RunFailed, match="canceled"):
            await result

    @pytest.mark.slow
    async def test_expiry_arrives(self, processes: Processes, postgres_url: str) -> None:
        await processes.worker.queues.pause("default")
        run = await processes.client.dispatch(work.options(expires_in=3600).envelope())
        result = await processes.wait_for(run)
        async with connect(postgres_url) as admin:
            await admin.execute("UPDATE actorjobs_runs SET expires_at = now()")
        with pytest.raises(aj.RunFailed, match="expired"):
            await result

    async def test_result_arrives_with_rabbitmq(
        self, postgres_url: str, rabbitmq_server: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        namespace = f"signals-{uuid4().hex[:12]}"
        try:
            async with open_processes(postgres_url, monkeypatch, broker=rabbitmq_server, namespace=namespace) as both:
                result = await both.wait_for(await both.client.dispatch(work.envelope()))
                Gate.opened.set()
                assert await result == "done"
        finally:
            await forget(rabbitmq_server, namespace, ["default"])


@asynccontextmanager
async def connect(url: str) -> AsyncGenerator[Any]:
    connection = await asyncpg.connect(url)
    try:
        yield connection
    finally:
        await connection.close()


async def test_only_awaited_runs_are_signaled_and_the_client_hears_nothing_else(
    processes: Processes, postgres_url: str
) -> None:
    signals: list[str] = []
    async with connect(postgres_url) as admin:
        await admin.add_listener("actorjobs_results", lambda *notification: signals.append(notification[-1]))
        unawaited = await processes.client.dispatch(work.options(delay=3600).envelope())
        awaited = await processes.client.dispatch(work.envelope())
        result = await processes.wait_for(awaited)
        await processes.worker.runs.cancel(unawaited.id)
        Gate.opened.set()
        await result
        await until(lambda: signals)
    assert signals == [awaited.id]

    def list_channels(connection: Any) -> list[str]:
        return list(connection.exec_driver_sql("SELECT pg_listening_channels()").scalars())

    assert "actorjobs" not in await get_store(processes.client)._database.read(list_channels)


def read_session(connection: Any) -> tuple[int, list[str]]:
    """Return a connection's process ID and channels."""
    return tuple(connection.exec_driver_sql("SELECT pg_backend_pid(), ARRAY(SELECT pg_listening_channels())").one())


@pytest.mark.usefixtures("_poll_once")
async def test_client_listens_only_while_it_waits(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stopped: list[bool] = []
    stop_listening = ResultSignals.stop_listening

    async def record(self: ResultSignals) -> bool:
        has_stopped = await stop_listening(self)
        if has_stopped and self is store.result_signals:
            stopped.append(True)
        return has_stopped

    async with open_processes(postgres_url, monkeypatch) as processes:
        store = get_store(processes.client)
        monkeypatch.setattr(ResultSignals, "stop_listening", record)
        monkeypatch.setattr(results, "LISTEN_SECONDS", 0.01)
        for _ in range(2):
            Gate.opened.clear()
            result = await processes.wait_for(await processes.client.dispatch(work.envelope()))
            stopped.clear()
            Gate.opened.set()
            assert await result == "done"
            waiter = processes.client._session._results
            waiter._polls.clear()  # `_poll_once` has postponed the poll that finds no wait.
            waiter._has_new_poll.set()
            await until(lambda: stopped)
            sessions = await asyncio.gather(*(store._database.read(read_session) for _ in range(50)))
            assert not any(channels for _, channels in sessions)


async def test_listener_stops_without_disturbing_its_connection(postgres_url: str) -> None:
    async with aj.Runtime(store=postgres_url).client() as client:
        database: Any = get_store(client)._database
        assert await database.listen_for_results(print)
        pid, channels = await database.read(read_session)
        assert channels == [RESULT_CHANNEL]

        def stop_while_in_use(connection: Any) -> bool:
            return await_only(database.stop_listening_for_results())

        assert not await database.read(stop_while_in_use)
        assert await database.stop_listening_for_results()
        assert await database.read(read_session) == (pid, [])


async def test_query_does_not_share_a_connection_that_is_ceasing_to_listen(postgres_url: str) -> None:
    async with aj.Runtime(store=postgres_url).client() as client:
        database: Any = get_store(client)._database
        assert await database.listen_for_results(print)
        has_stopped, (_, channels) = await asyncio.gather(
            database.stop_listening_for_results(), database.read(read_session)
        )
        assert (has_stopped, channels, database._open_connections) == (True, [], 1)
        assert await database.listen_for_results(print)
        assert (await database.read(read_session))[1] == [RESULT_CHANNEL]


async def test_merged_run_returns_the_result_of_its_duplicate(processes: Processes) -> None:
    await processes.client.dispatch(latest.options(delay=3600).envelope())
    async with processes.client.store.engine.begin() as tx:
        merged = await processes.client.dispatch(latest.envelope(), tx=tx)
    result = await processes.wait_for(merged)
    Gate.opened.set()
    assert await result == "done"


async def test_polling_finds_the_result_of_a_worker_that_sends_no_signal(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_signals, "MAX_REQUESTED", 0)
    result = await processes.wait_for(await processes.client.dispatch(work.envelope()))
    Gate.opened.set()
    assert await result == "done"


async def test_dropped_listener_only_delays_a_result_and_is_replaced(
    processes: Processes, postgres_url: str, request: pytest.FixtureRequest
) -> None:
    result = await processes.wait_for(await processes.client.dispatch(work.envelope()))
    async with connect(postgres_url) as admin:
        assert await admin.fetch(f"SELECT pg_terminate_backend(pid, 60000) {CLIENT_SESSIONS}")
    Gate.opened.set()
    assert await result == "done"

    Gate.opened.clear()
    request.getfixturevalue("_poll_once")
    result = await processes.wait_for(await processes.client.dispatch(work.envelope()))
    Gate.opened.set()
    assert await result == "done"


async def test_client_behind_pgbouncer_polls_without_listening(
    processes: Processes, postgres_url: str, pgbouncer_command: list[str], tmp_path: Path
) -> None:
    settings = {"pool_mode": "transaction", "default_pool_size": 1}
    with pgbouncer(pgbouncer_command, make_url(postgres_url), tmp_path, **settings) as url:
        async with aj.Runtime(store=render_url(url), jobs=[work]).client() as client:
            run = await client.dispatch(work.envelope())
            with pytest.raises(aj.ResultTimeout):
                await run.result(timeout=0.2)
            result = asyncio.create_task(run.result(timeout=TIMEOUT_SECONDS))
            Gate.opened.set()
            assert await result == "done"
        async with connect(render_url(url)) as connection:
            assert await connection.execute("SELECT pg_listening_channels()") == "SELECT 0"
    assert run.id not in processes.requested
