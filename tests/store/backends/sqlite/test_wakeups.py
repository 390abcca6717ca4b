"""An idle SQLite worker sleeps until a write signals its socket."""

from __future__ import annotations

import asyncio
import os
import socket
import sqlite3
import sys
from collections.abc import AsyncGenerator
from contextlib import ExitStack, asynccontextmanager, closing
from pathlib import Path

import pytest
from sqlalchemy import create_engine

import actorjobs as aj
from actorjobs._model.claims import ClaimRequest
from actorjobs._store.backends.sqlite import database, wakeups
from actorjobs._store.store import Store
from tests.store.backends.sqlite.test_sqlite import database_path
from tests.store.conformance.support import envelope, insert_runs
from tests.store.databases import Stores
from tests.support.waiting import until


@aj.job("wakeups:noop", queue="mail")
async def noop() -> None: ...


@asynccontextmanager
async def listening(store: Store) -> AsyncGenerator[asyncio.Event]:
    """Yield an event that is set by every notification after the initial one."""
    notified = asyncio.Event()
    async with store.listen(lambda _: notified.set()):
        await notified.wait()
        notified.clear()
        yield notified


def write_without_signal(url: str) -> None:
    with closing(sqlite3.connect(database_path(url))) as connection, connection:
        connection.execute("INSERT INTO actorjobs_queues (namespace, name) VALUES ('other', hex(randomblob(8)))")


def wakeup_path(url: str) -> Path:
    return Path(f"{database_path(url)}-wakeups")


def sockets(url: str) -> list[Path]:
    return list(wakeup_path(url).iterdir())


@pytest.mark.parametrize("directory", ["short", "long" * 40])
async def test_idle_listener_does_not_poll_but_is_woken_by_a_commit(
    stores: Stores, tmp_path: Path, directory: str
) -> None:
    if len(directory) > wakeups.MAX_ADDRESS_BYTES and sys.platform != "linux":
        pytest.skip("Only Linux can bind a socket at a long path.")
    (tmp_path / directory).mkdir()
    url = f"sqlite:///{tmp_path / directory}/jobs.db"
    worker = await stores.open(url)
    client = await stores.open(url)
    async with listening(worker) as notified:
        write_without_signal(url)
        await asyncio.sleep(8 * database.POLL_SECONDS)
        assert not notified.is_set()
        await insert_runs(client, envelope())
        await notified.wait()
    assert sockets(url) == []


async def test_client_reaches_a_worker_through_a_symbolic_link(stores: Stores, sqlite_url: str, tmp_path: Path) -> None:
    worker = await stores.open(sqlite_url)
    (tmp_path / "link.db").symlink_to(database_path(sqlite_url))
    client = await stores.open(f"sqlite:///{tmp_path}/link.db")
    async with listening(worker) as notified:
        await insert_runs(client, envelope())
        await notified.wait()


async def test_commit_of_a_plain_connection_is_noticed(
    stores: Stores, sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "WATCH_SECONDS", 3600)
    store = await stores.open(sqlite_url)
    engine = create_engine(sqlite_url)
    async with listening(store) as notified:
        with engine.begin() as connection:
            await store.dispatches.insert_all([envelope()], connection)
            await asyncio.sleep(4 * database.POLL_SECONDS)
            assert not notified.is_set()
        await notified.wait()
    engine.dispose()


async def test_listener_stops_polling_if_the_commit_never_comes(
    stores: Stores, sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "WATCH_SECONDS", 0)
    listener = wakeups.WakeupListener(lambda _topic: None)
    await stores.open(sqlite_url)
    with listener.bind(str(database_path(sqlite_url)), "worker"):
        wakeups.wake_workers(wakeups.wakeup_directory(str(database_path(sqlite_url))), wakeups.PENDING)
        await listener.wait(0.001)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(listener.wait(0.001), 0.1)


