"""SQLite-specific behavior with other writers, other processes and broken files."""

from __future__ import annotations

import asyncio
import os
import random
import re
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Connection, create_engine, event, text
from sqlalchemy.orm import Session

from actorjobs._model.encoded import Encoded
from actorjobs._model.run import Accepted, RunState
from actorjobs._store.backends.registry import parse_url
from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.backends.sqlite import dialect as sqlite_dialect
from actorjobs._store.backends.sqlite.database import SqliteDatabase
from actorjobs._store.durable.inbox import Message
from actorjobs._store.execution import dispatches
from actorjobs._store.schema.tables import VERSION_TABLE, metadata
from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import SystemClock
from actorjobs.errors import InvalidOption, SchemaOutdated, StoreUnavailable
from tests.store.conformance.support import EVERYTHING, create_run_in, envelope, insert_runs, take
from tests.store.databases import SECRET, Stores
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS, until


@pytest.fixture
async def store(stores: Stores, sqlite_url: str) -> Store:
    return await stores.open(sqlite_url)


def database_path(url: str) -> Path:
    return Path(url.removeprefix("sqlite:///"))


def file_modes(directory: Path) -> dict[str, int]:
    return {file.name: file.stat().st_mode & 0o777 for file in directory.iterdir()}


def other_writer(url: str) -> sqlite3.Connection:
    """Return a separate connection with an open write transaction."""
    connection = sqlite3.connect(database_path(url), isolation_level=None)
    connection.execute("BEGIN IMMEDIATE")
    return connection


@pytest.mark.parametrize("mode", [None, 0o664])
async def test_new_file_is_private_and_existing_file_keeps_its_mode(
    stores: Stores, tmp_path: Path, mode: int | None
) -> None:
    """The file contains payloads. Its companion files get the same mode."""
    path = tmp_path / "own.db"
    before = os.umask(0)
    try:
        if mode is not None:
            path.touch(mode)
        await insert_runs(await stores.open(f"sqlite:///{path}"), envelope())
        assert file_modes(tmp_path) == dict.fromkeys(
            ("own.db", "own.db-wal", "own.db-shm", "own.db-turn"), mode or 0o600
        )
    finally:
        os.umask(before)


# --- Other writers ---------------------------------------------------------------------------------------------------


@pytest.fixture
async def short_timeout_store(sqlite_url: str) -> AsyncGenerator[Store]:
    """Yield a store with a lock timeout of half a second."""
    database = SqliteDatabase(parse_url(sqlite_url), lock_timeout=0.5)
    store = Store(database=database, namespace="default", clock=SystemClock())
    await store.open()
    yield store
    await store.close()


async def test_lock_timeout_raises_unavailable_and_suggests_tx(short_timeout_store: Store, sqlite_url: str) -> None:
    with closing(other_writer(sqlite_url)) as writer:
        began = time.monotonic()
        with pytest.raises(StoreUnavailable, match=r"held .* for 0\.5 s.* tx="):
            await short_timeout_store.dispatches.insert([envelope()])
        assert time.monotonic() - began > 0.4
        assert len(await short_timeout_store.runs.list(EVERYTHING, limit=5, cursor=None)) == 0  # Reads still work.
        writer.execute("ROLLBACK")
    await insert_runs(short_timeout_store, envelope())


async def test_write_waits_for_another_writer(store: Store, sqlite_url: str) -> None:
    with closing(other_writer(sqlite_url)) as writer:
        asyncio.get_running_loop().call_later(0.3, writer.execute, "COMMIT")
        await insert_runs(store, envelope())


async def test_open_waits_for_concurrent_migration(sqlite_url: str) -> None:
    store = Store(
        database=SqliteDatabase(parse_url(sqlite_url), lock_timeout=0.05), namespace="default", clock=SystemClock()
    )
    with closing(other_writer(sqlite_url)) as writer:
        asyncio.get_running_loop().call_later(0.5, writer.execute, "COMMIT")
        await store.open()
    await insert_runs(store, envelope())
    await store.close()


