"""Behavior that PostgreSQL, MariaDB and MySQL share: URLs, errors, clocks, locks and lost connections."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import product
from random import Random
from typing import Any

import pytest
from sqlalchemy import create_engine, select, text, update
from sqlalchemy.engine import make_url
from sqlalchemy.exc import PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import Claim
from actorjobs._model.run import Accepted, Outcome, RunState
from actorjobs._store.execution import dispatches
from actorjobs._store.schema.tables import HEAD, VERSION_TABLE, runs
from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import SystemClock
from actorjobs.errors import (
    InvalidOption,
    SchemaOutdated,
    StorePermissionDenied,
    StoreUnavailable,
    TransactionRolledBack,
    ValueRejected,
)
from tests.store.conformance.features.uniqueness import dispatch_duplicate, unique
from tests.store.conformance.support import (
    EVERYTHING,
    build_settlement,
    cancel_run,
    claim_new_run,
    create_run_in,
    envelope,
    expire,
    insert_runs,
    take,
    worker,
)
from tests.store.databases import (
    SECRET,
    Stores,
    admin_engine,
    create_database,
    drop_database,
    is_postgres,
    is_unavailable,
    kill_connections,
    query_sessions,
)
from tests.support.waiting import polling


@pytest.fixture
async def store(stores: Stores, any_url: str) -> Store:
    return await stores.open(any_url)


@pytest.fixture
async def admin(any_url: str) -> AsyncGenerator[AsyncEngine]:
    """Yield an engine that bypasses the store."""
    engine = admin_engine(any_url, isolation_level="READ COMMITTED")
    yield engine
    await engine.dispose()


# --- URLs ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url",
    [
        f"postgresql://user:{SECRET}@localhost:99999/jobs",
        f"postgresql://user:{SECRET}@localhost:port/jobs",
        f"postgresql://user:{SECRET}@localhost",
        f"postgresql://user:{SECRET}@localhost/jobs?sslmode=perhaps",
        f"postgresql://user:{SECRET}@localhost/jobs?pool=7",
        f"postgresql://user:{SECRET}@localhost/jobs?prepared_statements=maybe",
        f"postgresql://user:{SECRET}@localhost/jobs?prepared_statement_cache_size=-1",
        f"postgresql://user:{SECRET}@localhost/jobs?target_session_attrs=writer",
        f"postgresql://user:{SECRET}@localhost/jobs?pool_size=1",
        f"postgresql://user:{SECRET}@localhost/jobs?listen=other:port",
        f"postgresql://user:{SECRET}@one:5432,two:99999/jobs",
        f"mysql://user:{SECRET}@localhost:99999/jobs",
        f"mysql://user:{SECRET}@localhost:port/jobs",
        f"mysql://user:{SECRET}@localhost",
        f"mysql://user:{SECRET}@localhost/",
        f"mysql://user:{SECRET}@localhost/jobs?ssl=perhaps",
        f"mysql://user:{SECRET}@localhost/jobs?pool_size=many",
        f"mysql://user:{SECRET}@localhost/jobs?charset=utf8mb4?ssl=verify",
    ],
)
async def test_invalid_url_is_rejected_with_one_line_error(url: str) -> None:
    with pytest.raises(InvalidOption) as raised:
        await open_store(url, namespace="default", clock=SystemClock())
    assert SECRET not in str(raised.value)
    assert "\n" not in str(raised.value)


@pytest.mark.parametrize("scheme", ["postgresql", "mysql"])
async def test_unreachable_server_is_unavailable(stores: Stores, closed_port: int, scheme: str) -> None:
    for host in ("127.0.0.1", "no-such-host.invalid"):
        assert host in await is_unavailable(stores, f"{scheme}://user:{SECRET}@{host}:{closed_port}/jobs")


async def test_login_failure_does_not_reveal_password(stores: Stores, any_url: str) -> None:
    url = make_url(any_url)
    for invalid_url in (
        url.set(username="unknown-user", password=SECRET),
        url.set(password=SECRET, database="no-such-database"),
        url.set(database="no_such_database"),
    ):
        await is_unavailable(stores, invalid_url.render_as_string(hide_password=False))


async def test_every_url_variant_works(stores: Stores, any_url: str) -> None:
    if is_postgres(any_url):
        schemes = ["postgres", "postgresql", "postgresql+asyncpg"]
        queries = ["", "?sslmode=prefer", "?prepared_statements=off"]
    else:
        schemes = ["mysql", "mariadb", "mysql+asyncmy", "mariadb+asyncmy", "mysql+aiomysql"]
        queries = ["", "?ssl=off"]
    address = any_url.partition("://")[2]
    for scheme, query in product(schemes, queries):
        store = await stores.open(f"{scheme}://{address}{query}")
        async with AsyncSession(store.engine) as session:
            [inside] = await store.dispatches.insert_all([envelope()], session)
            await session.commit()
        assert [claim.run_id for claim in await take(store)] == [inside.run_id], (scheme, query)
        await store.close()


# --- Errors ----------------------------------------------------------------------------------------------------------

POSTGRES_ERRORS: dict[str, type[Exception]] = {
    "26000": StoreUnavailable,  # PgBouncer switched servers under a prepared statement
    "25006": StoreUnavailable,  # read-only after a failover
    "53300": StoreUnavailable,  # too many clients
    "57P03": StoreUnavailable,  # starting up
    "42P01": StoreUnavailable,  # a table that is being replaced
    "P0001": StoreUnavailable,  # any other error
    "42501": StorePermissionDenied,
    "22001": ValueRejected,
    "23514": ValueRejected,
    "54000": ValueRejected,
}
MYSQL_ERRORS: dict[str, type[Exception]] = {
    "1047": StoreUnavailable,  # a Galera node that is not ready
    "1290": StoreUnavailable,  # read-only after a failover
    "1105": StoreUnavailable,  # any other error
    "1142": StorePermissionDenied,
    "1406": ValueRejected,
    "1264": ValueRejected,
}


async def test_only_data_errors_raise_value_rejected(store: Store, any_url: str) -> None:
    database = store._database
    if is_postgres(any_url):
        errors = POSTGRES_ERRORS
        template = "DO $$ BEGIN RAISE EXCEPTION 'no' USING ERRCODE = '{}'; END $$"
    else:
        errors = MYSQL_ERRORS
        template = "SIGNAL SQLSTATE '45000' SET MYSQL_ERRNO = {}, MESSAGE_TEXT = 'no'"
    for code, kind in errors.items():
        for perform in (database.write, database.write_statement, database.read):
            with pytest.raises(kind) as raised:
                await perform(lambda connection, code=code: connection.execute(text(template.format(code))))
            assert type(raised.value) is kind, code
        await insert_runs(store, envelope())


# --- Schema ----------------------------------------------------------------------------------------------------------


@pytest.fixture
async def empty_url(any_server: str) -> AsyncGenerator[str]:
    """Yield the URL of a database without tables."""
    url = await create_database(any_server, is_migrated=False)
    yield url
    await drop_database(any_server, url)


@pytest.mark.quick_everywhere
async def test_empty_database_is_outdated_until_upgraded(stores: Stores, empty_url: str) -> None:
    store = await stores.create(empty_url)
    assert await store.schema_version() is None
    with pytest.raises(SchemaOutdated, match="actorjobs db upgrade"):
        await store.open()
    for _ in range(2):
        await store.migrate()
        await store.open()
        assert await store.schema_version() == HEAD
    await insert_runs(store, envelope())


async def test_incompatible_newer_schema_is_rejected(stores: Stores, empty_url: str) -> None:
    store = await stores.create(empty_url)
    await store.migrate()
    async with store.engine.begin() as connection:
        await connection.execute(text(f"UPDATE {VERSION_TABLE} SET version_num = '9999'"))
    await insert_runs(await stores.open(empty_url), envelope())
    async with store.engine.begin() as connection:
        await connection.execute(text("UPDATE actorjobs_identity SET oldest_compatible = '9999'"))
    for attempt in (store.open, store.migrate):
        with pytest.raises(SchemaOutdated, match=r"9999.*Upgrade the actorjobs package"):
            await attempt()


# --- Time ------------------------------------------------------------------------------------------------------------


class SkewedClock(SystemClock):
    """A clock that is one hour fast."""

    def now(self) -> Any:
        return super().now() + timedelta(hours=1)


async def read_server_time(connection: AsyncConnection) -> datetime:
    now = "clock_timestamp()" if connection.dialect.name == "postgresql" else "UTC_TIMESTAMP(6)"
    return (await connection.execute(text(f"SELECT {now}"))).scalar_one().replace(tzinfo=UTC)


async def test_timestamps_use_database_clock(stores: Stores, any_url: str, admin: AsyncEngine) -> None:
    store = await stores.open(any_url, clock=SkewedClock())
    registered_at = await store.workers.register(worker())
    claim = await claim_new_run(store, expires_in=60)
    [state] = await store.attempts.settle([build_settlement(claim, Outcome.FAILED)])
    assert state is RunState.RETRYING
    assert await expire(store, 10) == []
    await store.workers.heartbeat("worker-1")
    [worker_row] = await store.workers.list()
    await cancel_run(store, claim.run_id)
    run = await store.runs.get(claim.run_id)
    async with admin.connect() as connection:
        now = await read_server_time(connection)
    times = [
        registered_at,
        worker_row.last_heartbeat_at,
        claim.claimed_at,
        run.inserted_at,
        run.available_at,
        run.canceled_at,
    ]
    times += [entry.at for entry in await store.runs.history(run.id)]
    assert all(at is not None and abs(now - at) < timedelta(minutes=1) for at in times), times


async def test_inserted_at_is_dispatch_time_not_transaction_start(store: Store) -> None:
    async with store.engine.connect() as connection:
        began = await read_server_time(connection)
        await asyncio.sleep(0.3)
        [new] = await store.dispatches.insert_all([envelope(delay=1)], connection)
        await connection.commit()
    run = await store.runs.get(new.run_id)
    assert run.inserted_at - began > timedelta(seconds=0.25)
    assert run.available_at - run.inserted_at == timedelta(seconds=1)


# --- Other transactions ----------------------------------------------------------------------------------------------


@asynccontextmanager
async def hold_key(store: Store, admin: AsyncEngine, key: str) -> AsyncGenerator[None]:
    """Hold the idempotency key in another open transaction, and roll it back on exit."""
    async with admin.connect() as connection:
        await store.dispatches.insert_all([envelope(idempotency_key=key)], connection)
        yield
        await connection.rollback()


async def test_uncommitted_key_does_not_block_other_dispatches(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatches, "KEY_LOCK_TIMEOUT", 25)
    key = uuid.uuid4().hex  # Use a new key, because InnoDB also locks the delete-marked entry of an old one.
    async with hold_key(store, admin, key):
        keyed = asyncio.create_task(store.dispatches.insert([envelope(idempotency_key=key)]))
        for number in range(5):  # Dispatch without a key and with other keys.
            await insert_runs(store, envelope())
            await insert_runs(store, envelope(idempotency_key=f"other-{number}"))
        assert not keyed.done()
    [result] = await keyed
    assert isinstance(result, Accepted)


async def test_wait_for_uncommitted_key_times_out(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatches, "KEY_LOCK_TIMEOUT", 1)
    key = uuid.uuid4().hex  # Use a new key, because InnoDB also locks the delete-marked entry of an old one.
    async with hold_key(store, admin, key):
        [result] = await store.dispatches.insert([envelope(idempotency_key=key)])
        assert isinstance(result, StoreUnavailable)
    await insert_runs(store, envelope(idempotency_key=key))
    if admin.dialect.name != "postgresql":
        async with store.engine.connect() as connection:
            assert (await connection.execute(text("SELECT @@innodb_lock_wait_timeout"))).scalar_one() == 5


async def test_locked_key_fails_only_its_own_run_in_group(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatches, "KEY_LOCK_TIMEOUT", 1)
    group = [envelope(idempotency_key=f"k{number}") for number in range(20)]
    async with hold_key(store, admin, "k7"):
        results = await store.dispatches.insert(group)
    assert isinstance(results[7], StoreUnavailable)
    assert group[7].id in str(results[7])
    for sent, result in zip(group[:7] + group[8:], [*results[:7], *results[8:]], strict=True):
        assert result == Accepted(run_id=sent.id, existing=False)


async def test_uncommitted_key_is_acquired_after_rollback(store: Store, admin: AsyncEngine) -> None:
    async with hold_key(store, admin, "k"):
        sent = envelope(idempotency_key="k")
        keyed = asyncio.create_task(store.dispatches.insert([sent]))
        await asyncio.sleep(0.2)
        assert not keyed.done()
    assert await keyed == [Accepted(run_id=sent.id, existing=False)]


async def test_transaction_on_another_backend_is_rejected(store: Store) -> None:
    engine = create_engine("sqlite://")
    with Session(engine) as session, pytest.raises(InvalidOption, match="sqlite"):
        await store.dispatches.insert_all([envelope()], session)
    engine.dispose()


async def test_rolled_back_transaction_cannot_be_committed(store: Store) -> None:
    async with store.engine.connect() as connection:
        await connection.execution_options(isolation_level="REPEATABLE READ")
        if connection.dialect.name != "postgresql":  # MariaDB 11.8 enables this option by default.
            if not (await connection.execute(text("SHOW VARIABLES LIKE 'innodb_snapshot_isolation'"))).all():
                pytest.skip("MySQL has no such option")
            await connection.execute(text("SET SESSION innodb_snapshot_isolation = ON"))
            await connection.rollback()
        await connection.execute(text("SELECT count(*) FROM actorjobs_runs"))
        await insert_runs(store, envelope(idempotency_key="k"))
        with pytest.raises(TransactionRolledBack, match="Retry the transaction from the beginning"):
            await store.dispatches.insert_all([envelope(idempotency_key="k")], connection)
        with pytest.raises(PendingRollbackError):
            await connection.commit()
        await connection.rollback()


async def test_locked_runs_are_skipped(store: Store, admin: AsyncEngine) -> None:
    locked, free = await insert_runs(store, envelope(priority=9), envelope())
    [expiring] = await insert_runs(store, envelope(queue="other", expires_in=0))
    async with admin.begin() as connection:
        for run_id in (locked, expiring):  # Lock one at a time, or the server may lock the whole small table.
            await connection.execute(select(runs.c.id).where(runs.c.id == run_id).with_for_update())
        async with asyncio.timeout(60):
            assert [claim.run_id for claim in await take(store, limit=1)] == [free]
            assert await take(store) == []
            assert await expire(store, 10) == []
    async with asyncio.timeout(60):  # The server may release the locks shortly after the commit.
        while not (claims := await take(store)):
            pass
        while not (expired := await expire(store, 10)):
            pass
    assert ([claim.run_id for claim in claims], expired) == ([locked], [expiring])


async def test_run_being_reopened_is_not_purged(store: Store, admin: AsyncEngine) -> None:
    run = await create_run_in(store, RunState.CANCELED)
    await asyncio.sleep(0.01)
    async with admin.begin() as connection:
        await connection.execute(update(runs).where(runs.c.id == run.id).values(state="queued", finished_at=None))
        async with asyncio.timeout(60):
            assert (await store.retention.purge({RunState.CANCELED: 0.0}, 10)).deleted == 0
    assert (await store.runs.get(run.id)).state is RunState.QUEUED


async def _deadlocks(admin: AsyncEngine) -> int:
    """Count PostgreSQL's deadlocks. InnoDB has some that the store can only retry."""
    if admin.dialect.name != "postgresql":
        return 0
    async with admin.connect() as connection:
        await connection.execute(text("SELECT pg_stat_force_next_flush()"))
        await connection.commit()
        await asyncio.sleep(1.1)  # Other backends report up to a second late.
        query = text("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()")
        return int((await connection.execute(query)).scalar_one())


