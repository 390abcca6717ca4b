"""The conformance suite next to a second namespace whose rows must stay untouched.

The neighbor has rows in every table, and uses the suite's job and queue names. Its rows
are old, so any claim, sweep or purge without a namespace condition would change them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from shutil import copy
from typing import Any, TypeAlias

import pytest
from sqlalchemy import Column, Connection, Table, insert, select, update

from actorjobs._model.durable import Entry, RunKey
from actorjobs._model.encoded import Encoded
from actorjobs._model.run import After, RunState, new_id
from actorjobs._store.durable.inbox import Message
from actorjobs._store.records import UnblockResult
from actorjobs._store.schema.columns import Serial, UtcDateTime
from actorjobs._store.schema.tables import WAITING_FOR_RUN, aliases, identity, metadata, runs, steps, streams, waits
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock, SystemClock, VirtualClock
from actorjobs.errors import RunNotFound
from tests.store.conformance import OpenStore, StoreSuite
from tests.store.conformance.features.schedules import put, schedule
from tests.store.conformance.support import OWNER, QUEUE, create_run_in, envelope, insert_runs, take, worker
from tests.store.databases import opening
from tests.store.test_conformance import InRealTime, OnMariadb, OnPostgres, OnSqlite

Rows: TypeAlias = dict[Table, list[dict[str, Any]]]

NEIGHBOR = "neighbor"
LONG_AGO = datetime(2020, 1, 1, tzinfo=UTC)
TABLES = [table for table in metadata.tables.values() if table is not identity]


async def populate(store: Store) -> None:
    await store.workers.register(worker("neighbor-alive"))
    await store.workers.register(worker("neighbor-dead"))
    await store.workers.declare_dead(await store.workers.list(["neighbor-dead"]))
    await put(store, schedule("a"), schedule("b"), is_declared=True)
    in_state = {state: (await create_run_in(store, state)).id for state in RunState}
    await insert_runs(store, envelope())
    await take(store, "neighbor-gone")
    keyed = envelope(idempotency_key="key")
    for key, expires_in in (("key", timedelta(days=36500).total_seconds()), ("unused", 1)):
        address = RunKey(job=keyed.job, key=key)
        await store.inbox.send(
            [Message(id=new_id(), recipient=address, name="m", value=Encoded("1"), expires_in=expires_in)]
        )
    await insert_runs(store, envelope(), envelope(expires_in=1), keyed, envelope(tenant="acme"))
    await insert_runs(store, *(envelope(after=[After(id=run_id)]) for run_id in in_state.values()))
    for is_sealed in (False, True):
        batch = await store.batches.open(new_id(), "import", tenant="acme")
        if is_sealed:
            await store.batches.seal(batch)
        else:
            await insert_runs(store, envelope(batch=batch, tenant="acme"))
    parent = in_state[RunState.SCHEDULED]
    child = in_state[RunState.SUCCEEDED]
    async with store.engine.begin() as connection:
        # Worker IDs are unique across namespaces.
        await connection.execute(update(runs).where(runs.c.claimed_by == OWNER).values(claimed_by="neighbor-alive"))
        await connection.execute(
            insert(waits).values(run_id=parent, name="wait", source=child, awaited_id=child, state=WAITING_FOR_RUN)
        )
        entry = Entry("wait", "wait")._asdict()
        await connection.execute(insert(steps).values(**entry, run_id=parent, attempt=1, at=LONG_AGO))
        await connection.execute(insert(streams).values(run_id=child, last_id=0, seq=1, generation=0, value="[[],[]]"))
        await connection.execute(insert(aliases).values(id=new_id(), run_id=child))
        for table, rows in (await connection.run_sync(read_rows)).items():
            if not rows:
                await connection.execute(insert(table).values(filler_row(table)))


def filler_row(table: Table) -> dict[str, Any]:
    def value(column: Column[Any]) -> object:
        if isinstance(column.type, UtcDateTime):
            return LONG_AGO
        return 60 if str(column.type).endswith(("INT", "INTEGER")) else QUEUE

    required = [column for column in table.columns if not column.nullable and column.server_default is None]
    return {column.name: value(column) for column in required if not isinstance(column.type, Serial)} | {
        "namespace": NEIGHBOR
    }


def read_rows(connection: Connection) -> Rows:
    """Return the neighbor's rows without their generated IDs."""
    neighbor_runs = select(runs.c.id).where(runs.c.namespace == NEIGHBOR)
    rows: Rows = {}
    for table in TABLES:
        owner = next(table.c[name] for name in ("namespace", "run_id", "dependent_id") if name in table.c)
        query = select(*(column for column in table.columns if not isinstance(column.type, Serial)))
        query = query.where(owner == NEIGHBOR if owner.name == "namespace" else owner.in_(neighbor_runs))
        rows[table] = [dict(row) for row in connection.execute(query.order_by(*table.primary_key)).mappings()]
    return rows


