"""What only the SQLite store must do: live with other writers, other processes and broken files."""

from __future__ import annotations

import asyncio
import os
import random
import re
import sqlite3
import subprocess
import sys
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

from actorjobs._model.run import Accepted, RunState
from actorjobs._store import Store, open_store
from actorjobs._store.backends.registry import parse_url
from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.backends.sqlite import dialect as sqlite_dialect
from actorjobs._store.backends.sqlite.database import SqliteDatabase
from actorjobs._store.engine import dispatches
from actorjobs._store.schema.tables import VERSION_TABLE, metadata
from actorjobs._store.workflows.steps import Message
from actorjobs._support.clock import SystemClock
from actorjobs.errors import InvalidOption, SchemaOutdated, StoreUnavailable
from tests.store.conformance.support import EVERYTHING, accepted, brought_to, envelope, take
from tests.store.databases import SECRET, Stores
from tests.support.waiting import until

ROOT = Path(__file__).parents[2]


@pytest.fixture
async def store(stores: Stores, sqlite_url: str) -> Store:
    return await stores.opened(sqlite_url)


def format_path(url: str) -> Path:
    return Path(url.removeprefix("sqlite:///"))


def modes_in(folder: Path) -> dict[str, int]:
    return {file.name: file.stat().st_mode & 0o777 for file in folder.iterdir()}


def other_writer(url: str) -> sqlite3.Connection:
    """Somebody else's connection, in the middle of a writing transaction."""
    connection = sqlite3.connect(format_path(url), isolation_level=None)
    connection.execute("BEGIN IMMEDIATE")
    return connection


@pytest.mark.parametrize("mode", [None, 0o664])
async def test_a_new_file_belongs_to_this_user_and_others_stay(
    stores: Stores, tmp_path: Path, mode: int | None
) -> None:
    """It has payloads in it. The files beside it get its mode."""
    path, before = tmp_path / "own.db", os.umask(0)
    try:
        if mode is not None:
            path.touch(mode)
        await accepted(await stores.opened(f"sqlite:///{path}"), envelope())
        assert modes_in(tmp_path) == dict.fromkeys(("own.db", "own.db-wal", "own.db-shm", "own.db-turn"), mode or 0o600)
    finally:
        os.umask(before)


# --- other writers ---------------------------------------------------------------------------------------------------


@pytest.fixture
async def impatient(sqlite_url: str) -> AsyncGenerator[Store]:
    """A store that waits for others only half a second."""
    database = SqliteDatabase(parse_url(sqlite_url), lock_timeout=0.5)
    store = Store(database=database, namespace="default", clock=SystemClock())
    await store.open()
    yield store
    await store.close()


async def test_a_writer_that_holds_the_file_makes_it_unavailable_and_tx_is_named(
    impatient: Store, sqlite_url: str
) -> None:
    with closing(other_writer(sqlite_url)) as writer:
        began = time.monotonic()
        with pytest.raises(StoreUnavailable, match=r"held .* for 0\.5 s.* tx="):
            await impatient.dispatches.insert([envelope()])
        assert time.monotonic() - began > 0.4
        assert len(await impatient.runs.list(EVERYTHING, limit=5, cursor=None)) == 0  # reading goes on
        writer.execute("ROLLBACK")
    await accepted(impatient, envelope())


async def test_a_writer_is_waited_for(store: Store, sqlite_url: str) -> None:
    with closing(other_writer(sqlite_url)) as writer:
        asyncio.get_running_loop().call_later(0.3, writer.execute, "COMMIT")
        await accepted(store, envelope())


async def test_a_process_that_starts_waits_for_who_makes_the_tables(sqlite_url: str) -> None:
    store = Store(
        database=SqliteDatabase(parse_url(sqlite_url), lock_timeout=0.05), namespace="default", clock=SystemClock()
    )
    with closing(other_writer(sqlite_url)) as writer:
        asyncio.get_running_loop().call_later(0.5, writer.execute, "COMMIT")
        await store.open()
    await accepted(store, envelope())
    await store.close()


@pytest.mark.long
async def test_processes_that_write_all_the_time_take_turns(sqlite_url: str) -> None:
    """SQLite alone lets one of them write for as long as it likes."""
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


