"""What only the PostgreSQL store must do: share a server with other transactions, and outlive its connections."""

from __future__ import annotations

import asyncio
import re
import shutil
import socket
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Connection, create_engine, event, text
from sqlalchemy.engine import make_url
from sqlalchemy.exc import PendingRollbackError
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.orm import Session

from actorjobs._jobs import Unique
from actorjobs._model.claims import Claim
from actorjobs._model.run import Accepted, After, Outcome, RunState, new_id
from actorjobs._store import Store, open_store
from actorjobs._store.backends.postgres import database as postgres
from actorjobs._store.backends.postgres import failover as postgres_hosts
from actorjobs._store.backends.postgres.dialect import PostgresDialect
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.schema.tables import HEAD, VERSION_TABLE, metadata
from actorjobs._store.sql import migrate, pooled, scan_cursor
from actorjobs._store.sql.new_rows import envelopes_to_rows
from actorjobs._store.workflows import admission
from actorjobs._support.clock import SystemClock
from actorjobs.errors import (
    InvalidOption,
    SchemaOutdated,
    StorePermissionDenied,
    StoreUnavailable,
    TransactionRolledBack,
    ValueRejected,
)
from tests.store.conformance.support import (
    EVERYTHING,
    JOB,
    QUEUE,
    accepted,
    brought_to,
    end,
    ending,
    envelope,
    expire,
    take,
    taken,
    worker,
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
from tests.support.waiting import TIMEOUT_SECONDS, answered


@pytest.fixture
async def store(stores: Stores, postgres_url: str) -> Store:
    return await stores.opened(postgres_url)


@pytest.fixture
async def admin(postgres_url: str) -> AsyncGenerator[AsyncEngine]:
    """A way into the database past the store."""
    engine = admin_engine(postgres_url)
    yield engine
    await engine.dispose()


async def until() -> AsyncIterator[None]:
    """Try again, for a minute."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        yield
        await asyncio.sleep(0.05)
    raise AssertionError("that should have happened by now")


# --- addresses -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url",
    [
        f"postgresql://user:{SECRET}@localhost:99999/jobs",
        f"postgresql://user:{SECRET}@localhost:port/jobs",
        f"postgresql://user:{SECRET}@localhost",
        f"postgresql://user:{SECRET}@localhost/jobs?sslmode=perhaps",
        f"postgresql://user:{SECRET}@localhost/jobs?pool=7",
        f"postgresql://user:{SECRET}@localhost/jobs?prepared_statements=maybe",
        f"postgresql://user:{SECRET}@localhost/jobs?target_session_attrs=writer",
        f"postgresql://user:{SECRET}@localhost/jobs?pool_size=1",
        f"postgresql://user:{SECRET}@localhost/jobs?listen=other:port",
        f"postgresql://user:{SECRET}@one:5432,two:99999/jobs",
    ],
)
async def test_an_address_that_cannot_be_is_refused_in_one_line(url: str) -> None:
    with pytest.raises(InvalidOption) as refusal:
        await open_store(url, namespace="default", clock=SystemClock())
    assert SECRET not in str(refusal.value)
    assert "\n" not in str(refusal.value)


async def test_a_session_in_the_schema_of_a_tenant_loses_no_run(store: Store, admin: AsyncEngine) -> None:
    async with admin.begin() as connection:
        await connection.execute(text("CREATE SCHEMA IF NOT EXISTS tenant"))
    async with AsyncSession(store.engine) as session:  # the engine is known from now on
        await store.dispatches.insert_all([envelope()], session)
        await session.commit()
        await session.execute(text("SET LOCAL search_path TO tenant"))
        with pytest.raises(InvalidOption, match="another database or schema"):
            await store.dispatches.insert_all([envelope()], session)
        await session.rollback()
        await session.connection(execution_options={"schema_translate_map": {None: "tenant"}})
        [accepted] = await store.dispatches.insert_all([envelope()], session)
        await session.commit()
    assert (await store.runs.get(accepted.run_id)).state is RunState.QUEUED


async def test_a_server_that_is_not_there_is_unavailable(stores: Stores, silent_port: int) -> None:
    for host in ("127.0.0.1", "no-such-host.invalid"):
        assert host in await is_unavailable(stores, f"postgresql://user:{SECRET}@{host}:{silent_port}/jobs")


NOT_POSTGRES = b"HTTP/1.1 400 Bad Request\r\n\r\n"
ASKS_FOR_PASSWORD = b"R\x00\x00\x00\x08\x00\x00\x00\x03"
REFUSES_PASSWORD = b"E\x00\x00\x00\x3aSFATAL\0VFATAL\0C28P01\0Mpassword authentication failed\0\0"


@pytest.mark.parametrize("answers", [[NOT_POSTGRES], [ASKS_FOR_PASSWORD, REFUSES_PASSWORD]], ids=["other", "password"])
async def test_a_server_that_refuses_is_unavailable(stores: Stores, answers: list[bytes]) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for line in answers:
            await reader.read(1000)
            writer.write(line)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        await is_unavailable(stores, f"postgresql://user:{SECRET}@127.0.0.1:{port}/jobs?sslmode=disable")


async def test_strangers_are_not_let_in_and_no_password_is_shown(stores: Stores, postgres_url: str) -> None:
    url = make_url(postgres_url)
    for wrong in (
        url.set(username="nobody-of-that-name", password=SECRET),
        url.set(password=SECRET, database="no-such-database"),
    ):
        await is_unavailable(stores, wrong.render_as_string(hide_password=False))


@pytest.mark.parametrize("scheme", ["postgres", "postgresql", "postgresql+asyncpg"])
@pytest.mark.parametrize("options", ["", "?sslmode=prefer", "?prepared_statements=off"])
async def test_any_spelling_of_the_address_works(stores: Stores, postgres_url: str, scheme: str, options: str) -> None:
    store = await stores.opened(postgres_url.replace("postgresql", scheme, 1) + options)
    async with AsyncSession(store.engine) as session:
        [inside] = await store.dispatches.insert_all([envelope()], session)
        await session.commit()
    assert [claim.run_id for claim in await take(store)] == [inside.run_id]


async def test_prepared_statements_can_be_switched_off(stores: Stores, postgres_url: str) -> None:
    left: dict[str, int] = {}
    for switch in ("on", "off"):
        store = await stores.opened(f"{postgres_url}?prepared_statements={switch}")
        claim = await taken(store)
        assert list(await store.attempts.settle([ending(claim)])) == [RunState.SUCCEEDED]
        async with store.engine.connect() as connection:
            others = "SELECT count(*) FROM pg_prepared_statements WHERE statement NOT LIKE '%pg_prepared_statements%'"
            found = await connection.execute(text(others))
            left[switch] = found.scalar_one()
    assert left["on"] > 0
    assert left["off"] == 0


async def test_of_several_hosts_the_one_that_takes_writes_is_found(
    stores: Stores, postgres_url: str, silent_port: int
) -> None:
    url = make_url(postgres_url)
    hosts = f"127.0.0.1:{silent_port},{url.host}:{url.port}"
    for options in ("", "?target_session_attrs=primary", "?target_session_attrs=prefer-standby"):
        store = await stores.opened(postgres_url.replace(f"{url.host}:{url.port}", hosts) + options)
        assert len(await accepted(store, envelope())) == 1
    standby = postgres_url.replace(f"{url.host}:{url.port}", hosts) + "?target_session_attrs=standby"
    with pytest.raises(StoreUnavailable):
        await (await stores.made(standby)).open()


@pytest.mark.long
async def test_a_host_that_has_vanished_is_waited_for_once(
    stores: Stores, postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It gives no answer of any kind, and is named first. The driver's time-out is over before the next one's turn."""
    monkeypatch.setattr(postgres, "HOST_TIMEOUT_SECONDS", 2.0)
    url = make_url(postgres_url)
    with socket.create_server(("127.0.0.1", 0)) as vanished:
        hosts = f"127.0.0.1:{vanished.getsockname()[1]},{url.host}:{url.port}"
        address = postgres_url.replace(f"{url.host}:{url.port}", hosts)
        for _ in range(2):  # the second one knows what the first has found out
            store = await stores.opened(address)
            await asyncio.gather(*(store.runs.list(EVERYTHING, limit=5, cursor=None) for _ in range(5)))
        vanished.setblocking(False)
        with vanished.accept()[0], pytest.raises(BlockingIOError):
            vanished.accept()


@pytest.mark.long
async def test_a_server_that_freezes_is_left_for_the_next_one(
    stores: Stores, postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It closes no connection, and its system still takes what is sent. No statement may wait for its own time-out."""
    monkeypatch.setattr(postgres, "STATEMENT_TIMEOUT_SECONDS", 10 * TIMEOUT_SECONDS)
    for module in (postgres, postgres_hosts):
        monkeypatch.setattr(module, "HOST_TIMEOUT_SECONDS", 2.0)
    url = make_url(postgres_url)
    async with Proxy(postgres_url) as one, Proxy(postgres_url) as other:
        hosts = f"127.0.0.1:{one.port},127.0.0.1:{other.port}"
        store = await stores.opened(postgres_url.replace(f"{url.host}:{url.port}", hosts))
        await store.now()
        assert (one.connections > 0, other.connections) == (True, 0)
        one.black_hole()
        await asyncio.gather(*(answered(store.now) for _ in range(5)))


async def test_the_server_sees_who_is_connected_and_how_often(stores: Stores, postgres_url: str) -> None:
    store = await stores.opened(f"{postgres_url}?application_name=shop&pool_size=3")
    await asyncio.gather(*(store.runs.list(EVERYTHING, limit=5, cursor=None) for _ in range(20)))
    async with store.engine.connect() as connection:
        shop = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'shop'"
        assert 1 <= (await connection.execute(text(shop))).scalar_one() <= 3


async def test_connections_that_are_not_needed_are_closed(
    stores: Stores, postgres_url: str, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = await stores.opened(f"{postgres_url}?application_name=spare")

    async def are_open() -> int:
        spare = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'spare'"
        async with admin.connect() as connection:
            return int((await connection.execute(text(spare))).scalar_one())

    await asyncio.gather(*(store.now() for _ in range(200)))
    assert await are_open() > 1
    monkeypatch.setattr(pooled, "CLOSE_SPARE_SECONDS", 0)
    monkeypatch.setattr(pooled, "SPARE_SECONDS", 0)
    async for _ in until():  # the server takes a moment to end a session
        await store.now()
        if await are_open() == 1:
            break


async def test_a_listening_connection_that_has_fallen_silent_is_replaced(
    stores: Stores, postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(postgres, "LISTEN_CHECK_SECONDS", 0.1)
    monkeypatch.setattr(postgres, "ECHO_SECONDS", 0.5)
    noticed = asyncio.Event()
    async with Proxy(postgres_url) as proxy:
        store = await stores.opened(f"{postgres_url}?listen=127.0.0.1:{proxy.port}")
        async with store.listen(lambda _: noticed.set()) as problem:
            await asyncio.wait_for(noticed.wait(), 60)
            proxy.black_hole()
            async for _ in until():
                if problem() is not None:
                    break
            proxy.heal()
            async for _ in until():
                noticed.clear()
                store.notify("default")
                with suppress(TimeoutError):
                    await asyncio.wait_for(noticed.wait(), 0.5)
                    break


async def test_listening_may_have_an_address_of_its_own(stores: Stores, postgres_url: str, silent_port: int) -> None:
    """As with PgBouncer in transaction mode, which passes on no notifications."""
    url, other = make_url(postgres_url), await stores.opened(postgres_url)
    noticed = asyncio.Event()
    store = await stores.opened(f"{postgres_url}?listen={url.host}:{url.port}")
    async with store.listen(lambda _: noticed.set()) as problem:
        async for _ in until():
            other.notify("default")
            if noticed.is_set():
                break
        assert problem() is None
    store = await stores.opened(f"{postgres_url}?listen=127.0.0.1:{silent_port}")
    async with store.listen(lambda _: noticed.set()) as problem:
        async for _ in until():
            if problem() is not None:
                break


async def test_notifications_that_do_not_arrive_are_noticed(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(postgres, "ECHO_SECONDS", 0.2)
    monkeypatch.setattr(postgres, "LISTEN_CHECK_SECONDS", 0.1)
    monkeypatch.setattr(postgres, "NOTIFY", text("NOTIFY elsewhere"))
    async with store.listen(lambda _: None) as problem:
        async for _ in until():
            if "?listen=HOST:PORT" in (problem() or ""):
                break


# --- errors ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("state", "kind"),
    [
        ("26000", StoreUnavailable),  # PgBouncer has changed servers under a prepared statement
        ("25006", StoreUnavailable),  # read-only after a fail-over
        ("53300", StoreUnavailable),  # too many clients
        ("57P03", StoreUnavailable),  # starting up
        ("42P01", StoreUnavailable),  # a table that is being replaced
        ("P0001", StoreUnavailable),  # whatever else there may be
        ("42501", StorePermissionDenied),
        ("22001", ValueRejected),
        ("23514", ValueRejected),
        ("54000", ValueRejected),
    ],
)
async def test_only_what_is_surely_about_a_value_is_taken_for_that(
    store: Store, state: str, kind: type[Exception]
) -> None:
    statement = text(f"DO $$ BEGIN RAISE EXCEPTION 'no' USING ERRCODE = '{state}'; END $$")
    at_once = partial(store._database.write, only="one statement")
    for perform in (store._database.write, at_once, store._database.read):
        with pytest.raises(kind) as refusal:
            await perform(lambda connection: connection.execute(statement))
        assert type(refusal.value) is kind
    await accepted(store, envelope())


# --- schema ----------------------------------------------------------------------------------------------------------


@pytest.fixture
async def empty_url(postgres_server: str) -> AsyncGenerator[str]:
    """A database without tables."""
    url = await create_database(postgres_server, is_migrated=False)
    yield url
    await drop_database(postgres_server, url)


async def test_a_database_without_tables_is_outdated_until_it_is_upgraded(stores: Stores, empty_url: str) -> None:
    store = await stores.made(empty_url)
    assert await store.schema_version() is None
    with pytest.raises(SchemaOutdated, match="actorjobs db upgrade"):
        await store.open()
    for _ in range(2):
        await store.migrate()
        await store.open()
        assert await store.schema_version() == HEAD
    await accepted(store, envelope())


async def test_a_newer_schema_is_refused_once_it_does_not_serve_this_release(stores: Stores, empty_url: str) -> None:
    store = await stores.made(empty_url)
    await store.migrate()
    async with store.engine.begin() as connection:
        await connection.execute(text(f"UPDATE {VERSION_TABLE} SET version_num = '9999'"))
    await accepted(await stores.opened(empty_url), envelope())
    async with store.engine.begin() as connection:
        await connection.execute(text("UPDATE actorjobs_identity SET oldest_compatible = '9999'"))
    for attempt in (store.open, store.migrate):
        with pytest.raises(SchemaOutdated, match=r"9999.*upgrade the package"):
            await attempt()


NEXT_MIGRATION = """
from alembic import op

revision, down_revision = "0002", "0001"

def upgrade():
    op.execute("CREATE TABLE actorjobs_next (id INTEGER)")

def downgrade():
    op.execute("DROP TABLE actorjobs_next")
"""


async def test_an_upgrade_can_be_taken_back(
    stores: Stores, empty_url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(migrate.MIGRATIONS, tmp_path / "next")
    (tmp_path / "next" / "versions" / "0002_next.py").write_text(NEXT_MIGRATION)
    store = await stores.made(empty_url)
    with monkeypatch.context() as next_release:
        next_release.setattr(migrate, "MIGRATIONS", tmp_path / "next")
        next_release.setattr(migrate, "REVISIONS", ("0001", "0002"))
        next_release.setattr(migrate, "HEAD", "0002")
        await store.migrate()
        assert await store.schema_version() == "0002"
        await accepted(await stores.opened(empty_url), envelope())
        await store.downgrade()
    assert await store.schema_version() == HEAD
    await accepted(await stores.opened(empty_url), envelope())
    with pytest.raises(InvalidOption, match="no schema before 0001"):
        await store.downgrade()


async def test_the_migrated_schema_is_the_one_the_code_knows(admin: AsyncEngine) -> None:
    def differences(connection: Connection) -> list[Any]:
        options = {"compare_type": True, "compare_server_default": True, "include_object": _is_not_the_version}
        found: list[Any] = compare_metadata(MigrationContext.configure(connection, opts=options), metadata)
        return found

    async with admin.connect() as connection:
        assert await connection.run_sync(differences) == []


def _is_not_the_version(_item: object, name: str | None, *_rest: object) -> bool:
    return name != VERSION_TABLE


# --- time ------------------------------------------------------------------------------------------------------------


class Wrong(SystemClock):
    """The clock of a machine that is an hour ahead."""

    def now(self) -> Any:
        return super().now() + timedelta(hours=1)


async def test_times_are_the_databases_not_the_machines(stores: Stores, postgres_url: str, admin: AsyncEngine) -> None:
    store = await stores.opened(postgres_url, clock=Wrong())
    joined = await store.workers.register(worker())
    claim = await taken(store, expires_in=60)
    [state] = await store.attempts.settle([ending(claim, Outcome.FAILED)])
    assert state is RunState.RETRYING
    assert await expire(store, 10) == []
    await store.workers.heartbeat("worker-1")
    [beaten] = await store.workers.list()
    await store.runs.cancel(claim.run_id, None, None)
    run = await store.runs.get(claim.run_id)
    async with admin.connect() as connection:
        now = (await connection.execute(text("SELECT clock_timestamp()"))).scalar_one()
    times = [joined, beaten.last_heartbeat_at, claim.claimed_at, run.inserted_at, run.available_at, run.canceled_at]
    times += [entry.at for entry in await store.runs.history(run.id)]
    assert all(at is not None and abs(now - at) < timedelta(minutes=1) for at in times), times


async def test_a_run_is_accepted_when_it_is_dispatched_not_when_the_transaction_began(store: Store) -> None:
    async with store.engine.connect() as connection:
        began = (await connection.execute(text("SELECT now()"))).scalar_one()
        await asyncio.sleep(0.3)
        [new] = await store.dispatches.insert_all([envelope(delay=1)], connection)
        await connection.commit()
    run = await store.runs.get(new.run_id)
    assert run.inserted_at - began > timedelta(seconds=0.25)
    assert run.available_at - run.inserted_at == timedelta(seconds=1)


# --- other transactions ----------------------------------------------------------------------------------------------


@asynccontextmanager
async def foreign_insert(admin: AsyncEngine, key: str) -> AsyncGenerator[None]:
    """Somebody's open transaction that has taken this idempotency key; in the end it is rolled back."""
    one = envelope(idempotency_key=key)
    statements = PostgresDialect(SystemClock())
    [row] = envelopes_to_rows([one])
    assert not isinstance(row, Exception)
    async with admin.connect() as connection:
        await connection.run_sync(lambda c: statements.add_runs(c, "default", [(one, row)]))
        yield
        await connection.rollback()


async def test_a_key_in_somebodys_open_transaction_holds_up_nothing_else(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "KEY_WAIT_SECONDS", 25)
    async with foreign_insert(admin, "k"):
        keyed = asyncio.create_task(store.dispatches.insert([envelope(idempotency_key="k")]))
        for number in range(5):  # what has no key, or another one
            await accepted(store, envelope())
            await accepted(store, envelope(idempotency_key=f"other-{number}"))
        assert not keyed.done()
    [answer] = await keyed
    assert isinstance(answer, Accepted)


async def test_a_key_in_somebodys_open_transaction_is_waited_for_only_so_long(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "KEY_WAIT_SECONDS", 1)
    async with foreign_insert(admin, "k"):
        [answer] = await store.dispatches.insert([envelope(idempotency_key="k")])
        assert isinstance(answer, StoreUnavailable)
    await accepted(store, envelope(idempotency_key="k"))


async def test_of_a_group_only_the_run_whose_key_is_held_has_to_wait(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admission, "KEY_WAIT_SECONDS", 0.3)
    group = [envelope(idempotency_key=f"k{number}") for number in range(20)]
    async with foreign_insert(admin, "k7"):
        answers = await store.dispatches.insert(group)
    assert isinstance(answers[7], StoreUnavailable)
    assert group[7].id in str(answers[7])
    for one, answer in zip(group[:7] + group[8:], [*answers[:7], *answers[8:]], strict=True):
        assert answer == Accepted(run_id=one.id, existing=False)


async def test_a_key_in_somebodys_transaction_is_ours_if_that_rolls_back(store: Store, admin: AsyncEngine) -> None:
    async with foreign_insert(admin, "k"):
        one = envelope(idempotency_key="k")
        keyed = asyncio.create_task(store.dispatches.insert([one]))
        await asyncio.sleep(0.2)
        assert not keyed.done()
    assert await keyed == [Accepted(run_id=one.id, existing=False)]


async def test_the_callers_own_patience_is_left_alone(store: Store) -> None:
    async with store.engine.connect() as connection:
        await connection.execute(text("SET LOCAL lock_timeout = '77s'"))
        await store.dispatches.insert_all([envelope(idempotency_key="k", payload=1)], connection)
        with suppress(Exception):
            await store.dispatches.insert_all([envelope(idempotency_key="k", payload=2)], connection)
        assert (await connection.execute(text("SHOW lock_timeout"))).scalar_one() == "77s"
        await connection.commit()


async def test_a_transaction_that_the_server_has_ended_cannot_be_committed(store: Store) -> None:
    async with store.engine.connect() as connection:
        await connection.execution_options(isolation_level="REPEATABLE READ")
        await connection.execute(text("SELECT count(*) FROM actorjobs_runs"))
        await accepted(store, envelope(idempotency_key="k"))
        with pytest.raises(TransactionRolledBack, match="begin it again"):
            await store.dispatches.insert_all([envelope(idempotency_key="k")], connection)
        with pytest.raises(PendingRollbackError):
            await connection.commit()
        await connection.rollback()


async def test_an_old_snapshot_does_not_see_which_run_has_started(store: Store) -> None:
    """Then two runs of a kind have started that know nothing of each other. The older one gives way when it fails."""
    unique = {"unique": Unique(while_="queued").to_json()}
    await accepted(store, envelope(**unique))
    async with store.engine.connect() as connection:
        await connection.execution_options(isolation_level="REPEATABLE READ")
        await connection.execute(text("SELECT count(*) FROM actorjobs_runs"))
        [older] = await take(store)
        [newer] = await store.dispatches.insert_all([envelope(**unique)], connection)
        await connection.commit()
    ended = await end(store, older, Outcome.FAILED)
    assert (ended.state, ended.reason) == (RunState.CANCELED, "a newer run has taken its place")
    assert [claim.run_id for claim in await take(store)] == [newer.run_id]


async def test_a_transaction_on_another_kind_of_database_is_refused(store: Store) -> None:
    engine = create_engine("sqlite://")
    with Session(engine) as session, pytest.raises(InvalidOption, match="sqlite"):
        await store.dispatches.insert_all([envelope()], session)
    engine.dispose()


async def test_runs_that_somebody_holds_are_passed_over_not_waited_for(store: Store, admin: AsyncEngine) -> None:
    locked, free = await accepted(store, envelope(priority=9), envelope())
    [expiring] = await accepted(store, envelope(queue="other", expires_in=0))
    async with admin.begin() as connection:
        await connection.execute(
            text("SELECT 1 FROM actorjobs_runs WHERE id IN (:one, :other) FOR UPDATE"),
            {"one": locked, "other": expiring},
        )
        async with asyncio.timeout(60):
            assert [claim.run_id for claim in await take(store)] == [free]
            assert await take(store) == []
            assert await expire(store, 10) == []
    assert [claim.run_id for claim in await take(store)] == [locked]
    assert await expire(store, 10) == [expiring]


async def test_a_run_that_is_just_being_reopened_is_not_purged(store: Store, admin: AsyncEngine) -> None:
    run = await brought_to(store, RunState.CANCELED)
    await asyncio.sleep(0.01)
    async with admin.begin() as connection:
        reopened = "UPDATE actorjobs_runs SET state = 'queued', finished_at = NULL WHERE id = :id"
        await connection.execute(text(reopened), {"id": run.id})
        async with asyncio.timeout(60):
            assert (await store.retention.purge({RunState.CANCELED: 0.0}, 10)).deleted == 0
    assert (await store.runs.get(run.id)).state is RunState.QUEUED


async def _deadlocks(admin: AsyncEngine) -> int:
    async with admin.connect() as connection:
        await connection.execute(text("SELECT pg_stat_force_next_flush()"))
        await connection.commit()
        await asyncio.sleep(1.1)  # other backends report at most a second late
        query = text("SELECT deadlocks FROM pg_stat_database WHERE datname = current_database()")
        return int((await connection.execute(query)).scalar_one())


async def test_groups_at_once_never_lock_each_other_out(stores: Stores, postgres_url: str, admin: AsyncEngine) -> None:
    """The same runs settled in different orders, with claims and sweeps, for two seconds; longer on a busy machine."""
    some = [await stores.opened(postgres_url) for _ in range(3)]
    before = await _deadlocks(admin)
    await accepted(some[0], *(envelope(max_attempts=10_000) for _ in range(60)))
    shared: list[Claim] = []
    done = [0]
    deadline = time.monotonic() + 2

    def goes_on() -> bool:
        return time.monotonic() < deadline or done[0] <= 10

    async def settle(store: Store, random: Random) -> None:
        while goes_on():
            claims = random.sample(shared, min(len(shared), 30))
            done[0] += sum(
                state is not None
                for state in await store.attempts.settle(
                    [ending(claim, random.choice([Outcome.FAILED, Outcome.INTERRUPTED])) for claim in claims]
                )
            )
            await asyncio.sleep(0)

    async def claim(store: Store, random: Random) -> None:
        while goes_on():
            claims = await take(store, f"worker-{random.randrange(3)}", limit=random.choice([3, 20]))
            random.shuffle(claims)
            shared.extend(claims)
            del shared[:-60]
            if not claims:
                await asyncio.sleep(0.005)

    async def sweep(store: Store) -> None:
        while goes_on():
            await store.attempts.lost(10)
            await expire(store, 10)
            await store.retention.purge({RunState.SUCCEEDED: 0.0}, 10)
            await store.queues.list()

    work = [settle(store, Random(n)) for n, store in enumerate(some * 2)]
    work += [claim(store, Random(n)) for n, store in enumerate(some)]
    await asyncio.gather(*work, sweep(some[0]))
    assert await _deadlocks(admin) == before


@pytest.mark.long
async def test_keys_at_once_never_lock_each_other_out(stores: Stores, postgres_url: str, admin: AsyncEngine) -> None:
    some = [await stores.opened(postgres_url) for _ in range(3)]
    before, random = await _deadlocks(admin), Random(7)
    for round in range(12):
        groups = [[envelope(idempotency_key=f"{round}-{key}") for key in random.sample(range(200), 200)] for _ in some]
        answered = await asyncio.gather(
            *(store.dispatches.insert(group) for store, group in zip(some, groups, strict=True))
        )
        answers = [answer for answers in answered for answer in answers]
        assert sum(isinstance(answer, Accepted) and not answer.existing for answer in answers) == 200
        assert sum(isinstance(answer, Accepted) for answer in answers) == 600
    assert await _deadlocks(admin) == before


# --- connections that die --------------------------------------------------------------------------------------------


async def _terminate_all(admin: AsyncEngine) -> int:
    async with admin.connect() as connection:
        query = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database()"
        found = await connection.execute(text(f"{query} AND pid <> pg_backend_pid()"))
        return int(found.scalar_one())


async def test_connections_that_die_in_use_are_replaced(store: Store, admin: AsyncEngine) -> None:
    stopped = asyncio.Event()
    outages: list[StoreUnavailable] = []
    new: list[str] = []

    async def work() -> None:
        while not stopped.is_set():
            one = envelope()
            try:
                [answer] = await store.dispatches.insert([one])
                await store.runs.get(one.id)
            except StoreUnavailable as outage:
                outages.append(outage)
            else:
                assert isinstance(answer, Accepted)
                new.append(one.id)

    workers = [asyncio.create_task(work()) for _ in range(4)]
    for _ in range(5):
        before = len(new)
        async for _ in until():
            if len(new) > before + 20:
                break
        assert await _terminate_all(admin) > 0
    before = len(new)
    async for _ in until():
        if len(new) > before + 20:
            break
    stopped.set()
    await asyncio.gather(*workers)
    assert outages, "the connections were in use"
    assert len(outages) < 200
    assert set(new) <= set(await store.runs.states(new))


async def test_a_watch_outlives_its_connection(
    stores: Stores, store: Store, admin: AsyncEngine, postgres_url: str
) -> None:
    other = await stores.opened(postgres_url)
    noticed = asyncio.Event()
    async with store.listen(lambda _: noticed.set()):
        for _ in range(2):
            async for _ in until():
                noticed.clear()
                other.notify("default")
                await asyncio.sleep(0.05)
                if noticed.is_set():
                    break
            await _terminate_all(admin)


async def _dispatch(store: Store) -> None:
    await store.dispatches.insert([envelope()])


async def _list(store: Store) -> None:
    await store.runs.list(EVERYTHING, limit=5, cursor=None)


# The lowest release of SQLAlchemy that is allowed closes some only when Python collects them.
@pytest.mark.filterwarnings("ignore:The garbage collector is trying to clean up")
async def test_canceled_callers_leave_no_connection_behind(store: Store, admin: AsyncEngine) -> None:
    await accepted(store, envelope())
    random = Random(7)
    verbs: list[Callable[[Store], Coroutine[Any, Any, object]]] = [_dispatch, take, _list]
    for _ in range(40):
        caller = asyncio.create_task(random.choice(verbs)(store))
        await asyncio.sleep(random.random() * 0.01)
        caller.cancel()
        with suppress(asyncio.CancelledError):
            await caller
    await accepted(store, envelope())
    async for _ in until():
        async with admin.connect() as connection:
            query = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND state LIKE 'idle in%'"
            if (await connection.execute(text(query))).scalar_one() == 0:
                break


async def test_a_key_waits_for_a_replay_that_is_not_committed_yet(store: Store, admin: AsyncEngine) -> None:
    failed = await brought_to(store, RunState.DEAD_LETTERED, idempotency_key="k", payload=1)
    replay = await store.runs.envelope(failed.id)
    async with store.engine.begin() as tx:
        await store.dispatches.insert_all([replay], tx)
        again = envelope(idempotency_key="k", payload=1)
        dispatching = asyncio.create_task(answered(lambda: store.dispatches.insert_all([again])))
        waiting = (
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
        async for _ in until():
            async with admin.connect() as connection:
                if await connection.scalar(text(waiting)):
                    break
    assert await dispatching == [Accepted(run_id=replay.id, existing=True)]


# --- the ways of the planner -----------------------------------------------------------------------------------------


async def _vacuum(admin: AsyncEngine) -> None:
    async with admin.connect() as connection:
        await (await connection.execution_options(isolation_level="AUTOCOMMIT")).execute(text("VACUUM ANALYZE"))


async def test_hot_statements_go_by_index(store: Store, admin: AsyncEngine) -> None:
    async with admin.begin() as connection:
        await connection.execute(text(FILL))
    await _vacuum(admin)
    statements = PostgresDialect(SystemClock())
    demand = {"ns": "default", "queue": "queue-3", "jobs": [JOB], "versions": "{}", "limit": 20, "owner": "w"}
    demand["since"] = [EPOCH.isoformat()] * 10
    where = {"ns": "default", "queue": "queue-3"}
    settled = '[{"id":"%s","attempt":1,"owner":"w","outcome":"succeeded","state":"succeeded","is_finished":true}]'
    hot: dict[str, tuple[Any, dict[str, Any]]] = {
        "claim": (statements._claim, demand),
        "claim a poison candidate": (statements._claim_poison_candidates, demand),
        "next due": (statements._next, where),
        "settle": (statements._settle, {"rows": settled % envelope().id}),
    }
    await _go_by_index(admin, hot)


async def _go_by_index(admin: AsyncEngine, statements: dict[str, tuple[Any, dict[str, Any]]]) -> None:
    for name, (statement, values) in statements.items():
        async with admin.connect() as connection:
            explained = await connection.execute(text(f"EXPLAIN (ANALYZE, BUFFERS OFF) {statement.text}"), values)
            plan = "\n".join(explained.scalars())
            await connection.rollback()
        assert "Seq Scan on actorjobs_runs" not in plan, f"{name}:\n{plan}"
        assert "Index" in plan, f"{name}:\n{plan}"
        filtered = sum(int(line.split(":")[1]) for line in plan.splitlines() if "Rows Removed by" in line)
        assert filtered < 20, f"{name} wades through {filtered} rows:\n{plan}"


async def test_plans_that_are_made_on_empty_tables_go_by_index(store: Store, admin: AsyncEngine) -> None:
    """Such a plan is still in use when a hundred thousand runs have come at once."""
    database: Any = store._database
    statements: set[str] = set()

    def note(_connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
        statements.add(statement)

    await _vacuum(admin)
    event.listen(database._engine, "before_cursor_execute", note)
    await brought_to(store, RunState.SUCCEEDED)
    await take(store)
    await store.queues.poll("w", [QUEUE])
    await store.queues.list()
    await store.attempts.running("w")
    await store.attempts.lost(100)
    await store.retention.expire(100)
    await store.retention.purge({RunState.SUCCEEDED: 0.0}, 100)
    await store.runs.states([envelope().id])
    batch = await store.batches.open(new_id(), "batch")
    [later] = await accepted(store, envelope(after=[After(id=batch)]))
    await store.dependencies.unblock((), (batch,))
    await store.dependencies.sweep()
    await store.batches.seal(batch)
    [ended] = (await store.dependencies.unblock((later,), (batch,))).ended
    assert (await store.dependencies.unblock((ended,), ())).queues
    statements |= {sql for sql, _ in database._direct._compiled.values()}
    async with AsyncEngine(database._engine).connect() as connection:
        driver = (await connection.get_raw_connection()).driver_connection
        await driver.execute("SET plan_cache_mode = force_generic_plan")
        for statement in statements:
            count = len(set(re.findall(r"\$\d+", statement)))
            values = f"({', '.join(['NULL'] * count)})" if count else ""
            await driver.execute(f"PREPARE hot AS {statement}")
            plan = "\n".join(row[0] for row in await driver.fetch(f"EXPLAIN EXECUTE hot {values}"))
            await driver.execute("DEALLOCATE hot")
            assert "Seq Scan on actorjobs_" not in plan, f"{statement}\n{plan}"
        await connection.invalidate()
    assert len(statements) > 12


async def test_a_purge_reads_only_what_it_deletes(store: Store, admin: AsyncEngine) -> None:
    async with admin.begin() as connection:
        await connection.execute(text(FILL))
        await connection.execute(
            text("UPDATE actorjobs_runs SET finished_at = now() + interval '1 day' WHERE id > '1'")
        )
    await _vacuum(admin)
    old = store.retention._old(None, RunState.SUCCEEDED, EPOCH, datetime.now(UTC)).limit(100)
    query = old.compile(dialect=admin.dialect, compile_kwargs={"literal_binds": True})
    async with admin.connect() as connection:
        await connection.execute(text("SET enable_seqscan = off"))  # as on our own connections
        explained = await connection.exec_driver_sql(f"EXPLAIN (ANALYZE, BUFFERS OFF) {query}")
        plan = "\n".join(explained.scalars())
    assert "Index Scan using actorjobs_runs_ended" in plan, plan
    assert "Sort" not in plan, plan
    assert "Rows Removed by Filter" not in plan, plan


FILL = f"""
INSERT INTO actorjobs_runs
  (id, namespace, job, queue, priority, state, max_attempts, payload, inserted_at, available_at, finished_at, attempt)
SELECT gen_random_uuid()::text, 'default', '{JOB}', 'queue-' || n % 10, n % 10,
  (ARRAY['succeeded', 'succeeded', 'succeeded', 'queued', 'scheduled', 'retrying', 'expired', 'running'])[1 + n % 8],
  5, '{{}}', now(), now() + (n % 1000 - 500) * interval '1 minute', now(), 1
FROM generate_series(1, 50000) n
"""


async def test_everything_else_answers_on_many_rows(store: Store, admin: AsyncEngine) -> None:
    async with admin.begin() as connection:
        await connection.execute(text(FILL))
    page = await store.runs.list(EVERYTHING, limit=100, cursor=None)
    await store.runs.list(EVERYTHING, limit=100, cursor=page.cursor)
    await store.runs.count_by_state(EVERYTHING)
    await store.queues.list()
    await store.attempts.lost(100)
    await store.retention.purge({RunState.SUCCEEDED: 1e9}, 1000)


async def test_where_searches_are_slow_what_was_long_in_committing_is_found_a_little_later(
    store: Store, admin: AsyncEngine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan_cursor, "SLOW_SECONDS", 0.0)
    monkeypatch.setattr(scan_cursor, "FULL_SCAN_INTERVAL", 3600.0)
    async with admin.connect() as connection, connection.begin():
        [late] = await store.dispatches.insert_all([envelope()], connection)
        await asyncio.sleep(0.5)
        [newer] = await accepted(store, envelope())
        assert [claim.run_id for claim in await take(store)] == [newer]
    [another] = await accepted(store, envelope())
    assert [claim.run_id for claim in await take(store)] == [another]
    begin = scan_cursor.ScanCursor.begin

    def begin_an_hour_later(cursor: scan_cursor.ScanCursor, **options: bool) -> scan_cursor.Search:
        cursor._next_whole -= 3600.0
        return begin(cursor, **options)

    monkeypatch.setattr(scan_cursor.ScanCursor, "begin", begin_an_hour_later)
    async with asyncio.timeout(60):
        while not (claims := await take(store)):
            await asyncio.sleep(0.05)
    assert [claim.run_id for claim in claims] == [late.run_id]


async def test_news_name_their_queue(stores: Stores, store: Store, postgres_url: str) -> None:
    """So that nobody looks for work who has no use for it."""
    other, heard = await stores.opened(postgres_url), list[str | None]()
    foreign = await open_store(postgres_url, namespace="foreign", clock=SystemClock())
    await foreign.open()
    async with store.listen(lambda news: heard.append(news.queue)):
        async for _ in until():
            foreign.notify("mail")
            other.notify("mail")
            if "mail" in heard:
                break
        foreign.notify("reports")
        for _ in range(3):  # each later than that
            other.notify("invoices")
            await asyncio.sleep(0.05)
        async for _ in until():
            if "invoices" in heard:
                break
    await foreign.close()
    assert set(heard) == {None, "mail", "invoices"}


async def test_a_transaction_of_the_application_holds_no_notification(store: Store) -> None:
    """PostgreSQL commits transactions that have one, one at a time."""
    executed: list[str] = []

    def note(_connection: object, _cursor: object, statement: str, *_: object) -> None:
        executed.append(statement)

    async with AsyncSession(store.engine) as session:
        event.listen(store.engine.sync_engine, "before_cursor_execute", note)
        await store.dispatches.insert_all([envelope()], tx=session)
        await session.commit()
    assert any("actorjobs_runs" in one for one in executed)
    assert not any("notify" in one.lower() for one in executed)