async def test_template_leaves_a_locked_file_to_open(sqlite_url: str) -> None:
    database = SqliteDatabase(parse_url(sqlite_url), lock_timeout=0)
    store = Store(database=database, namespace="default", clock=SystemClock())
    try:
        with closing(other_writer(sqlite_url)):
            await store.copy_template()
        await store.open()
    finally:
        await store.close()


def test_cache_of_compiled_statements_is_bounded() -> None:
    compiled = sqlite._CompiledStatements()
    for key in range(sqlite.MAX_COMPILED_STATEMENTS + 1):
        compiled[key] = None
    assert 0 < len(compiled) <= sqlite.MAX_COMPILED_STATEMENTS


@pytest.mark.long
async def test_continuous_writers_take_turns(sqlite_url: str) -> None:
    """SQLite's own locking would let one writer starve the others."""
    databases = [SqliteDatabase(parse_url(sqlite_url), lock_timeout=60) for _ in range(4)]
    counts = [0] * len(databases)

    async def write(number: int) -> None:
        while max(counts) < 40:
            await databases[number].write(lambda _connection: time.sleep(0.02))
            counts[number] += 1

    await asyncio.gather(*(write(number) for number in range(len(databases))))
    assert min(counts) > max(counts) / 4
    for database in databases:
        await database.close()


async def test_dispatch_during_own_open_transaction_suggests_tx(short_timeout_store: Store, sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    with Session(engine) as session:
        session.execute(text("CREATE TABLE orders (id INTEGER)"))
        session.execute(text("INSERT INTO orders VALUES (1)"))
        with pytest.raises(StoreUnavailable, match="tx="):
            await short_timeout_store.dispatches.insert([envelope()])
        [inside] = await short_timeout_store.dispatches.insert_all([envelope()], session)
        session.commit()
    engine.dispose()
    assert (await short_timeout_store.runs.get(inside.run_id)).state is RunState.QUEUED


@pytest.mark.parametrize("begin", [None, "BEGIN", "BEGIN IMMEDIATE"])
async def test_locked_file_raises_unavailable_in_callers_transaction(
    store: Store, sqlite_url: str, begin: str | None
) -> None:
    engine = create_engine(sqlite_url, connect_args={"timeout": 0})
    if begin is not None:
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(begin))
    [run_id] = await insert_runs(store, envelope())
    with closing(other_writer(sqlite_url)):
        with Session(engine) as session, pytest.raises(StoreUnavailable, match="locked"):
            await store.inbox.send_in(Message(id=run_id, recipient=run_id, name="m", value=Encoded("1")), session)
        with engine.connect() as connection, pytest.raises(StoreUnavailable, match="locked"):
            store.dispatches.insert_in_sync([envelope()], connection)
    engine.dispose()


@pytest.mark.parametrize("begin", ["BEGIN", "SAVEPOINT outer_block"])
async def test_deferred_transaction_takes_the_write_lock_before_reading(
    store: Store, sqlite_url: str, begin: str
) -> None:
    run_ids = await insert_runs(store, envelope(), envelope())
    engine = create_engine(sqlite_url)

    @event.listens_for(engine, "after_cursor_execute")
    def write_unless_locked(*_: object) -> None:
        with (
            closing(sqlite3.connect(database_path(sqlite_url), timeout=0)) as other,
            suppress(sqlite3.OperationalError),
        ):
            other.execute("UPDATE actorjobs_runs SET failures = failures + 1")
            other.commit()

    for run_id in run_ids:  # Only the first transaction of an engine reads the database's identity.
        with engine.begin() as connection:
            connection.exec_driver_sql(begin)
            await store.inbox.send_in(Message(id=run_id, recipient=run_id, name="m", value=Encoded("1")), connection)
    with engine.connect() as connection:
        assert connection.scalar(text("SELECT count(*) FROM actorjobs_messages")) == 2
    engine.dispose()