async def test_dispatching_beside_ones_own_open_transaction_names_tx(impatient: Store, sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    with Session(engine) as session:
        session.execute(text("CREATE TABLE orders (id INTEGER)"))
        session.execute(text("INSERT INTO orders VALUES (1)"))
        with pytest.raises(StoreUnavailable, match="tx="):
            await impatient.dispatches.insert([envelope()])
        [inside] = await impatient.dispatches.insert_all([envelope()], session)
        session.commit()
    engine.dispose()
    assert (await impatient.runs.get(inside.run_id)).state is RunState.QUEUED


@pytest.mark.parametrize("begin", [None, "BEGIN", "BEGIN IMMEDIATE"])
async def test_a_locked_file_is_a_typed_error_in_the_callers_transaction(
    store: Store, sqlite_url: str, begin: str | None
) -> None:
    engine = create_engine(sqlite_url, connect_args={"timeout": 0})
    if begin is not None:
        event.listen(engine, "begin", lambda connection: connection.exec_driver_sql(begin))
    [run_id] = await accepted(store, envelope())
    with closing(other_writer(sqlite_url)):
        with Session(engine) as session, pytest.raises(StoreUnavailable, match="locked"):
            await store.steps.send_in(Message(run_id=run_id, name="m", value="1"), session)
        with engine.connect() as connection, pytest.raises(StoreUnavailable, match="locked"):
            store.dispatches.insert_in([envelope()], connection)
    engine.dispose()


async def test_a_synchronous_caller_inserts_in_its_own_transaction(store: Store, sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    with Session(engine) as session, engine.connect() as connection:
        one, two = envelope(), envelope()
        assert store.dispatches.insert_in([one], session) == [Accepted(run_id=one.id, existing=False)]
        session.rollback()
        assert store.dispatches.insert_in([two], connection) == [Accepted(run_id=two.id, existing=False)]
        connection.commit()
    engine.dispose()
    assert [run.id for run in await store.runs.list(EVERYTHING, limit=5, cursor=None)] == [two.id]


async def test_outside_the_loop_only_synchronous_transactions_are_taken(store: Store) -> None:
    async with store.engine.connect() as connection:
        with pytest.raises(InvalidOption, match="Session or Connection"):
            store.dispatches.insert_in([envelope()], connection)


# --- how it is set up ------------------------------------------------------------------------------------------------


async def test_a_commit_survives_a_power_cut(sqlite_url: str) -> None:
    database = SqliteDatabase(parse_url(sqlite_url))

    def settings(connection: Connection) -> tuple[Any, ...]:
        return tuple(connection.exec_driver_sql(f"PRAGMA {name}").scalar() for name in ("journal_mode", "synchronous"))

    assert await database.write(settings) == await database.read(settings) == ("wal", 2)
    await database.close()


async def test_a_new_file_migrates_itself(stores: Stores, tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'new.db'}"
    store = await stores.opened(url)
    await accepted(store, envelope())
    await store.close()
    again = await stores.opened(url)
    assert len(await again.runs.list(EVERYTHING, limit=5, cursor=None)) == 1


async def test_the_migrated_schema_is_the_one_the_code_knows(sqlite_url: str) -> None:
    engine = create_engine(sqlite_url)
    options = {"compare_type": True, "include_object": _is_not_the_version}
    with engine.connect() as connection:
        assert compare_metadata(MigrationContext.configure(connection, opts=options), metadata) == []
    engine.dispose()


def _is_not_the_version(_item: object, name: str | None, *_rest: object) -> bool:
    return name != VERSION_TABLE


async def test_a_newer_schema_is_refused_once_it_does_not_serve_this_release(
    stores: Stores, store: Store, sqlite_url: str
) -> None:
    async with store.engine.begin() as connection:
        await connection.execute(text(f"UPDATE {VERSION_TABLE} SET version_num = '9999'"))
    await accepted(await stores.opened(sqlite_url), envelope())
    async with store.engine.begin() as connection:
        await connection.execute(text("UPDATE actorjobs_identity SET oldest_compatible = '9999'"))
    newer = await stores.made(sqlite_url)
    with pytest.raises(SchemaOutdated, match=r"9999.*upgrade the package"):
        await newer.open()


async def test_in_memory_and_inline_it_is_a_store_too(stores: Stores, sqlite_url: str) -> None:
    for url, inline in (("sqlite://", False), ("sqlite:///:memory:", True), (sqlite_url, True)):
        store = await stores.opened(url, inline=inline)
        [new] = await accepted(store, envelope())
        assert [claim.run_id for claim in await take(store)] == [new]


async def test_a_store_in_memory_has_no_engine_for_others(stores: Stores) -> None:
    store = await stores.opened("sqlite://")
    with pytest.raises(InvalidOption, match="use a file"):
        _ = store.engine


async def test_a_closed_store_says_so(store: Store) -> None:
    await store.close()
    for verb in (store.dispatches.insert([envelope()]), store.runs.list(EVERYTHING, limit=1, cursor=None)):
        with pytest.raises(StoreUnavailable, match="closed"):
            await verb


async def test_a_canceled_caller_leaves_nothing_half_done(store: Store, sqlite_url: str) -> None:
    one = envelope()
    with closing(other_writer(sqlite_url)) as writer:
        waiting = asyncio.create_task(store.dispatches.insert([one]))
        await asyncio.sleep(0.1)
        waiting.cancel()
        asyncio.get_running_loop().call_later(0.1, writer.execute, "COMMIT")
        with pytest.raises(asyncio.CancelledError):
            await waiting
    assert (
        await store.runs.get(one.id)
    ).id == one.id  # it was on its way, and had an end before the cancel was passed on
    await accepted(store, envelope())


# --- addresses and files that cannot be ------------------------------------------------------------------------------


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
        "sqlite:////no/such/folder/store.db",
        f"sqlite:///{Path(__file__).parent}",
    ],
)
async def test_an_address_that_cannot_be_is_refused_in_one_line(url: str) -> None:
    with pytest.raises(InvalidOption) as refusal:
        await open_store(url, namespace="default", clock=SystemClock())
    assert SECRET not in str(refusal.value)
    assert "\n" not in str(refusal.value)


