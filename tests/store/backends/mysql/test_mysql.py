"""MariaDB- and MySQL-specific behavior with collations, concurrent transactions and lost connections."""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from datetime import timedelta

import pytest
from sqlalchemy import Connection, create_engine, event, inspect, text
from sqlalchemy.engine import make_url
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import ClaimRequest
from actorjobs._model.run import Accepted, RunState
from actorjobs._store.backends.mysql.dialect import MysqlDialect
from actorjobs._store.backends.registry import upgrade_sql
from actorjobs._store.schema.columns import to_bytes
from actorjobs._store.schema.tables import DUE_COLUMNS, HEAD, VERSION_TABLE
from actorjobs._store.store import Store
from actorjobs._support.clock import SystemClock
from actorjobs.errors import (
    SchemaOutdated,
    StoreUnavailable,
)
from tests.store.conformance.features.uniqueness import unique
from tests.store.conformance.support import (
    EVERYTHING,
    JOB,
    QUEUE,
    build_settlement,
    cancel_run,
    create_run_in,
    envelope,
    expire,
    insert_runs,
    take,
)
from tests.store.databases import (
    SECRET,
    Stores,
    admin_engine,
    create_database,
    drop_database,
    is_unavailable,
)
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import answered, polling


@pytest.fixture
async def store(stores: Stores, mariadb_url: str) -> Store:
    return await stores.open(mariadb_url)


@pytest.fixture
async def admin(mariadb_url: str) -> AsyncGenerator[AsyncEngine]:
    """Yield an engine that bypasses the store."""
    engine = admin_engine(mariadb_url, isolation_level="READ COMMITTED")
    yield engine
    await engine.dispose()


# --- URLs ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("response", [b"HTTP/1.1 400 Bad Request\r\n\r\n", b"", b"\x05\x00\x00\x00\xff\x10\x04ab"])
async def test_server_that_rejects_connection_is_unavailable(stores: Stores, response: bytes) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await is_unavailable(stores, f"mysql://user:{SECRET}@127.0.0.1:{port}/jobs")


async def test_ssl_verify_does_not_fall_back_to_plaintext(stores: Stores, mariadb_url: str) -> None:
    """The test server has no certificate, or an untrusted one."""
    await is_unavailable(stores, f"{mariadb_url}?ssl=verify")


# --- Schema ----------------------------------------------------------------------------------------------------------


@pytest.fixture
async def empty_url(mariadb_server: str) -> AsyncGenerator[str]:
    """Yield the URL of a database without tables."""
    url = await create_database(mariadb_server, is_migrated=False)
    yield url
    await drop_database(mariadb_server, url)


@pytest.mark.quick_everywhere
async def test_interrupted_migration_is_completed_by_next_one(stores: Stores, empty_url: str) -> None:
    """DDL commits immediately, so a crash can leave a partial schema without a version."""
    store = await stores.create(empty_url)
    await store.migrate()
    async with store.engine.begin() as connection:
        for undo in (
            f"DELETE FROM {VERSION_TABLE}",
            "DROP TABLE actorjobs_workers",
            "DROP INDEX actorjobs_runs_key ON actorjobs_runs",
        ):
            await connection.execute(text(undo))
    with pytest.raises(SchemaOutdated):
        await store.open()
    await store.migrate()
    await store.open()
    async with store.engine.connect() as connection:
        assert await connection.run_sync(_read_run_indexes) == RUN_INDEXES
    assert await store.workers.list() == []


@pytest.mark.quick_everywhere
async def test_concurrent_migrations_apply_once(stores: Stores, empty_url: str) -> None:
    open_stores = [await stores.create(empty_url) for _ in range(4)]
    await asyncio.gather(*(store.migrate() for store in open_stores))
    async with open_stores[0].engine.connect() as connection:
        versions = await connection.execute(text(f"SELECT version_num FROM {VERSION_TABLE}"))
        assert versions.scalars().all() == [HEAD]