async def test_synchronous_caller_inserts_in_its_own_transaction(store: Store, sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    with Session(engine) as session, engine.connect() as connection:
        first = envelope()
        second = envelope()
        assert store.dispatches.insert_in_sync([first], session) == [Accepted(run_id=first.id, existing=False)]
        session.rollback()
        assert store.dispatches.insert_in_sync([second], connection) == [Accepted(run_id=second.id, existing=False)]
        connection.commit()
    engine.dispose()
    assert [run.id for run in await store.runs.list(EVERYTHING, limit=5, cursor=None)] == [second.id]


async def test_synchronous_insert_rejects_async_connection(store: Store) -> None:
    async with store.engine.connect() as connection:
        with pytest.raises(InvalidOption, match="Session or Connection"):
            store.dispatches.insert_in_sync([envelope()], connection)


# --- Configuration ---------------------------------------------------------------------------------------------------


async def test_commits_use_wal_and_full_sync(sqlite_url: str) -> None:
    database = SqliteDatabase(parse_url(sqlite_url))

    def settings(connection: Connection) -> tuple[Any, ...]:
        return tuple(connection.exec_driver_sql(f"PRAGMA {name}").scalar() for name in ("journal_mode", "synchronous"))

    assert await database.write(settings) == await database.read(settings) == ("wal", 2)
    await database.close()


async def test_new_file_is_migrated_automatically(stores: Stores, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'new.db'}"
    store = await stores.open(url)
    await insert_runs(store, envelope())
    await store.close()
    reopened = await stores.open(url)
    assert len(await reopened.runs.list(EVERYTHING, limit=5, cursor=None)) == 1


async def test_migrated_schema_matches_metadata(sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    plugins = ["alembic.autogenerate.*", "~alembic.autogenerate.actorjobs"]
    options = {"compare_type": True, "include_object": _is_not_the_version, "autogenerate_plugins": plugins}
    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection, opts=options), metadata) == []
    engine.dispose()


def _is_not_the_version(_item: object, name: str | None, *_rest: object) -> bool:
    return name != VERSION_TABLE


async def test_incompatible_newer_schema_is_rejected(stores: Stores, store: Store, sqlite_url: str) -> None:
    async with store.engine.begin() as connection:
        await connection.execute(text(f"UPDATE {VERSION_TABLE} SET version_num = '9999'"))
    await insert_runs(await stores.open(sqlite_url), envelope())
    async with store.engine.begin() as connection:
        await connection.execute(text("UPDATE actorjobs_identity SET oldest_compatible = '9999'"))
    outdated = await stores.create(sqlite_url)
    with pytest.raises(SchemaOutdated, match=r"9999.*Upgrade the actorjobs package"):
        await outdated.open()


async def test_in_memory_and_inline_stores_work(stores: Stores, sqlite_url: str) -> None:
    for url, inline in (("sqlite://", False), ("sqlite:///:memory:", True), (sqlite_url, True)):
        store = await stores.open(url, inline=inline)
        [new] = await insert_runs(store, envelope())
        assert [claim.run_id for claim in await take(store)] == [new]


async def test_in_memory_store_exposes_no_engine(stores: Stores) -> None:
    store = await stores.open("sqlite://")
    with pytest.raises(InvalidOption, match="Use a file"):
        _ = store.engine


async def test_closed_store_raises_unavailable(store: Store) -> None:
    await store.close()
    for call in (store.dispatches.insert([envelope()]), store.runs.list(EVERYTHING, limit=1, cursor=None)):
        with pytest.raises(StoreUnavailable, match="closed"):
            await call


async def test_insert_that_is_canceled_while_it_waits_for_the_lock_is_skipped(store: Store, sqlite_url: str) -> None:
    sent = envelope()
    with closing(other_writer(sqlite_url)) as writer:
        waiting = asyncio.create_task(store.dispatches.insert([sent]))
        await asyncio.sleep(0.1)
        waiting.cancel()
        asyncio.get_running_loop().call_later(0.1, writer.execute, "COMMIT")
        with pytest.raises(asyncio.CancelledError):
            await waiting
    [accepted] = await store.dispatches.insert([sent])
    assert accepted == Accepted(run_id=sent.id, existing=False)


