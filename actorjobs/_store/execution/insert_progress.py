"""The evidence that a store is still working through the dispatches of this process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import TypeVar

from actorjobs._store.sql.database import Database
from actorjobs._store.sql.new_rows import NewRows
from actorjobs.errors import ActorJobsError, StoreUnavailable

C = TypeVar("C")
T = TypeVar("T")

# Both rates are far below those of a busy database.
MIN_RUNS_PER_SECOND = 1000
MIN_CHARACTERS_PER_SECOND = 1_000_000


class InsertProgress:
    """The outcomes of finished inserts, and the states and sizes of unfinished inserts."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.last_error: str | None = None
        """The message of the latest `StoreUnavailable` since an insert was completed."""
        self._has_completed_insert = False
        self._completed_writes = 0
        self._executing: set[object] = set()
        """A token for each insert that has a connection."""
        self._allowances: list[int] = []

    def poll(self) -> bool:
        """Return whether there has been progress since the previous call.

        An insert counts, whether the store has committed or rejected it. Any other write
        counts only while the inserts are waiting for their turn behind it. If the runs table
        is locked, heartbeats and writes to other tables succeed although no insert can.
        """
        has_written = self._database.completed_writes != self._completed_writes
        is_waiting_for_turn = not self._executing and self.last_error is None
        has_progressed = self._has_completed_insert or (has_written and is_waiting_for_turn)
        self._has_completed_insert = False
        self._completed_writes = self._database.completed_writes
        return has_progressed

    @property
    def allowance_seconds(self) -> int:
        """The time that the largest unfinished insert may take in a healthy store.

        A transaction shows no progress until it ends. It can also delay any other
        insert, with its locks or by occupying SQLite's only writer.
        """
        return max(self._allowances, default=0)

    @contextmanager
    def allow_for(self, runs: int, rows: NewRows | None) -> Generator[None]:
        """Allow time for inserting a number of runs, and any known `rows`, during the block."""
        characters = sum(len(row["payload"]) for row in rows or () if not isinstance(row, Exception))
        seconds = runs // MIN_RUNS_PER_SECOND + characters // MIN_CHARACTERS_PER_SECOND
        self._allowances.append(seconds)
        try:
            yield
        finally:
            self._allowances.remove(seconds)

    async def track(
        self, write: Callable[[Callable[[C], T]], Awaitable[T]], work: Callable[[C], T], on_send: Callable[[], None]
    ) -> T:
        """Await `write(work)` and record it as an insert. Call `on_send` just before `work`."""
        token = object()

        def execute(connection: C) -> T:
            on_send()
            self._executing.add(token)
            return work(connection)

        try:
            result = await write(execute)
        except StoreUnavailable as error:
            self.last_error = str(error)
            raise
        except ActorJobsError:
            self._record_completion()
            raise
        finally:
            self._executing.discard(token)
        self._record_completion()
        return result

    def _record_completion(self) -> None:
        self._has_completed_insert = True
        self.last_error = None