async def test_listener_without_a_socket_polls(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    wakeup_path(sqlite_url).touch()
    async with listening(store) as notified:
        write_without_signal(sqlite_url)
        await notified.wait()


async def test_only_old_sockets_of_dead_workers_are_removed(stores: Stores, sqlite_url: str) -> None:
    worker = await stores.open(sqlite_url)
    client = await stores.open(sqlite_url)
    async with listening(worker):
        [live] = sockets(sqlite_url)
        for name in ("dead", "binding"):
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other, pytest.MonkeyPatch.context() as patch:
                patch.chdir(live.parent)
                other.bind(name)
        for path in (live, live.with_name("dead")):
            os.utime(path, (0, 0))
        await insert_runs(client, envelope())
        assert {path.name for path in sockets(sqlite_url)} == {live.name, "binding"}


@pytest.mark.slow
async def test_worker_that_does_not_read_its_socket_never_blocks_a_writer(stores: Stores, sqlite_url: str) -> None:
    async with listening(await stores.open(sqlite_url)) as notified:
        write_without_signal(sqlite_url)
        for _ in range(2000):  # The event loop is blocked, so the socket's buffer fills up.
            wakeups.wake_workers(wakeups.wakeup_directory(str(database_path(sqlite_url))))
        await notified.wait()


async def test_full_buffer_wakes_every_queue(stores: Stores, sqlite_url: str) -> None:
    """The signal for another queue may have been dropped."""
    store = await stores.open(sqlite_url)
    queues: list[str | None] = []
    async with store.listen(lambda notification: queues.append(notification.queue)):
        await until(lambda: queues)
        queues.clear()
        write_without_signal(sqlite_url)
        for _ in range(wakeups.MIN_BUFFERED_SIGNALS):
            wakeups.wake_workers(str(wakeup_path(sqlite_url)), wakeups.encode_topic("default/mail"))
        await until(lambda: None in queues)


@pytest.mark.parametrize(("mode", "directory_mode"), [(0o600, 0o700), (0o660, 0o770)])
async def test_socket_has_the_permissions_of_the_file(
    stores: Stores, sqlite_url: str, mode: int, directory_mode: int
) -> None:
    store = await stores.open(sqlite_url)
    database_path(sqlite_url).chmod(mode)
    async with listening(store):
        [path] = sockets(sqlite_url)
        assert [item.stat().st_mode & 0o777 for item in (path, path.parent)] == [mode, directory_mode]


@pytest.mark.parametrize("kind", ["plain", "keyed", "many", "tx"])
async def test_dispatch_is_not_throttled(
    stores: Stores, sqlite_url: str, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(database, "POLL_SECONDS", 3600)
    monkeypatch.setattr(wakeups, "WATCH_SECONDS", 3600)
    worker = await stores.open(sqlite_url)
    async with aj.Runtime(store=sqlite_url, jobs=[noop]).client() as client, listening(worker) as notified:
        await client.queues.pause("mail")
        await notified.wait()
        for number in range(3):
            notified.clear()
            if kind == "tx":
                async with client.store.engine.begin() as connection:
                    await noop.options(tx=connection).dispatch()
            elif kind == "keyed":
                await noop.options(idempotency_key=str(number)).dispatch()
            else:
                await client.dispatch_many([noop.envelope() for _ in range(2 if kind == "many" else 1)])
            await until(notified.is_set)


async def test_plain_dispatch_sends_one_signal_and_few_workers_get_its_topic(sqlite_url: str) -> None:
    with ExitStack() as stack, pytest.MonkeyPatch.context() as patch:
        workers = [stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)) for _ in range(6)]
        async with aj.Runtime(store=sqlite_url, jobs=[noop]).client():
            wakeup_path(sqlite_url).mkdir()
            patch.chdir(wakeup_path(sqlite_url))
            for number, worker in enumerate(workers):
                worker.setblocking(False)
                worker.bind(str(number))
            await noop.dispatch()
        assert sorted(worker.recv(100) for worker in workers) == [b"c"] * 2 + [b"tdefault/mail"] * 4
        with pytest.raises(BlockingIOError):
            workers[0].recv(100)


async def test_lone_claim_reports_the_next_due_time(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    await store.dispatches.insert([noop.envelope(), noop.options(delay=3600).envelope()])
    request = ClaimRequest(queue="mail", jobs={noop.name: 1}, limit=10, include_next_due=False)
    [result] = await store.attempts.claim_due([request], "worker")
    assert len(result.claims) == 1
    assert result.next_due == pytest.approx(3600, abs=600)
