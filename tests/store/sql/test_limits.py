"""The statements that read or lock several partitions together."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Connection, event, text

from actorjobs._jobs.limits.partition_key import PARKED
from actorjobs._model.claims import ClaimRequest
from actorjobs._store.backends.mysql import limits as mysql_limits
from actorjobs._store.limits.cursor import PartitionCursor
from actorjobs._store.limits.placement import set_partition_keys
from actorjobs._store.schema.columns import EPOCH, Values
from actorjobs._store.sql.limits import PartitionSql
from actorjobs._store.store import Store
from actorjobs._support.clock import SystemClock
from tests.store.conformance.support import JOB, QUEUE, envelope, insert_runs
from tests.store.databases import opening

KEYS = ("5=a", "5=b", "5=c")
RUNS_PER_PARTITION = 300

pytestmark = pytest.mark.long


@pytest.fixture
async def store(any_url: str) -> AsyncGenerator[Store]:
    async with opening(any_url) as open_store:
        store = await open_store("default", SystemClock())
        await insert_runs(store, *(envelope(partition_key=key) for key in KEYS * RUNS_PER_PARTITION))
        yield store


@pytest.fixture
def sql(store: Store) -> PartitionSql:
    return store._context.dialect.partition_sql  # pyright: ignore[reportPrivateUsage]


@pytest.fixture
def where(sql: PartitionSql) -> Values:
    return sql.common_parameters("default", ClaimRequest(queue=QUEUE, jobs={JOB: 1}, limit=10))


def count_rows_read(connection: Connection) -> int:
    if connection.dialect.name == "postgresql":
        query = "SELECT 1, seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'actorjobs_runs'"
    else:
        query = "SHOW SESSION STATUS LIKE 'Handler_read%'"
    return sum(int(row[1]) for row in connection.execute(text(query)))


async def test_concurrent_claims_lock_different_chunks(store: Store, sql: PartitionSql, where: Values) -> None:
    async with store.engine.connect() as first, store.engine.connect() as second:
        chunks = [await client.run_sync(sql.lock_chunks, where, dict.fromkeys(KEYS, 2)) for client in (first, second)]
    assert len({row.run_id for locked in chunks for rows in locked.values() for row in rows}) == 12


async def test_ranges_are_read_in_the_given_order(
    store: Store, sql: PartitionSql, where: Values, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mysql_limits, "SCAN_BATCH_SIZE", 100)
    ranges = [("5=a", "6"), ("5", "5=b")]
    async with store.engine.connect() as connection:
        assert list(await connection.run_sync(sql.find_partitions, where, ranges, 9)) == ["5=b", "5=c", "5=a"]
        assert list(await connection.run_sync(sql.find_partitions, where, ranges, 2)) == ["5=b", "5=c"]


async def test_statements_do_not_read_whole_partitions(store: Store, sql: PartitionSql, where: Values) -> None:
    context = store._context  # pyright: ignore[reportPrivateUsage]

    def check(connection: Connection) -> None:
        connection.execute(text(f"ANALYZE {'' if connection.dialect.name == 'postgresql' else 'TABLE'} actorjobs_runs"))
        run_ids = sql.find_partitions(connection, where, [("5", "6")], 3).values()
        operations: dict[str, Callable[[], object]] = {
            "find_first": lambda: sql.find_first(connection, where, dict.fromkeys(KEYS, 2), lambda _: EPOCH),
            "lock_chunks": lambda: sql.lock_chunks(connection, where, dict.fromkeys(KEYS, 2)),
            "find_full": lambda: sql.find_full(connection, where, dict.fromkeys(run_ids, 2)),
            "lock_due": lambda: sql.lock_due(connection, where, [""], 10),
            "set_partition_keys": lambda: set_partition_keys(
                context.dialect, connection, dict.fromkeys(run_ids, "5=d")
            ),
        }
        for name, operation in operations.items():
            before = count_rows_read(connection)
            operation()
            assert count_rows_read(connection) - before < RUNS_PER_PARTITION, name

    await context.database.write(check)


async def test_range_bounds_fit_utf8mb3(store: Store, sql: PartitionSql, where: Values) -> None:
    """A four-byte character would make queries on MySQL's process list fail in other sessions."""
    parameters: list[object] = []

    def record(**arguments: Any) -> None:
        parameters.append(arguments["parameters"])

    def scan(connection: Connection) -> None:
        event.listen(connection, "before_cursor_execute", record, named=True)
        assert tuple(PartitionCursor().next(1, partial(sql.find_partitions, connection, where))) == KEYS
        assert sql.find_parked(connection, where, PARKED, 1) == {}

    async with store.engine.connect() as connection:
        await connection.run_sync(scan)
    assert parameters
    assert "\\U" not in ascii(parameters)