RUN_INDEXES = {
    "actorjobs_runs_batch": ["batch", "state", "id"],
    "actorjobs_runs_due": ["namespace", "queue", "state", "partition_key", "priority", *DUE_COLUMNS],
    "actorjobs_runs_ended": ["namespace", "batch", "retention", "state", "finished_at"],
    "actorjobs_runs_expiring": ["namespace", "state", "expires_at"],
    "actorjobs_runs_key": ["namespace", "idempotency_key", "tenant", "job"],
    "actorjobs_runs_latest": ["latest_key", "inserted_at"],
    "actorjobs_runs_listed": ["namespace", "state", "id", "error_group"],
    "actorjobs_runs_order": [
        *("namespace", "order_key", "finished_at"),
        *("order_rank", "available_at", "inserted_at", "insert_seq", "id"),
    ],
    "actorjobs_runs_owned": ["claimed_by", "state"],
    "actorjobs_runs_parent": ["parent", "id"],
    "actorjobs_runs_poison": ["namespace", "queue", "lost_attempts"],
    "actorjobs_runs_position": [
        *("namespace", "order_rank", "order_key"),
        *("order_at", "order_inserted_at", "insert_seq", "id"),
    ],
    "actorjobs_runs_tenant": ["tenant", "id"],
    "actorjobs_runs_unique": ["namespace", "tenant", "job", "unique_digest"],
}


def _read_run_indexes(connection: Connection) -> dict[str, list[str | None]]:
    indexes = inspect(connection).get_indexes("actorjobs_runs")
    assert [index["name"] for index in indexes if index["unique"]] == ["actorjobs_runs_key", "actorjobs_runs_unique"]
    return {str(index["name"]): index["column_names"] for index in indexes}


def test_upgrade_sql_uses_dialect_of_server() -> None:
    assert "utf8mb4_0900_bin" in upgrade_sql("mysql://user:password@host/database")
    for_mariadb = upgrade_sql("mariadb://user:password@host/database")
    assert "utf8mb4_nopad_bin" in for_mariadb
    assert not [statement for statement in for_mariadb.split(";") if "INDEX" in statement and "WHERE" in statement]


# --- Content ---------------------------------------------------------------------------------------------------------

SIMILAR_STRINGS = ["a", "A", "a ", "a  ", " a", "\u00e1", "a\u0301", "\u00e4", "ae", "\u00e6", "\u00df", "ss"]
SIMILAR_STRINGS += ["\U0001f600", "\U0001f601"]
"""Distinct strings, each of which equals another under some collation."""


async def test_names_are_compared_byte_by_byte(store: Store) -> None:
    await store.queues.declare(SIMILAR_STRINGS)
    await store.queues.set("a ", is_paused=True)
    assert {queue.name for queue in await store.queues.list() if queue.is_paused} == {"a "}
    assert {queue.name for queue in await store.queues.list()} == set(SIMILAR_STRINGS)
    ids = await insert_runs(store, *(envelope(queue=name) for name in SIMILAR_STRINGS))
    for name, run_id in zip(SIMILAR_STRINGS, ids, strict=True):
        [result] = await store.attempts.claim_due(
            [ClaimRequest(queue=name, jobs={JOB: 1, JOB.upper(): 1}, limit=10)], "worker-1"
        )
        assert [claim.run_id for claim in result.claims] == ([] if name == "a " else [run_id])


SPECIAL_CHARACTERS = "\U0001f600\U0010ffff \u00e9\u2028'\"\\%s %(x)s :x {0} \x01\x7f\n\r\t" + "\\'" * 3 + " "


async def test_special_characters_round_trip(store: Store) -> None:
    sent = envelope(
        payload={"text": SPECIAL_CHARACTERS},
        meta={"m": SPECIAL_CHARACTERS},
        tenant=SPECIAL_CHARACTERS,
        tags=(SPECIAL_CHARACTERS,),
    )
    await insert_runs(store, sent)
    [claim] = await take(store)
    assert claim.tenant == SPECIAL_CHARACTERS
    await store.attempts.settle([build_settlement(claim)])
    run = await store.runs.get(sent.id)
    assert (run.payload, run.meta, run.tenant) == (
        {"text": SPECIAL_CHARACTERS},
        {"m": SPECIAL_CHARACTERS},
        SPECIAL_CHARACTERS,
    )
    assert run.tags == (SPECIAL_CHARACTERS,)
    other = await create_run_in(store, RunState.QUEUED)
    assert (await cancel_run(store, other.id, SPECIAL_CHARACTERS)).reason == SPECIAL_CHARACTERS