@pytest.mark.quick_everywhere
async def test_concurrent_settles_all_complete(stores: Stores, any_url: str, admin: AsyncEngine) -> None:
    """Settle the same runs in different orders, with claims and sweeps, for at least two seconds."""
    open_stores = [await stores.open(any_url) for _ in range(3)]
    before = await _deadlocks(admin)
    await insert_runs(open_stores[0], *(envelope(max_attempts=10_000) for _ in range(60)))
    shared: list[Claim] = []
    done = [0]
    deadline = time.monotonic() + 2

    def should_continue() -> bool:
        return time.monotonic() < deadline or done[0] <= (10 if is_postgres(any_url) else 100)

    async def settle(store: Store, random: Random) -> None:
        while should_continue():
            claims = random.sample(shared, min(len(shared), 30))
            done[0] += sum(
                state is not None
                for state in await store.attempts.settle(
                    [build_settlement(claim, random.choice([Outcome.FAILED, Outcome.INTERRUPTED])) for claim in claims]
                )
            )
            await asyncio.sleep(0)

    async def claim(store: Store, random: Random) -> None:
        while should_continue():
            claims = await take(store, f"worker-{random.randrange(3)}", limit=random.choice([3, 20]))
            random.shuffle(claims)
            shared.extend(claims)
            del shared[:-60]
            if not claims:
                await asyncio.sleep(0.005)

    async def sweep(store: Store) -> None:
        while should_continue():
            await store.attempts.lost(10)
            await expire(store, 10)
            await store.retention.purge({RunState.SUCCEEDED: 0.0}, 10)
            await store.queues.list()

    work = [settle(store, Random(n)) for n, store in enumerate(open_stores * 2)]
    work += [claim(store, Random(n)) for n, store in enumerate(open_stores)]
    await asyncio.gather(*work, sweep(open_stores[0]))
    assert await _deadlocks(admin) == before