async def test_a_network_file_system_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sqlite, "file_system", lambda _folder: "nfs4")
    with pytest.raises(InvalidOption, match=r"network file system \(nfs4\)"):
        await open_store(f"sqlite:///{tmp_path}/store.db", namespace="default", clock=SystemClock())


async def _use(store: Store) -> None:
    await store.open()
    await store.dispatches.insert([envelope()])


async def _is_unavailable(stores: Stores, path: Path) -> None:
    store = await stores.made(f"sqlite:///{path}")
    with pytest.raises(StoreUnavailable) as refusal:
        await _use(store)
    assert "\n" not in str(refusal.value)
    assert str(path) in str(refusal.value)


async def test_a_file_that_is_no_database_is_unavailable(stores: Stores, tmp_path: Path) -> None:
    path = tmp_path / "letter.db"
    path.write_text("Dear Sir or Madam, " * 500)
    await _is_unavailable(stores, path)
    assert path.read_text().startswith("Dear Sir")


async def test_a_damaged_database_is_unavailable(stores: Stores, store: Store, sqlite_url: str) -> None:
    await accepted(store, *(envelope(payload="x" * 1000) for _ in range(300)))
    await store.close()
    path, noise = format_path(sqlite_url), random.Random(7)
    content = bytearray(path.read_bytes())
    content[4096:] = noise.randbytes(len(content) - 4096)
    path.write_bytes(content)
    await _is_unavailable(stores, path)


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc, where even root cannot create files")
async def test_a_file_that_cannot_be_made_is_unavailable(stores: Stores) -> None:
    await _is_unavailable(stores, Path("/proc/self/store.db"))


READ_ONLY = """
import asyncio, os, sys
from actorjobs._support.clock import SystemClock
from actorjobs.errors import StoreUnavailable
from actorjobs._model.run import Envelope
from actorjobs._store import open_store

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
    except StoreUnavailable as refusal:
        print(refusal)
    await store.close()

asyncio.run(main())
"""


