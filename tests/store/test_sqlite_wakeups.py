"""An idle SQLite worker sleeps until a write signals its socket."""

from __future__ import annotations

import asyncio
import os
import socket
import sqlite3
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest
from sqlalchemy import create_engine

from actorjobs._store import Store
from actorjobs._store.backends.sqlite import database, wakeups
from tests.store.conformance.support import accepted, envelope
from tests.store.databases import Stores
from tests.store.test_sqlite import database_path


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
    worker = await stores.opened(url)
    client = await stores.opened(url)
    async with listening(worker) as notified:
        write_without_signal(url)
        await asyncio.sleep(8 * database.POLL_SECONDS)
        assert not notified.is_set()
        await accepted(client, envelope())
        await notified.wait()
    assert sockets(url) == []


async def test_client_reaches_a_worker_through_a_symbolic_link(stores: Stores, sqlite_url: str, tmp_path: Path) -> None:
    worker = await stores.opened(sqlite_url)
    (tmp_path / "link.db").symlink_to(database_path(sqlite_url))
    client = await stores.opened(f"sqlite:///{tmp_path}/link.db")
    async with listening(worker) as notified:
        await accepted(client, envelope())
        await notified.wait()


async def test_commit_of_a_plain_connection_is_noticed(
    stores: Stores, sqlite_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "WATCH_SECONDS", 3600)
    store = await stores.opened(sqlite_url)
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
    listener = wakeups.WakeupListener()
    await stores.opened(sqlite_url)
    with listener.bind(str(database_path(sqlite_url)), "worker"):
        wakeups.wake_workers(wakeups.wakeup_directory(str(database_path(sqlite_url))), wakeups.PENDING)
        await listener.wait(0.001)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(listener.wait(0.001), 0.1)


async def test_listener_without_a_socket_polls(stores: Stores, sqlite_url: str) -> None:
    store = await stores.opened(sqlite_url)
    wakeup_path(sqlite_url).touch()
    async with listening(store) as notified:
        write_without_signal(sqlite_url)
        await notified.wait()


async def test_only_old_sockets_of_dead_workers_are_removed(stores: Stores, sqlite_url: str) -> None:
    worker = await stores.opened(sqlite_url)
    client = await stores.opened(sqlite_url)
    async with listening(worker):
        [live] = sockets(sqlite_url)
        for name in ("dead", "binding"):
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as other, pytest.MonkeyPatch.context() as patch:
                patch.chdir(live.parent)
                other.bind(name)
        for path in (live, live.with_name("dead")):
            os.utime(path, (0, 0))
        await accepted(client, envelope())
        assert {path.name for path in sockets(sqlite_url)} == {live.name, "binding"}


@pytest.mark.slow
async def test_worker_that_does_not_read_its_socket_never_blocks_a_writer(stores: Stores, sqlite_url: str) -> None:
    async with listening(await stores.opened(sqlite_url)) as notified:
        write_without_signal(sqlite_url)
        for _ in range(2000):  # The event loop is blocked, so the socket's buffer fills up.
            wakeups.wake_workers(wakeups.wakeup_directory(str(database_path(sqlite_url))))
        await notified.wait()


@pytest.mark.parametrize(("mode", "directory_mode"), [(0o600, 0o700), (0o660, 0o770)])
async def test_socket_has_the_permissions_of_the_file(
    stores: Stores, sqlite_url: str, mode: int, directory_mode: int
) -> None:
    store = await stores.opened(sqlite_url)
    database_path(sqlite_url).chmod(mode)
    async with listening(store):
        [path] = sockets(sqlite_url)
        assert [item.stat().st_mode & 0o777 for item in (path, path.parent)] == [mode, directory_mode]