@pytest.mark.long
async def test_concurrent_keyed_inserts_all_complete(stores: Stores, any_url: str, admin: AsyncEngine) -> None:
    open_stores = [await stores.open(any_url) for _ in range(3)]
    before = await _deadlocks(admin)
    random = Random(7)
    for round in range(12 if is_postgres(any_url) else 3):
        groups = [
            [envelope(idempotency_key=f"{round}-{key}") for key in random.sample(range(200), 200)] for _ in open_stores
        ]
        group_results = await asyncio.gather(
            *(store.dispatches.insert(group) for store, group in zip(open_stores, groups, strict=True))
        )
        results = [result for group in group_results for result in group]
        assert sum(isinstance(result, Accepted) and not result.existing for result in results) == 200
        assert sum(isinstance(result, Accepted) for result in results) == 600
    assert await _deadlocks(admin) == before


# --- Lost connections ------------------------------------------------------------------------------------------------


@pytest.mark.quick_everywhere
async def test_connections_lost_in_use_are_replaced(store: Store, admin: AsyncEngine) -> None:
    stopped = asyncio.Event()
    outages: list[StoreUnavailable] = []
    new: list[str] = []

    async def work() -> None:
        while not stopped.is_set():
            sent = envelope()
            try:
                [result] = await store.dispatches.insert([sent])
                await store.runs.get(sent.id)
            except StoreUnavailable as outage:
                outages.append(outage)
            else:
                assert isinstance(result, Accepted)
                new.append(sent.id)

    workers = [asyncio.create_task(work()) for _ in range(4)]
    for _ in range(5):
        before = len(new)
        async for _ in polling():
            if len(new) > before + 20:
                break
        assert await kill_connections(admin) > 0
    before = len(new)
    async for _ in polling():
        if len(new) > before + 20:
            break
    stopped.set()
    await asyncio.gather(*workers)
    assert outages, "the connections were in use"
    assert len(outages) < 200
    assert set(new) <= set(await store.runs.states(new))


