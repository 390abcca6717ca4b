"""The conformance suite on every supported database."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.engine import make_url

from actorjobs._model.claims import release_claim
from actorjobs._model.run import new_id
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock, SystemClock
from tests.store.conformance import OpenStore, StoreSuite
from tests.store.conformance.claim import Delivering
from tests.store.conformance.insert import Accepting
from tests.store.conformance.leases import Leasing
from tests.store.conformance.state_machine import Matching
from tests.store.conformance.support import EVERYTHING, envelope, settle, take, worker
from tests.store.databases import (
    SECRET,
    Begin,
    Stores,
    is_unavailable,
    opening,
    transactions_on,
    write_limit,
    write_schedule,
)
from tests.support.waiting import becomes, until

KEEPALIVE = (socket.SOL_SOCKET, socket.SO_KEEPALIVE)


class OnDatabase:
    """The suite's hooks for SQL databases."""

    def transactions(self, store: Store) -> Mapping[str, Begin]:
        return transactions_on(store)

    async def limit(self, store: Store, run_id: str, reason: str | None) -> None:
        await write_limit(store, run_id, reason)

    async def write_schedule(self, store: Store, name: str, **columns: Any) -> None:
        await write_schedule(store, name, **columns)


class InRealTime:
    """A mixin that uses the system clock.

    PostgreSQL then runs different statements, which read the server's clock. On SQLite
    and MariaDB only the time source changes, so part of the suite is enough.
    """

    @pytest.fixture
    def clock(self) -> Clock:
        return SystemClock()


class OnSqlite(OnDatabase):
    @pytest.fixture
    async def open_store(self, sqlite_url: str) -> AsyncGenerator[OpenStore]:
        async with opening(sqlite_url) as open_store:
            yield open_store


class OnPostgres(OnDatabase):
    @pytest.fixture
    async def open_store(self, postgres_url: str) -> AsyncGenerator[OpenStore]:
        async with opening(postgres_url) as open_store:
            yield open_store


class OnMariadb(OnDatabase):
    @pytest.fixture
    async def open_store(self, mariadb_url: str) -> AsyncGenerator[OpenStore]:
        async with opening(mariadb_url) as open_store:
            yield open_store


class TestSqlite(OnSqlite, StoreSuite):
    pass


@pytest.mark.long
class TestSqliteInRealTime(InRealTime, OnSqlite, Accepting, Delivering, Leasing, virtual_time=False):
    pass


@pytest.mark.long  # Real workers use the server's clock, which the next class covers.
class TestPostgres(OnPostgres, StoreSuite, Matching):
    pass


class TestPostgresInRealTime(InRealTime, OnPostgres, StoreSuite, virtual_time=False):
    pass


class TestMariadb(OnMariadb, StoreSuite, Matching):
    pass


@pytest.mark.long
class TestMariadbInRealTime(InRealTime, OnMariadb, Accepting, Delivering, Leasing, virtual_time=False):
    pass


async def test_batch_does_not_finish_while_run_is_being_added(any_url: str) -> None:
    async with opening(any_url) as open_store:
        store = await open_store("default", SystemClock())
        batch = await store.batches.open(new_id(), "import")
        await store.batches.seal(batch)
        async with store.engine.connect() as connection:
            await store.dispatches.insert_all([envelope(batch=batch)], connection)
            assert not (await store.dependencies.unblock((), (batch,))).ended
            await connection.commit()
        await store.dependencies.unblock((), (batch,))
        assert (await store.batches.get(batch)).ended_at is None


async def test_run_changing_state_is_counted_once(any_url: str) -> None:
    async with opening(any_url) as open_store:
        store = await open_store("default", SystemClock())
        await store.dispatches.insert([envelope()])

        async def move() -> None:
            for _ in range(50):
                await settle(store, *map(release_claim, await take(store)))

        moving = asyncio.create_task(move())
        while not moving.done():
            by_state = sum((await store.runs.count_by_state(EVERYTHING)).values())
            listed = sum(queue.waiting + queue.running for queue in await store.queues.list())
            queues = (await store.queues.backlog()).queues.values()
            backlog = sum(queue.ready + queue.scheduled + queue.running for queue in queues)
            assert (by_state, listed, backlog) == (1, 1, 1)
        await moving


def connections_to(port: int | None) -> Iterator[socket.socket]:
    """Yield every socket that this process has open to `port`."""
    for number in os.listdir("/proc/self/fd"):
        if not Path("/proc/self/fd", number).is_socket():  # `socket()` would fail without closing the duplicate.
            continue
        with suppress(OSError), socket.socket(fileno=os.dup(int(number))) as sock:
            if sock.family == socket.AF_INET and sock.getpeername()[1] == port:
                yield sock


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="TCP_USER_TIMEOUT is only available on Linux.")
async def test_libpq_keepalive_options_reach_the_socket(postgres_url: str) -> None:
    options = "keepalives=0&keepalives_idle=31&keepalives_interval=11&keepalives_count=0&tcp_user_timeout=9000"
    names = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT)
    async with opening(f"{postgres_url}?{options}&gssencmode=disable") as open_store:
        await open_store("default", SystemClock())
        assert [0, 31, 11, 3, 9000] in [
            [sock.getsockopt(*KEEPALIVE), *(sock.getsockopt(socket.IPPROTO_TCP, name) for name in names)]
            for sock in connections_to(make_url(postgres_url).port)
        ]


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="TCP_USER_TIMEOUT is only available on Linux.")
async def test_every_connection_has_tcp_timeout_and_keepalive(any_url: str) -> None:
    port = make_url(any_url).port
    leaked = {sock.getsockname() for sock in connections_to(port)}  # Left open by drivers in earlier tests.
    async with opening(any_url) as open_store:
        store = await open_store("default", SystemClock())
        async with store.listen(lambda _: None), store.engine.connect():
            await store.now()

            def socket_options() -> list[tuple[int, int]]:
                return [
                    (sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT), sock.getsockopt(*KEEPALIVE))
                    for sock in connections_to(port)
                    if sock.getsockname() not in leaked
                ]

            # The options are set only after a connection is established.
            await until(lambda: len(socket_options()) >= 2 and set(socket_options()) == {(6000, 1)})


async def test_open_connection_shows_that_worker_is_alive(any_url: str) -> None:
    async with opening(any_url) as open_store:
        observed, observer = [await open_store("default", SystemClock()) for _ in range(2)]
        for owner in ("silent", "no-heartbeat"):
            await observed.workers.register(worker(owner))
        await observed.workers.heartbeat("silent")
        seen = await observer.workers.list()
        assert list(await observer.workers.session_ages(seen)) == ["silent"]
        long_ago = [replace(info, last_heartbeat_at=datetime.now(UTC) - timedelta(minutes=2)) for info in seen]
        assert (await observer.workers.session_ages(long_ago))["silent"] > 119
        await observed.close()

        async def are_all_disconnected() -> bool:
            return not await observer.workers.session_ages(seen)

        await becomes(are_all_disconnected)


async def test_rejected_login_is_not_reported_as_outage(stores: Stores, any_url: str) -> None:
    url = make_url(any_url)
    cases = [(url.set(password=SECRET), "rejected the login"), (url.set(database="nothing"), "has no such database")]
    if url.get_backend_name() == "postgresql":
        two_hosts = url.set(password=SECRET).update_query_pairs([("host", f"{url.host}:{url.port}")] * 2)
        cases.append((two_hosts, "rejected the login"))
    for bad_url, expected in cases:
        message = await is_unavailable(stores, bad_url.render_as_string(hide_password=False))
        assert expected in message
        assert "is unavailable" not in message