@pytest.fixture(scope="module")
def neighbor_rows(sqlite_template: Path, tmp_path_factory: pytest.TempPathFactory) -> Rows:
    """Create the rows once, because copying them into each test's database is faster."""
    path = copy(sqlite_template, tmp_path_factory.mktemp("neighbor"))

    async def create() -> Rows:
        async with opening(f"sqlite:///{path}") as open_store:
            store = await open_store(NEIGHBOR, VirtualClock(LONG_AGO))
            await populate(store)
            async with store.engine.connect() as connection:
                return await connection.run_sync(read_rows)

    return asyncio.run(create())


class BesideNeighbor:
    @pytest.fixture(autouse=True)
    async def neighbor(self, open_store: OpenStore, clock: Clock, neighbor_rows: Rows) -> AsyncGenerator[None]:
        engine = (await open_store(NEIGHBOR, clock)).engine
        async with engine.begin() as connection:
            for table, rows in neighbor_rows.items():
                await connection.execute(insert(table), rows)
            before = await connection.run_sync(read_rows)
        yield
        async with engine.connect() as connection:
            assert await connection.run_sync(read_rows) == before

    async def test_poll_reports_due_times_and_needed_sweeps(self, store: Store) -> None:
        """Replace the suite's test, because a dependency in any namespace triggers a sweep.

        Dependencies have no namespace column, and a join would make every poll scan them.
        """
        await store.queues.declare([QUEUE])
        poll = await store.queues.poll(OWNER, [QUEUE])
        assert (poll.due, poll.limited, poll.sweeps) == ({}, set(), {"dependencies"})
        assert await store.dependencies.sweep() == UnblockResult()


@pytest.mark.long
class TestSqlite(BesideNeighbor, OnSqlite, StoreSuite):
    pass


@pytest.mark.long
class TestPostgresInRealTime(BesideNeighbor, InRealTime, OnPostgres, StoreSuite, virtual_time=False):
    pass


@pytest.mark.extended
@pytest.mark.long
class TestMariadb(BesideNeighbor, OnMariadb, StoreSuite):
    pass


async def test_ids_of_another_namespace_are_not_found(every_url: str) -> None:
    async with opening(every_url) as open_store:
        store, neighbor = [await open_store(name, SystemClock()) for name in ("default", NEIGHBOR)]
        batch = await neighbor.batches.open(new_id(), "import", tenant="acme")
        [member] = await insert_runs(neighbor, envelope(batch=batch, tenant="acme"))
        await neighbor.sessions.begin("digest", "ann", "token-mac", timedelta(days=1))
        alias = new_id()
        async with neighbor.engine.begin() as connection:
            await connection.execute(insert(aliases).values(id=alias, run_id=member))

        await store.sessions.end("digest")
        await store.batches.set_callbacks(batch, {"then": [envelope()]})

        assert await neighbor.sessions.find("digest") == ("ann", "token-mac")
        assert not (await neighbor.batches.flow(batch)).callbacks["then"]
        assert await store.batches.tenants([batch]) == {}
        assert await store.batches.find_for_replays([member]) == [None]
        assert not (await store.batches.flow(batch)).runs
        assert await neighbor.runs.resolve([alias]) == [await neighbor.runs.get(member)]
        [missing] = await store.runs.resolve([alias])
        assert isinstance(missing, RunNotFound)
