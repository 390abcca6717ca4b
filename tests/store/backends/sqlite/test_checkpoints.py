"""Checkpoints keep a shared file current, keep the log short, and never race with a write."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import context

import actorjobs as aj
from actorjobs._admin.diagnostics import doctor
from actorjobs._compat.opentelemetry import get_suppression_key
from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.backends.sqlite.checkpoints import MAX_LOG_BYTES, Checkpointer, has_checkpoint_race
from actorjobs._store.backends.sqlite.locks import begin_write
from tests.support.waiting import until


@aj.job("test:archive")
async def archive(text: str) -> None: ...


@pytest.fixture
def path(sqlite_template: Path, tmp_path: Path) -> Path:
    return Path(shutil.copy(sqlite_template, tmp_path / "shop.db"))


@pytest.fixture
def shop(path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(path, isolation_level=None, check_same_thread=False)) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
        yield connection


@pytest.fixture
def could_write(path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bool]]:
    """Record whether another store could have begun a write at the start of each explicit checkpoint."""
    results: list[bool] = []
    connect = sqlite3.connect
    other = connect(path, isolation_level=None, check_same_thread=False)

    def try_to_write(statement: str) -> None:
        if "wal_checkpoint" not in statement:
            return
        try:
            begin_write(other, str(path), 0)
        except (BlockingIOError, sqlite3.OperationalError):
            results.append(False)
        else:
            other.rollback()
            results.append(True)

    def connect_and_trace(*args: Any, **kwargs: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*args, **kwargs)
        connection.set_trace_callback(try_to_write)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_and_trace)
    with closing(other):
        yield results


def count_orders_in_file(path: Path) -> int | None:
    """Count the orders that a copy would have, which lacks the log."""
    with closing(sqlite3.connect(f"{path.as_uri()}?immutable=1", uri=True)) as connection:
        try:
            return connection.execute("SELECT count(*) FROM orders").fetchone()[0]
        except sqlite3.DatabaseError:  # The table is still in the log, or is being copied.
            return None


def log_size(path: Path) -> int:
    return Path(f"{path}-wal").stat().st_size


async def test_shared_file_receives_the_applications_commits(
    path: Path, shop: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite, "CHECKPOINT_SECONDS", 0.01)
    async with aj.Runtime(store=f"sqlite:///{path}").client():
        shop.executescript("CREATE TABLE orders (id); INSERT INTO orders VALUES (1)")
        await until(lambda: count_orders_in_file(path) == 1)
        shop.execute("INSERT INTO orders VALUES (2)")
        await until(lambda: count_orders_in_file(path) == 2)
        shop.execute("INSERT INTO orders VALUES (3)")
    assert count_orders_in_file(path) == 3


@pytest.mark.parametrize("is_log_long", [False, True])
def test_checkpoints_are_not_traced(
    path: Path, shop: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch, is_log_long: bool
) -> None:
    shop.execute("PRAGMA wal_autocheckpoint=0")
    shop.execute(f"CREATE TABLE orders AS SELECT zeroblob({MAX_LOG_BYTES if is_log_long else 1})")
    suppressed: set[object] = set()
    connect = sqlite3.connect

    def connect_and_trace(*args: Any, **kwargs: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(*args, **kwargs)
        connection.set_trace_callback(lambda _statement: suppressed.add(context.get_value(get_suppression_key())))
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_and_trace)
    with closing(Checkpointer(str(path), durable=False)) as checkpointer:
        checkpointer.limit_log(lock_timeout=0)
        checkpointer.update_shared_file()
    assert suppressed == {True}


def test_only_a_shared_file_that_has_changed_is_checkpointed(
    path: Path, shop: sqlite3.Connection, could_write: list[bool]
) -> None:
    with closing(Checkpointer(str(path), durable=False)) as checkpointer:
        shop.execute("CREATE TABLE actorjobs_example (id)")
        checkpointer.update_shared_file()
        assert could_write == []

        shop.execute("CREATE TABLE orders (id)")
        checkpointer.update_shared_file()
        checkpointer.update_shared_file()
        assert could_write == [False]


def test_checkpoint_is_repeated_after_a_writer_or_reader_has_prevented_it(path: Path, shop: sqlite3.Connection) -> None:
    with closing(Checkpointer(str(path), durable=False)) as checkpointer, closing(sqlite3.connect(path)) as reader:
        shop.execute("CREATE TABLE orders (id)")
        reader.executescript("BEGIN; SELECT * FROM orders")
        shop.executescript("INSERT INTO orders VALUES (1); BEGIN IMMEDIATE")
        checkpointer.update_shared_file()
        assert count_orders_in_file(path) is None

        shop.rollback()
        checkpointer.update_shared_file()
        assert count_orders_in_file(path) != 1

        reader.rollback()
        checkpointer.update_shared_file()
        assert count_orders_in_file(path) == 1


async def test_log_is_limited_and_purged_without_a_race(path: Path, could_write: list[bool]) -> None:
    async with aj.Runtime(store=f"sqlite:///{path}", jobs=[archive]).client() as runtime:
        database = runtime.store._database
        automatic = await database.write(lambda writer: writer.exec_driver_sql("PRAGMA wal_autocheckpoint").scalar())
        assert automatic == 0

        await runtime.dispatch_many([archive.envelope("x" * (MAX_LOG_BYTES // 32)) for _ in range(33)])
        assert log_size(path) > MAX_LOG_BYTES
        await archive.dispatch("x")
        assert log_size(path) <= MAX_LOG_BYTES
        assert could_write == [False]

        assert await database.wipe(erased=True) is None
        assert log_size(path) == 0
        assert len(could_write) > 1
        assert not any(could_write)


@pytest.mark.parametrize(
    ("last_affected", "fixed"), [((3, 44, 5), (3, 44, 6)), ((3, 50, 6), (3, 50, 7)), ((3, 51, 2), (3, 51, 3))]
)
def test_affected_versions(last_affected: tuple[int, int, int], fixed: tuple[int, int, int]) -> None:
    assert has_checkpoint_race(last_affected)
    assert not has_checkpoint_race(fixed)


@pytest.mark.parametrize(
    ("version", "setup", "levels"),
    [((3, 45, 1), "CREATE TABLE orders (id)", ["warning"]), ((3, 45, 1), "", ["ok"]), ((3, 53, 0), "", [])],
)
async def test_doctor_names_an_affected_version(
    path: Path,
    shop: sqlite3.Connection,
    monkeypatch: pytest.MonkeyPatch,
    version: tuple[int, int, int],
    setup: str,
    levels: list[str],
) -> None:
    shop.execute(setup)
    async with aj.Runtime(store=f"sqlite:///{path}").client() as runtime:
        monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
        findings = [finding async for finding in doctor._check_file(runtime.store)]
    assert [finding.level for finding in findings if f"SQLite {sqlite3.sqlite_version}" in finding.message] == levels
