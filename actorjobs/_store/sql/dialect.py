"""The SQL that each database implements."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Any

import orjson
from sqlalchemy import (
    ColumnElement,
    Connection,
    String,
    Table,
    bindparam,
    func,
    insert,
    literal,
    literal_column,
    select,
    update,
)

from actorjobs._model.claims import ClaimRequest, ClaimResult, Settlement
from actorjobs._model.run import RunState
from actorjobs._store.schema.columns import EPOCH, MICROSECOND, UtcDateTime, among
from actorjobs._store.schema.tables import SENT, runs, steps
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.sql.new_rows import New
from actorjobs._store.sql.rows import MessageRow, ProgressRow, StepRow
from actorjobs._store.sql.scan_cursor import scan_cursors
from actorjobs._store.sql.syntax import SqlSyntax
from actorjobs._support.clock import Clock


class Dialect(ABC):
    """The SQL of one kind of database. Everything else in this package is the same on all of them."""

    auto_migrate = False
    """Whether opening a store brings its schema up to date."""
    has_notifications = False
    """Whether the database can tell other processes of a commit. If not, they poll."""
    syntax: SqlSyntax
    """Its words in the statements that claim runs with limits."""
    max_insert_size: int | None = None
    """How many runs one transaction may insert, where all others wait for it."""
    insert_into: Any
    """SQLAlchemy's INSERT for this database."""

    cipher = Cipher()
    """What encrypts results and errors. The store sets it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._due = scan_cursors(clock)
        self._last_step = EPOCH

    @abstractmethod
    def add_runs(
        self, connection: Connection, namespace: str, new: Sequence[New], *, uniform: bool = False
    ) -> list[bool]:
        """Insert what conflicts with nothing; True for each row that went in. `uniform`: they are from
        `Envelopes`."""

    @abstractmethod
    def claim_due(self, connection: Connection, namespace: str, request: ClaimRequest, owner: str) -> ClaimResult:
        """Find due runs and claim them, skipping rows that another transaction has locked."""

    @abstractmethod
    def next_due(self, connection: Connection, namespace: str, queue: str) -> ClaimResult:
        """When the next run of the queue is due, without claiming any."""

    @abstractmethod
    def settle(
        self, connection: Connection, settlements: Sequence[Settlement], *, skip_locked: bool = False
    ) -> list[RunState | None]:
        """Write attempts and runs, fenced. The new states; None where the fence did not hold or a row was skipped."""

    @abstractmethod
    def save_steps(self, connection: Connection, rows: Sequence[StepRow]) -> set[tuple[str, str]]:
        """Write steps of running attempts, each over that of an earlier attempt. The ids and names of those that were
        written: the others have lost their run, or a message was there first."""

    def held(self, connection: Connection, run_ids: Sequence[str], *, lock: bool = False) -> set[tuple[str, int, str]]:
        """The run, the number and the owner of each attempt at work on these runs. `lock` skips locked rows."""
        query = select(runs.c.id, runs.c.attempt, runs.c.claimed_by)
        query = query.where(among(runs.c.id, run_ids), runs.c.state == RunState.RUNNING.value)
        return {(a, b, c) for a, b, c in connection.execute(query.with_for_update(skip_locked=True) if lock else query)}

    def save_progress_updates(self, connection: Connection, rows: Sequence[ProgressRow]) -> set[tuple[str, int, str]]:
        """Write progress and checkpoints, fenced, and skip locked rows. Returns what was `held`."""
        held = self.held(connection, [row["run_id"] for row in rows], lock=True)
        ours = [row for row in rows if (row["run_id"], row["attempt"], row["owner"]) in held]
        of_run, text = bindparam("of_run", type_=String), bindparam("text", type_=String)
        for name in ("progress", "checkpoint"):
            if new := [{"of_run": row["run_id"], "text": row[name]} for row in ours if row[name] is not None]:
                values = {name: text, "progress_at": self.now_in_sql()}
                connection.execute(update(runs).where(runs.c.id == of_run).values(values), new)
        return held

    def save_messages(self, connection: Connection, new: Sequence[MessageRow], awaited: Sequence[MessageRow]) -> None:
        """Write messages for runs whose rows are locked. The waits of those that are `awaited` have rows already."""
        if new:
            connection.execute(insert(steps).values(attempt=SENT), new)
        if awaited:
            its = steps.c.run_id == bindparam("of_run", type_=String), steps.c.name == bindparam("of", type_=String)
            rows = [
                {
                    "of_run": row["run_id"],
                    "of": row["name"],
                    "result": row["result"],
                    "key": row["key"],
                    "at": row["at"],
                }
                for row in awaited
            ]
            connection.execute(update(steps).where(*its).values(attempt=SENT), rows)

    def now(self, connection: Connection) -> datetime:
        """The time that runs go by: the database's, if it has a clock."""
        return self._clock.now()

    @property
    def binds_time(self) -> bool:
        """Whether statements get this time as a parameter, because the database has no clock, or a virtual one
        counts."""
        return self._clock.is_virtual or self.syntax.now == ":now"

    def now_in_sql(self) -> ColumnElement[Any]:
        """The same as a part of a statement."""
        if self.binds_time:
            return literal(self._clock.now(), UtcDateTime())
        return literal_column(self.syntax.now)

    def step_timestamp(self) -> datetime:
        """The clock's time, but later than the last answer. So the times of steps show their order, although a virtual
        clock stands still."""
        self._last_step = max(self._clock.now(), self._last_step + MICROSECOND)
        return self._last_step

    def contains(self, column: ColumnElement[Any], words: str) -> ColumnElement[bool]:
        """Whether these very characters are in the text. (LIKE ignores upper and lower case on some databases.)"""
        return self.position(column, words) > 0

    def position(self, column: ColumnElement[Any], words: str) -> ColumnElement[int]:
        """Where these characters begin in the text, from 1 on. 0 if they are not in it."""
        return func.instr(column, words)

    def mentions(self, column: ColumnElement[Any], words: str) -> ColumnElement[bool]:
        """The same, but the text may have A to Z in upper or lower case. In `words` they are in lower case."""
        return self.contains(self._folded(column) if words.lower() != words.upper() else column, words)

    def _folded(self, column: ColumnElement[Any]) -> ColumnElement[Any]:
        """The text with A to Z in lower case. Other letters may stay as they are."""
        return func.lower(column)

    @abstractmethod
    def json_text(self, column: ColumnElement[Any], path: Sequence[str]) -> ColumnElement[str]:
        """The text of what is at this path in a column with JSON: keys of objects, and positions in lists."""

    def insert_or_ignore(self, table: Table) -> Any:
        """The statement to execute with a list of rows. It leaves out those that are there already."""
        return self.insert_into(table).on_conflict_do_nothing()

    def upsert_counters(self, table: Table, counts: Sequence[str]) -> Any:
        """An INSERT for a list of rows. Where a row exists, it adds the numbers of these columns to it."""
        new = self.insert_into(table)
        sums = {name: table.c[name] + new.excluded[name] for name in counts}
        return new.on_conflict_do_update(index_elements=list(table.primary_key), set_=sums)

    def index_hint(self, query: Any, table: Table, index: str) -> Any:
        """The query with a hint to use that index, where the planner may not find it."""
        return query

    def read_latest(self, query: Any) -> Any:
        """The query so that it sees what is committed by now, also in a transaction that has read before."""
        return query

    def lock_timeout_scope(self, connection: Connection, seconds: float) -> AbstractContextManager[None]:
        """Statements in this block wait at most so long for a lock, then they raise `LockTimeout`."""
        return nullcontext()

    def in_user_transaction(self, connection: Connection) -> AbstractContextManager[object]:
        """A block inside the caller's transaction; afterwards the caller's settings are as they were. Gives what tells
        the schema that this session uses from others that its engine leads to."""
        return nullcontext()

    def ensure_transaction(self, connection: Connection) -> None:
        """Make sure that the caller's transaction has begun in the database, too."""
        return

    def lock_name(self, connection: Connection, name: str) -> bool:
        """Lock a name until the connection ends. False if it could not be locked."""
        return True

    def is_locked(self, connection: Connection, name: str) -> bool:
        return False

    def migrating(self, connection: Connection) -> AbstractContextManager[None]:
        """Only one process at a time is in such a block."""
        return nullcontext()


def json_path(path: Sequence[str]) -> str:
    """The path as SQLite and MySQL write it. Whole numbers are positions in lists."""
    parts = (f"[{part}]" if part.isascii() and part.isdigit() else f".{orjson.dumps(part).decode()}" for part in path)
    return "$" + "".join(parts)