async def _dispatch(store: Store) -> None:
    await store.dispatches.insert([envelope()])


async def _dispatch_with_key(store: Store) -> None:
    await store.dispatches.insert([envelope(idempotency_key="k")])


async def _list(store: Store) -> None:
    await store.runs.list(EVERYTHING, limit=5, cursor=None)


# The oldest supported SQLAlchemy closes some connections only during garbage collection.
@pytest.mark.filterwarnings("ignore:The garbage collector is trying to clean up")
async def test_canceled_callers_leak_no_connection(store: Store, admin: AsyncEngine) -> None:
    await insert_runs(store, envelope())
    random = Random(7)
    operations: list[Callable[[Store], Coroutine[Any, Any, object]]] = [_dispatch, _dispatch_with_key, take, _list]
    for _ in range(40):
        caller = asyncio.create_task(random.choice(operations)(store))
        await asyncio.sleep(random.random() * 0.01)
        caller.cancel()
        with suppress(asyncio.CancelledError):
            await caller
    [run_id] = await insert_runs(store, envelope())
    assert (await store.runs.get(run_id)).id == run_id, "a query must not receive the result of a canceled query"
    if admin.dialect.name == "postgresql":
        query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'"
    else:
        query = """SELECT count(*) FROM information_schema.innodb_trx t
          JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id
          WHERE p.db = DATABASE() AND p.id <> CONNECTION_ID()"""
    async for _ in polling():
        async with admin.connect() as connection:
            if await query_sessions(connection, query) == [0]:
                break
        await asyncio.sleep(0.15)  # MySQL 9.5 refreshes its transaction list only after 0.1 s without a read.


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize("on_conflict", ["return", "replace"])
async def test_open_duplicate_delays_no_run_and_starts_after_the_commit(
    store: Store, admin: AsyncEngine, on_conflict: Any, isolation: str
) -> None:
    rule = Unique(while_="queued", on_conflict=on_conflict)
    [waiting] = await insert_runs(store, unique(rule))
    async with admin.execution_options(isolation_level=isolation).begin() as tx:
        [deferred] = await store.dispatches.insert_all([unique(rule)], tx)
        assert await dispatch_duplicate(store, unique(rule)) == waiting
        await store.dependencies.sweep()
        assert [claim.run_id for claim in await take(store)] == [waiting]
    await store.dependencies.sweep()
    assert [claim.run_id for claim in await take(store)] == [deferred.run_id]


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ"])
@pytest.mark.parametrize("outcome", [Outcome.SUCCEEDED, Outcome.FAILED])
async def test_open_debounce_blocks_no_settlement(
    store: Store, admin: AsyncEngine, outcome: Outcome, isolation: str
) -> None:
    rule = Unique(while_="queued", on_conflict="replace")
    await insert_runs(store, unique(rule))
    [started] = await take(store)
    settlements = [build_settlement(started, outcome), build_settlement(await claim_new_run(store))]
    async with admin.execution_options(isolation_level=isolation).begin() as tx:
        await store.dispatches.insert_all([unique(rule)], tx)
        states = await store.attempts.settle(settlements, skip_locked=True)
    assert states == [settlement.decision.state for settlement in settlements]