async def test_failure_of_a_canceled_transaction_is_not_logged(store: Store, caplog: pytest.LogCaptureFixture) -> None:
    def fail(_connection: Connection) -> None:
        started.set()
        canceled.wait(TIMEOUT_SECONDS)
        raise ValueError

    started = threading.Event()
    canceled = threading.Event()
    writing = asyncio.create_task(store._database.write(fail))
    await until(started.is_set)
    writing.cancel()
    await asyncio.sleep(0)
    canceled.set()
    with pytest.raises(asyncio.CancelledError):
        await writing
    assert caplog.messages == []


# --- Invalid URLs and files ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "url",
    [
        "",
        "store.db",
        "not a url",
        "://",
        f"oracle://root:{SECRET}@localhost/jobs",
        f"oracle+cx://scott:{SECRET}@h/d",
        "sqlite://localhost/store.db",
        f"sqlite://user:{SECRET}@/store.db",
        "sqlite:///store.db?mode=ro",
        "sqlite:////no/such/directory/store.db",
        f"sqlite:///{Path(__file__).parent}",
    ],
)
async def test_invalid_url_is_rejected_with_one_line_error(url: str) -> None:
    with pytest.raises(InvalidOption) as raised:
        await open_store(url, namespace="default", clock=SystemClock())
    assert SECRET not in str(raised.value)
    assert "\n" not in str(raised.value)


async def test_network_file_system_is_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sqlite, "file_system", lambda _directory: "nfs4")
    with pytest.raises(InvalidOption, match=r"network file system \(nfs4\)"):
        await open_store(f"sqlite:///{tmp_path}/store.db", namespace="default", clock=SystemClock())


async def _use(store: Store) -> None:
    await store.open()
    await store.dispatches.insert([envelope()])


async def _assert_unavailable(stores: Stores, path: Path) -> None:
    store = await stores.create(f"sqlite:///{path}")
    with pytest.raises(StoreUnavailable) as raised:
        await _use(store)
    assert "\n" not in str(raised.value)
    assert str(path) in str(raised.value)


async def test_non_database_file_is_unavailable(stores: Stores, tmp_path: Path) -> None:
    path = tmp_path / "letter.db"
    path.write_text("Dear Sir or Madam, " * 500)
    await _assert_unavailable(stores, path)
    assert path.read_text().startswith("Dear Sir")


async def test_corrupt_database_is_unavailable(stores: Stores, store: Store, sqlite_url: str) -> None:
    await insert_runs(store, *(envelope(payload="x" * 1000) for _ in range(300)))
    await store.close()
    path = database_path(sqlite_url)
    noise = random.Random(7)
    content = bytearray(path.read_bytes())
    content[4096:] = noise.randbytes(len(content) - 4096)
    path.write_bytes(content)
    await _assert_unavailable(stores, path)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc, where even root cannot create files")
async def test_file_that_cannot_be_created_is_unavailable(stores: Stores) -> None:
    await _assert_unavailable(stores, Path("/proc/self/store.db"))


READ_ONLY = """
import asyncio, os, sys
from actorjobs._support.clock import SystemClock
from actorjobs.errors import StoreUnavailable
from actorjobs._model.run import Envelope
from actorjobs._store.store import open_store

async def main():
    store = await open_store("sqlite://", namespace="default", clock=SystemClock())
    await store.open()  # now everything is imported
    await store.close()
    if os.getuid() == 0:
        os.setuid(65534)  # root may write anywhere
    store = await open_store(sys.argv[1], namespace="default", clock=SystemClock())
    try:
        await store.open()
        await store.dispatches.insert([Envelope(job="j", queue="q")])
    except StoreUnavailable as error:
        print(error)
    await store.close()

asyncio.run(main())
"""