async def test_results_of_large_group_are_not_truncated(store: Store) -> None:
    """The group exceeds the server's default packet size."""
    size = 250_000
    count = 80
    encoded = [f'"{chr(0x1F600 + n)}{"x" * size}"' for n in range(count)]
    ids = await insert_runs(store, *(envelope(payload={"n": n, "filling": "y" * size}) for n in range(count)))
    claims = {claim.run_id: claim for claim in await take(store, limit=count)}
    states = await store.attempts.settle(
        [build_settlement(claims[i], result=t) for i, t in zip(ids, encoded, strict=True)]
    )
    assert list(states) == [RunState.SUCCEEDED] * count
    for n in (0, count // 2, count - 1):
        run = await store.runs.get(ids[n])
        assert run.result == encoded[n][1:-1]
        assert run.payload == {"n": n, "filling": "y" * size}


async def test_overlong_value_is_not_silently_truncated(store: Store) -> None:
    [run_id] = await insert_runs(store, envelope())
    async with store.engine.connect() as connection:
        with pytest.raises(DataError):
            await connection.execute(
                text("UPDATE actorjobs_runs SET queue = :long WHERE id = :id"),
                {"long": "x" * 101, "id": to_bytes(run_id)},
            )


async def test_session_settings_override_server_defaults(store: Store) -> None:
    async with store.engine.connect() as connection:
        result = await connection.execute(text("SELECT @@sql_mode, @@time_zone, @@character_set_connection"))
        mode, zone, characters = result.one()
        assert "STRICT_ALL_TABLES" in mode
        assert (zone, characters) == ("+00:00", "utf8mb4")
        level = await connection.get_isolation_level()
    assert level == "READ COMMITTED"


# --- Time ------------------------------------------------------------------------------------------------------------


async def test_callers_time_zone_is_ignored(store: Store) -> None:
    async with store.engine.connect() as connection:
        await connection.execute(text("SET SESSION time_zone = '+09:00'"))
        [new] = await store.dispatches.insert_all([envelope(delay=1)], connection)
        await connection.commit()
        await connection.invalidate()
    run = await store.runs.get(new.run_id)
    assert abs(run.inserted_at - SystemClock().now()) < timedelta(minutes=1)
    assert run.available_at - run.inserted_at == timedelta(seconds=1)


# --- Application transactions ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("scheme", ["mysql+asyncmy", "mysql+aiomysql", "mariadb+asyncmy"])
async def test_transaction_with_old_snapshot_finds_key_holder(store: Store, mariadb_url: str, scheme: str) -> None:
    """A caller's engine defaults to REPEATABLE READ, where a plain read would use the old snapshot."""
    if scheme.startswith("mariadb") and not getattr(store.engine.dialect, "is_mariadb", True):
        pytest.skip("SQLAlchemy rejects a MySQL server with the mariadb scheme")
    engine = create_async_engine(make_url(mariadb_url).set(drivername=scheme))
    async with AsyncSession(engine) as session:
        await session.execute(text("SELECT count(*) FROM actorjobs_runs"))
        sent = envelope(idempotency_key="k")
        await insert_runs(store, sent)
        [again] = await store.dispatches.insert_all([envelope(idempotency_key="k")], session)
        await session.commit()
    await engine.dispose()
    assert again == Accepted(run_id=sent.id, existing=True)


async def test_transaction_of_synchronous_driver_is_accepted(store: Store, mariadb_url: str) -> None:
    engine = create_engine(make_url(mariadb_url).set(drivername="mysql+pymysql"))
    with Session(engine) as session:
        [kept] = await asyncio.to_thread(
            store.dispatches.insert_in_sync, [envelope(idempotency_key="k", payload=SPECIAL_CHARACTERS)], session
        )
        session.commit()
        [lost] = store.dispatches.insert_in_sync([envelope()], session)
        session.rollback()
    engine.dispose()
    assert set(await store.runs.states([kept.run_id, lost.run_id])) == {kept.run_id}
    assert (await store.runs.get(kept.run_id)).payload == SPECIAL_CHARACTERS


async def test_callers_session_settings_are_unchanged(store: Store) -> None:
    settings = {"innodb_lock_wait_timeout": 77, "sql_mode": "ANSI_QUOTES"}
    async with store.engine.connect() as connection:
        for name, value in settings.items():
            await connection.execute(text(f"SET SESSION {name} = :value"), {"value": value})
        await store.dispatches.insert_all([envelope(idempotency_key="k", payload=1)], connection)
        with suppress(Exception):
            await store.dispatches.insert_all([envelope(idempotency_key="k", payload=2)], connection)
        result = await connection.execute(text("SELECT @@innodb_lock_wait_timeout, @@sql_mode"))
        assert tuple(result.one()) == tuple(settings.values())
        await connection.commit()
        await connection.invalidate()


# --- Other transactions ----------------------------------------------------------------------------------------------


async def test_group_with_conflicts_inserts_all_other_runs(store: Store) -> None:
    earlier = [envelope(idempotency_key=f"k{number}") for number in (3, 11, 17)]
    await insert_runs(store, *earlier)
    group = [envelope(idempotency_key=f"k{number}") for number in range(20)]
    group.append(group[5])
    results = await store.dispatches.insert(group)
    existing = [index for index, result in enumerate(results) if isinstance(result, Accepted) and result.existing]
    assert existing == [3, 11, 17, 20]
    assert (await store.runs.count_by_state(EVERYTHING))[RunState.QUEUED] == 20


async def test_claim_from_several_queues_skips_locked_runs(store: Store, admin: AsyncEngine) -> None:
    run_ids = await insert_runs(store, *(envelope(queue=queue) for queue in "abc" * 3))
    requests = [ClaimRequest(queue=queue, jobs={JOB: 1}, limit=1) for queue in "abc"]
    async with admin.connect() as connection:
        results = await connection.run_sync(MysqlDialect(SystemClock()).claim_due, "default", requests, "first")
        results += await store.attempts.claim_due(requests, "second")
        results += await store.attempts.claim_due(requests * 2, "third")
    assert [claim.run_id for result in results for claim in result.claims] == run_ids


async def test_uncommitted_claim_hides_no_runs_from_newer_workers(store: Store, admin: AsyncEngine) -> None:
    new = await insert_runs(store, *(envelope(version=2) for _ in range(50)))
    [supported] = await insert_runs(store, envelope())
    older, newer = (ClaimRequest(queue=QUEUE, jobs={JOB: version}, limit=100) for version in (1, 2))
    async with admin.connect() as connection:
        dialect = MysqlDialect(SystemClock())
        older_result = await connection.run_sync(lambda c: dialect.claim_due(c, "default", [older], "old")[0])
        assert [claim.run_id for claim in older_result.claims] == [supported]
        [result] = await store.attempts.claim_due([newer], "new")
        assert sorted(claim.run_id for claim in result.claims) == sorted(new)
        await connection.rollback()
    assert [claim.run_id for claim in await take(store)] == [supported]


@pytest.mark.quick_everywhere
@pytest.mark.parametrize("isolation", [None, "READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize(
    "rule", [Unique(), Unique(on_conflict="replace"), Unique(while_="queued")], ids=["return", "replace", "queued"]
)
async def test_duplicate_does_not_deadlock_with_settlement(
    store: Store, admin: AsyncEngine, rule: Unique, isolation: str | None
) -> None:
    """A settlement locks a run's row and then changes its key, while a duplicate arrives in between."""
    [run_id] = await insert_runs(store, unique(rule))
    await take(store)
    errors: list[BaseException] = []
    for engine in (store._database._engine, admin.sync_engine):  # The store would retry after a deadlock.
        event.listen(engine, "handle_error", lambda context: errors.append(context.original_exception))

    async def dispatch() -> None:
        async with admin.execution_options(isolation_level=isolation or "READ COMMITTED").begin() as tx:
            await tx.execute(text("SET @unused = 0 /*M!101108 , innodb_snapshot_isolation = OFF */"))
            await store.dispatches.insert_all([unique(rule)], tx if isolation else None)

    lock_waits = text("SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_waits'")
    values = {"id": to_bytes(run_id)}
    async with admin.begin() as settlement:
        await settlement.execute(text("SELECT 1 FROM actorjobs_runs WHERE id = :id FOR UPDATE"), values)
        before = (await settlement.execute(lock_waits)).one()
        dispatching = asyncio.create_task(dispatch())
        async for _ in polling():
            if dispatching.done() or (await settlement.execute(lock_waits)).one() != before:
                break
        await settlement.execute(text("UPDATE actorjobs_runs SET unique_digest = NULL WHERE id = :id"), values)
    await dispatching
    assert errors == []


@pytest.mark.parametrize("has_snapshot_isolation", [False, True])
async def test_transaction_with_old_snapshot_takes_freed_key(
    store: Store, admin: AsyncEngine, has_snapshot_isolation: bool
) -> None:
    await insert_runs(store, unique())
    async with admin.execution_options(isolation_level="REPEATABLE READ").begin() as tx:
        await tx.execute(text(f"SET @unused = 0 /*M!101108 , innodb_snapshot_isolation = {has_snapshot_isolation} */"))
        await tx.execute(text("SELECT count(*) FROM actorjobs_runs"))
        await store.attempts.settle([build_settlement(claim) for claim in await take(store)])
        [result] = await store.dispatches.insert_all([unique()], tx)
    assert not result.existing


@pytest.mark.quick_everywhere
async def test_deadlock_is_retried(store: Store, admin: AsyncEngine) -> None:
    """Another transaction locks the rows in reverse order. It is larger, so the store's is rolled back."""
    ids = sorted(await insert_runs(store, *(envelope() for _ in range(2))))
    await insert_runs(store, *(envelope(queue="other") for _ in range(50)))
    claims = await take(store)
    lock = text("SELECT 1 FROM actorjobs_runs WHERE id = :id FOR UPDATE")
    async with admin.begin() as connection:
        await connection.execute(text("UPDATE actorjobs_runs SET priority = 3 WHERE queue = 'other'"))
        await connection.execute(lock, {"id": to_bytes(ids[1])})
        settling = asyncio.create_task(store.attempts.settle([build_settlement(claim) for claim in claims]))
        await asyncio.sleep(0.3)
        assert not settling.done()
        await connection.execute(lock, {"id": to_bytes(ids[0])})
    assert list(await settling) == [RunState.SUCCEEDED] * 2


# --- Lost connections ------------------------------------------------------------------------------------------------


async def test_store_reconnects_after_server_outage(stores: Stores, mariadb_url: str) -> None:
    async with Proxy(mariadb_url) as proxy:
        store = await stores.open(proxy.url)
        await insert_runs(store, envelope())
        proxy.refuse()
        proxy.reset()
        for _ in range(3):
            with pytest.raises(StoreUnavailable):
                await store.dispatches.insert([envelope()])
        proxy.heal()
        await answered(lambda: insert_runs(store, envelope()))
        assert len(await take(store)) >= 2
        await store.close()


# --- Query plans -----------------------------------------------------------------------------------------------------

DIGITS = " UNION ALL ".join(f"SELECT {digit} AS d" for digit in range(10))
FILL = f"""
INSERT INTO actorjobs_runs
  (id, namespace, job, queue, priority, state, max_attempts, payload, inserted_at, available_at, finished_at, attempt,
   claimed_by, expires_at)
SELECT UNHEX(REPLACE(UUID(), '-', '')), 'default', '{JOB}', CONCAT('queue-', n % 10), n % 10,
  ELT(1 + n % 8, 'succeeded', 'succeeded', 'succeeded', 'queued', 'scheduled', 'retrying', 'expired', 'running'),
  5, '{{}}', UTC_TIMESTAMP(6), UTC_TIMESTAMP(6) + INTERVAL (n % 1000 - 500) MINUTE, UTC_TIMESTAMP(6), 1, 'w',
  IF(n % 8 < 3, UTC_TIMESTAMP(6) - INTERVAL 1 HOUR, NULL)
FROM (SELECT e.d * 10000 + d.d * 1000 + c.d * 100 + b.d * 10 + a.d AS n
  FROM ({DIGITS}) a, ({DIGITS}) b, ({DIGITS}) c, ({DIGITS}) d, (SELECT 0 AS d UNION SELECT 1 UNION SELECT 2) e) numbers
"""


@pytest.fixture
async def filled(admin: AsyncEngine) -> AsyncEngine:
    async with admin.begin() as connection:
        await connection.execute(text(FILL))
        await connection.execute(text("ANALYZE TABLE actorjobs_runs"))
    return admin


def _rows_read(connection: Connection) -> int:
    rows = connection.execute(text("SHOW SESSION STATUS LIKE 'Handler_read%'"))
    return sum(int(row[1]) for row in rows)


async def test_hot_statements_use_indexes(filled: AsyncEngine) -> None:
    """Count the rows that the server reads, because the planner's estimates can mislead."""
    dialect = MysqlDialect(SystemClock())
    regular = ClaimRequest(queue="queue-3", jobs={JOB: 1}, limit=20)
    candidates = ClaimRequest(queue="queue-3", jobs={JOB: 1}, limit=1, poison_candidates=True)
    unmatched = ClaimRequest(queue="queue-3", jobs={"unknown": 1}, limit=20)

    def settle(connection: Connection) -> object:
        claims = dialect.claim_due(connection, "default", [regular], "w")[0].claims
        before = _rows_read(connection)
        states = dialect.settle(connection, [build_settlement(claim) for claim in claims])
        assert states == [RunState.SUCCEEDED] * 20
        return _rows_read(connection) - before

    def count_reads(operation: Callable[[Connection], object]) -> Callable[[Connection], object]:
        def wrapper(connection: Connection) -> object:
            before = _rows_read(connection)
            operation(connection)
            return _rows_read(connection) - before

        return wrapper

    hot: dict[str, tuple[Callable[[Connection], object], int]] = {
        "claim": (count_reads(lambda c: dialect.claim_due(c, "default", [regular], "w")), 250),
        "claim a poison candidate": (count_reads(lambda c: dialect.claim_due(c, "default", [candidates], "w")), 150),
        "claim nothing": (count_reads(lambda c: dialect.claim_due(c, "unknown", [unmatched], "w")), 150),
        "settle": (settle, 300),
    }
    for name, (operation, max_rows) in hot.items():
        async with filled.connect() as connection:
            count = await connection.run_sync(operation)
            await connection.rollback()
        assert isinstance(count, int)
        assert count < max_rows, f"{name} reads {count} rows"


async def test_other_queries_complete_on_large_table(store: Store, filled: AsyncEngine) -> None:
    page = await store.runs.list(EVERYTHING, limit=100, cursor=None)
    await store.runs.list(EVERYTHING, limit=100, cursor=page.cursor)
    await store.runs.count_by_state(EVERYTHING)
    await store.queues.list()
    await store.queues.poll("w", [QUEUE])
    await store.attempts.lost(100)
    assert await expire(store, 100) == []
    await store.retention.purge({RunState.SUCCEEDED: 1e9}, 1000)


async def test_server_can_be_inspected_during_a_statement_with_a_binary_id(stores: Stores, mariadb_url: str) -> None:
    store = await stores.open(mariadb_url)
    lock = {"name": uuid.uuid4().hex, "id": b"\xa2\xc4" * 8}
    async with store.engine.connect() as holder, store.engine.connect() as waiter:
        await holder.execute(text("SELECT GET_LOCK(:name, 0)"), lock)
        waiting = asyncio.ensure_future(waiter.execute(text("SELECT GET_LOCK(:name, 600), :id AS id"), lock))
        try:
            assert await store.server_info() is not None
        finally:
            await holder.execute(text("SELECT RELEASE_LOCK(:name)"), lock)
            await waiting


async def test_bytes_are_sent_as_hexadecimal_literals(store: Store) -> None:
    """Raw bytes would make queries on MySQL's process list fail in other sessions."""
    value = bytes.fromhex("01a2c7")
    row = await store._database.read(lambda connection: connection.exec_driver_sql("SELECT concat(%s)", (value,)).one())
    assert row._asdict() == {"concat(_binary X'01a2c7')": value}  # A column is named after its expression.
