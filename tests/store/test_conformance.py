"""The conformance suite over every store there is."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sqlalchemy.engine import make_url

from actorjobs._model.claims import release_claim
from actorjobs._model.run import new_id
from actorjobs._store import Store
from actorjobs._support.clock import Clock, SystemClock
from tests.store.conformance import OpenStore, StoreSuite
from tests.store.conformance.claim import Delivering
from tests.store.conformance.insert import Accepting
from tests.store.conformance.leases import Owning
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
    """What stores on SQL databases have in common."""

    def transactions(self, store: Store) -> Mapping[str, Begin]:
        return transactions_on(store)

    async def limit(self, store: Store, run_id: str, reason: str | None) -> None:
        await write_limit(store, run_id, reason)

    async def write_schedule(self, store: Store, name: str, **columns: Any) -> None:
        await write_schedule(store, name, **columns)


class InRealTime:
    """PostgreSQL has other statements for this, which read its clock. On SQLite and MariaDB only the source of the time
    differs from a virtual clock, so that some parts of the suite are enough."""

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
class TestSqliteInRealTime(InRealTime, OnSqlite, Accepting, Delivering, Owning, virtual_time=False):
    pass


@pytest.mark.long  # workers read the server's clock
class TestPostgres(OnPostgres, StoreSuite, Matching):
    pass


class TestPostgresInRealTime(InRealTime, OnPostgres, StoreSuite, virtual_time=False):
    pass


class TestMariadb(OnMariadb, StoreSuite, Matching):
    pass


@pytest.mark.long
class TestMariadbInRealTime(InRealTime, OnMariadb, Accepting, Delivering, Owning, virtual_time=False):
    pass


async def test_a_batch_does_not_end_while_a_run_is_being_added(any_url: str) -> None:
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


async def test_a_run_that_moves_is_counted_once(any_url: str) -> None:
    async with opening(any_url) as open_store:
        store = await open_store("default", SystemClock())
        await store.dispatches.insert([envelope()])

        async def move() -> None:
            for _ in range(50):
                await settle(store, *map(release_claim, await take(store)))

        moving = asyncio.create_task(move())
        while not moving.done():
            by_state = sum((await store.runs.count_by_state(EVERYTHING)).values())
            listed = sum(one.waiting + one.running for one in await store.queues.list())
            queues = (await store.queues.backlog()).queues.values()
            backlog = sum(one.ready + one.scheduled + one.running for one in queues)
            assert (by_state, listed, backlog) == (1, 1, 1)
        await moving


def connections_to(port: int | None) -> Iterator[socket.socket]:
    """All that this process has open, whoever opened them."""
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError), socket.socket(fileno=os.dup(int(number))) as its:
            if its.family == socket.AF_INET and its.getpeername()[1] == port:
                yield its


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="only Linux has this limit")
async def test_every_connection_ends_soon_after_its_host_has_vanished(any_url: str) -> None:
    port = make_url(any_url).port
    others = {its.getsockname() for its in connections_to(port)}  # what drivers left open when an event loop ended
    async with opening(any_url) as open_store:
        store = await open_store("default", SystemClock())
        async with store.listen(lambda _: None), store.engine.connect():
            await store.now()

            def limits() -> list[tuple[int, int]]:
                return [
                    (its.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT), its.getsockopt(*KEEPALIVE))
                    for its in connections_to(port)
                    if its.getsockname() not in others
                ]

            # A connection that is being made gets its limits at the end of that.
            await until(lambda: len(limits()) >= 2 and {*limits()} == {(6000, 1)})


async def test_an_open_connection_shows_that_a_silent_worker_lives(any_url: str) -> None:
    async with opening(any_url) as open_store:
        theirs, ours = [await open_store("default", SystemClock()) for _ in range(2)]
        for owner in ("silent", "never-beat"):
            await theirs.workers.register(worker(owner))
        await theirs.workers.heartbeat("silent")
        seen = await ours.workers.list()
        assert [one.id for one in await ours.workers.without_connection(seen)] == ["never-beat"]
        long_ago = [replace(one, last_heartbeat_at=datetime.now(UTC) - timedelta(minutes=2)) for one in seen]
        assert await ours.workers.without_connection(long_ago) == long_ago
        await theirs.close()

        async def are_all_disconnected() -> bool:
            return await ours.workers.without_connection(seen) == seen

        await becomes(are_all_disconnected)


async def test_a_server_that_refuses_is_not_called_silent(stores: Stores, any_url: str) -> None:
    url = make_url(any_url)
    wrong = [(url.set(password=SECRET), "refuses the login"), (url.set(database="nothing"), "has no such database")]
    if url.get_backend_name() == "postgresql":
        twice = url.set(password=SECRET).update_query_pairs([("host", f"{url.host}:{url.port}")] * 2)
        wrong.append((twice, "refuses the login"))
    for address, words in wrong:
        told = await is_unavailable(stores, address.render_as_string(hide_password=False))
        assert words in told
        assert "does not answer" not in told