def run_python(script: str, *arguments: str) -> subprocess.Popen[str]:
    """Run the script in a subprocess."""
    return subprocess.Popen(
        [sys.executable, "-c", script, *arguments],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.slow
async def test_read_only_file_is_unavailable(store: Store, sqlite_url: str) -> None:
    await store.close()
    path = database_path(sqlite_url)
    path.chmod(0o444)
    for directory in (path.parent, path.parent.parent):
        directory.chmod(0o555)
    try:
        output, stderr = await asyncio.to_thread(run_python(READ_ONLY, sqlite_url).communicate, timeout=60)
    finally:
        for directory in (path.parent, path.parent.parent):
            directory.chmod(0o755)
    assert stderr == ""
    assert "is unavailable: " in output
    assert len(output.splitlines()) == 1


# --- Other processes -------------------------------------------------------------------------------------------------

INSERT_ON_REQUEST = """
import asyncio, sys, time
from actorjobs._support.clock import SystemClock
from actorjobs._model.run import Envelope
from actorjobs._store.store import open_store

async def main():
    print("ready", flush=True)
    for line in sys.stdin:
        store = await open_store(line.strip(), namespace="default", clock=SystemClock())
        await store.open()
        for number in range(5):
            await store.dispatches.insert([Envelope(job="suite:job", queue="suite", payload=number)])
        await store.close()
        print("done", flush=True)

asyncio.run(main())
"""


class Inserter:
    """A subprocess that inserts five runs into each database whose URL it receives."""

    def __init__(self) -> None:
        self._process = run_python(INSERT_ON_REQUEST)

    async def read_line(self) -> str:
        assert self._process.stdout is not None
        return (await asyncio.to_thread(self._process.stdout.readline)).strip()

    def send_url(self, url: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{url}\n")
        self._process.stdin.flush()

    async def finish(self) -> str:
        """Wait for the subprocess to exit, and return its standard error."""
        _, stderr = await asyncio.to_thread(self._process.communicate, timeout=60)
        return stderr


@pytest.mark.long
async def test_many_processes_open_new_file_concurrently(stores: Stores, fast_directory: Path) -> None:
    processes = [Inserter() for _ in range(4)]
    assert [await process.read_line() for process in processes] == ["ready"] * 4
    for round in range(8):
        url = f"sqlite:///{fast_directory}/fresh-{round}.db"
        for process in processes:
            process.send_url(url)
        for process in processes:
            assert await process.read_line() == "done", await process.finish()
        store = await stores.open(url)
        assert len(await store.runs.list(EVERYTHING, limit=100, cursor=None)) == 5 * 4
    assert [await process.finish() for process in processes] == [""] * 4


async def test_deleted_file_accepts_no_more_runs(stores: Stores, tmp_path: Path) -> None:
    store = await stores.open(f"sqlite:///{tmp_path}/gone.db")
    await insert_runs(store, envelope())
    (tmp_path / "gone.db").unlink()
    with pytest.raises(StoreUnavailable, match="was deleted or replaced"):
        await insert_runs(store, envelope())


@pytest.mark.slow
async def test_commit_by_another_process_notifies_listener(store: Store, sqlite_url: str) -> None:
    process = Inserter()
    notified = asyncio.Event()
    await process.read_line()
    async with store.listen(lambda _: notified.set()):
        for _ in range(3):
            await asyncio.sleep(0.05)
            notified.clear()
            process.send_url(sqlite_url)
            await asyncio.wait_for(notified.wait(), 60)
            await process.read_line()
    await process.finish()


async def test_own_commits_do_not_notify_listener(store: Store) -> None:
    notified: list[str] = []
    async with store.listen(lambda _: notified.append("!")):
        await until(lambda: notified)  # The first poll always notifies.
        notified.clear()
        for _ in range(3):
            await insert_runs(store, envelope())
        await asyncio.sleep(0.1)
    assert notified == []


async def test_listener_survives_closed_store(store: Store) -> None:
    async with store.listen(lambda _: None):
        await store.close()
        await asyncio.sleep(0.1)


@pytest.mark.slow
async def test_closed_store_keeps_no_file_open(stores: Stores, sqlite_url: str) -> None:
    for _ in range(20):
        store = await stores.open(sqlite_url)
        async with store.listen(lambda _: None):
            reads = [asyncio.create_task(store.runs.count_by_state(EVERYTHING)) for _ in range(5)]
            await asyncio.sleep(0)
            await store.close()
            await asyncio.gather(*reads, return_exceptions=True)
        database = database_path(sqlite_url)
        files = [path.stat() for path in database.parent.glob(f"{database.name}*")]
        assert not any(os.path.samestat(opened, file) for opened in _open_files() for file in files)


def _open_files() -> Iterator[os.stat_result]:
    for descriptor in os.listdir("/dev/fd"):
        with suppress(OSError):
            yield os.fstat(int(descriptor))


async def test_large_insert_returns_one_result_per_envelope(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (dispatches, sqlite_dialect):
        monkeypatch.setattr(module, "LARGE_INSERT_SIZE", 5)
    new = [envelope() for _ in range(5)]
    key = envelope(idempotency_key="k")
    results = await store.dispatches.insert_all([*new, key])
    assert [result.existing for result in results] == [False] * 6
    more = [envelope() for _ in range(5)]
    results = await store.dispatches.insert_all([new[0], *more, envelope(idempotency_key="k")])
    assert [result.run_id for result in results] == [sent.id for sent in (new[0], *more, key)]
    assert [result.existing for result in results] == [True, *[False] * 5, True]
    with pytest.raises(InvalidOption, match="Envelope 5: priority"):
        await store.dispatches.insert_all([*(envelope() for _ in range(5)), envelope(priority=99)])
    assert (await store.runs.count_by_state(EVERYTHING))[RunState.QUEUED] == 11


@pytest.mark.slow
async def test_invalid_envelope_in_a_later_chunk_leaves_no_runs(store: Store) -> None:
    valid = [envelope() for _ in range(5000)]
    with pytest.raises(InvalidOption, match=r"^Envelope 5000: priority"):
        await store.dispatches.insert_all([*valid, envelope(priority=99)])
    assert not any((await store.runs.count_by_state(EVERYTHING)).values())
    valid.append(envelope())
    assert [result.run_id for result in await store.dispatches.insert_all(valid)] == [sent.id for sent in valid]


async def test_text_in_boolean_column_does_not_pause_queue(store: Store) -> None:
    await store.queues.declare(["q"])
    async with store.engine.begin() as connection:
        await connection.exec_driver_sql("UPDATE actorjobs_queues SET is_paused = 'x'")
    [queue] = await store.queues.list()
    assert (queue.is_paused, queue.reason) == (False, "is_paused cannot be read")


# --- Query plans -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "statement",
    [
        sqlite_dialect._DUE,
        sqlite_dialect._DUE_POISON_CANDIDATES,
        sqlite_dialect._NEXT,
        sqlite_dialect._POISON_CANDIDATE_DUE,
        sqlite_dialect._SETTLE,
    ],
    ids=["due", "poison candidates", "next", "poison candidate due", "settle"],
)
async def test_hot_statements_use_indexes(store: Store, statement: str) -> None:
    await create_run_in(store, RunState.SUCCEEDED)
    parameters: Any = dict.fromkeys(re.findall(r":(\w+)", statement), 0) | {"jobs": "[]"}
    async with store.engine.connect() as connection:
        plan = (await connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {statement}", parameters)).mappings().all()
    steps = [str(row["detail"]) for row in plan]
    assert any("INDEX" in step for step in steps), steps
    assert not [
        step for step in steps if step.startswith(("SCAN actorjobs_runs", "SCAN r ")) and "INDEX" not in step
    ], steps
    assert not [step for step in steps if "TEMP B-TREE" in step], steps


async def test_error_that_mentions_a_lock_is_not_a_lock_timeout(stores: Stores, sqlite_url: str) -> None:
    store = await stores.open(sqlite_url)
    with pytest.raises(StoreUnavailable, match="does not have the schema"):
        await store._database.read(lambda connection: connection.exec_driver_sql("SELECT blocked FROM actorjobs_runs"))