def run_python(script: str, *arguments: str) -> subprocess.Popen[str]:
    """A process of its own that runs this."""
    return subprocess.Popen(
        [sys.executable, "-c", script, *arguments],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


async def test_a_file_that_may_not_be_written_is_unavailable(store: Store, sqlite_url: str) -> None:
    await store.close()
    path = format_path(sqlite_url)
    path.chmod(0o444)
    for folder in (path.parent, path.parent.parent):
        folder.chmod(0o555)
    try:
        output, problems = await asyncio.to_thread(run_python(READ_ONLY, sqlite_url).communicate, timeout=60)
    finally:
        for folder in (path.parent, path.parent.parent):
            folder.chmod(0o755)
    assert problems == ""
    assert "does not answer" in output
    assert len(output.splitlines()) == 1


# --- other processes -------------------------------------------------------------------------------------------------

INSERT_WHEN_TOLD = """
import asyncio, sys, time
from actorjobs._support.clock import SystemClock
from actorjobs._model.run import Envelope
from actorjobs._store import open_store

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


class Process:
    """Another process, which inserts five runs into any file it is told of."""

    def __init__(self) -> None:
        self._process = run_python(INSERT_WHEN_TOLD)

    async def line(self) -> str:
        assert self._process.stdout is not None
        return (await asyncio.to_thread(self._process.stdout.readline)).strip()

    def tell(self, url: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{url}\n")
        self._process.stdin.flush()

    async def end(self) -> str:
        """What it complained of."""
        _, problems = await asyncio.to_thread(self._process.communicate, timeout=60)
        return problems


@pytest.mark.long
async def test_many_processes_open_a_new_file_at_once(stores: Stores, quick_folder: Path) -> None:
    processes = [Process() for _ in range(4)]
    assert [await process.line() for process in processes] == ["ready"] * 4
    for round in range(8):
        url = f"sqlite:///{quick_folder}/fresh-{round}.db"
        for process in processes:
            process.tell(url)
        for process in processes:
            assert await process.line() == "done", await process.end()
        store = await stores.opened(url)
        assert len(await store.runs.list(EVERYTHING, limit=100, cursor=None)) == 5 * 4
    assert [await process.end() for process in processes] == [""] * 4


async def test_a_file_that_was_deleted_under_an_open_store_takes_no_more_runs(stores: Stores, tmp_path: Path) -> None:
    store = await stores.opened(f"sqlite:///{tmp_path}/gone.db")
    await accepted(store, envelope())
    (tmp_path / "gone.db").unlink()
    with pytest.raises(StoreUnavailable, match="was deleted or replaced"):
        await accepted(store, envelope())


async def test_another_processs_commit_is_noticed(store: Store, sqlite_url: str) -> None:
    process, noticed = Process(), asyncio.Event()
    await process.line()
    async with store.listen(lambda _: noticed.set()):
        for _ in range(3):
            await asyncio.sleep(0.05)
            noticed.clear()
            process.tell(sqlite_url)
            await asyncio.wait_for(noticed.wait(), 60)
            await process.line()
    await process.end()


async def test_ones_own_commits_are_no_news(store: Store) -> None:
    noticed: list[str] = []
    async with store.listen(lambda _: noticed.append("!")):
        await until(lambda: noticed)  # The first poll always notifies.
        noticed.clear()
        for _ in range(3):
            await accepted(store, envelope())
        await asyncio.sleep(0.1)
    assert noticed == []


async def test_a_watch_outlives_trouble(store: Store) -> None:
    async with store.listen(lambda _: None):
        await store.close()
        await asyncio.sleep(0.1)


async def test_a_closed_store_keeps_no_connection(stores: Stores, sqlite_url: str) -> None:
    for _ in range(20):
        store = await stores.opened(sqlite_url)
        async with store.listen(lambda _: None):
            reads = [asyncio.create_task(store.runs.count_by_state(EVERYTHING)) for _ in range(5)]
            await asyncio.sleep(0)
            await store.close()
            await asyncio.gather(*reads, return_exceptions=True)
        database = format_path(sqlite_url)
        files = [path.stat() for path in database.parent.glob(f"{database.name}*")]
        assert not any(os.path.samestat(opened, file) for opened in _open_files() for file in files)


def _open_files() -> Iterator[os.stat_result]:
    for descriptor in os.listdir("/dev/fd"):
        with suppress(OSError):
            yield os.fstat(int(descriptor))


async def test_of_many_at_once_each_gets_its_answer(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (dispatches, sqlite_dialect):
        monkeypatch.setattr(module, "LARGE_INSERT_SIZE", 5)
    new, key = [envelope() for _ in range(5)], envelope(idempotency_key="k")
    answers = await store.dispatches.insert_all([*new, key])
    assert [answer.existing for answer in answers] == [False] * 6
    more = [envelope() for _ in range(5)]
    answers = await store.dispatches.insert_all([new[0], *more, envelope(idempotency_key="k")])
    assert [answer.run_id for answer in answers] == [one.id for one in (new[0], *more, key)]
    assert [answer.existing for answer in answers] == [True, *[False] * 5, True]
    with pytest.raises(InvalidOption, match="envelope 5"):
        await store.dispatches.insert_all([*(envelope() for _ in range(5)), envelope(priority=99)])
    assert (await store.runs.count_by_state(EVERYTHING))[RunState.QUEUED] == 11


async def test_text_in_the_place_of_a_truth_value_pauses_no_queue(store: Store) -> None:
    await store.queues.declare(["q"])
    async with store.engine.begin() as connection:
        await connection.exec_driver_sql("UPDATE actorjobs_queues SET is_paused = 'x'")
    [queue] = await store.queues.list()
    assert (queue.is_paused, queue.reason) == (False, "is_paused cannot be read")


# --- statements ------------------------------------------------------------------------------------------------------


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
async def test_hot_statements_go_by_index(store: Store, statement: str) -> None:
    await brought_to(store, RunState.SUCCEEDED)
    places: Any = dict.fromkeys(re.findall(r":(\w+)", statement), 0) | {"jobs": "[]"}
    async with store.engine.connect() as connection:
        plan = (await connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {statement}", places)).mappings().all()
    steps = [str(row["detail"]) for row in plan]
    assert any("INDEX" in step for step in steps), steps
    assert not [
        step for step in steps if step.startswith(("SCAN actorjobs_runs", "SCAN r ")) and "INDEX" not in step
    ], steps
    assert not [step for step in steps if "TEMP B-TREE" in step], steps
