"""Pages of runs. They are read in windows of ids, each a short transaction: no page reads a million runs at once.

Where an index has just the runs that are asked for, it says which rows to look at: runs of rare states have windows of
their own, and where few runs wait or run, only their ids are looked at.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol, TypeVar

from sqlalchemy import ColumnElement, Connection, Select, false, func, select, true, union_all

from actorjobs._model.lifecycle import WAITING
from actorjobs._model.run import Run, RunFilter, RunState, is_run_id
from actorjobs._store.context import StoreContext
from actorjobs._store.records import RunCounts, RunPage
from actorjobs._store.schema.tables import LISTED_SQL, RUNNING_SQL, WAITING_SQL, as_indexed, runs
from actorjobs._store.search.error_groups import FAILING
from actorjobs._store.search.filters import matching
from actorjobs.errors import InvalidOption, ValueRejected

FIRST_WINDOW, LARGEST_WINDOW = 10_000, 50_000
FIRST_BY_INDEX = 1_000
"""Where an index finds the rows, most of them match."""
SCAN_SECONDS = 1.0
"""How long a page looks for runs that match before it gives what it has."""
FEW = 5_000
ID_BATCH_SIZE = 500

COUNTED = ("state", "queue", "job", "tenant")
"""What `RunCounts` tells."""

LIVE = frozenset({RunState.SCHEDULED, RunState.QUEUED, RunState.RETRYING, RunState.RUNNING})
LISTED = frozenset(RunState) - {RunState.QUEUED, RunState.RUNNING}
"""The states that an index by state and id has. The others would cost each run two more entries in it, for a short
time."""

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Read(Protocol[T_co]):
    """Reads up to `wanted` things about the runs that match among these rows."""

    def __call__(self, connection: Connection, wanted: int, *rows: ColumnElement[Any]) -> Sequence[T_co]: ...


class Scan:
    """Looks for the runs that match, in the order of their ids."""

    def __init__(self, core: StoreContext, where: RunFilter, *, oldest_first: bool) -> None:
        if where.error is not None and where.state is None:
            where = replace(where, state=FAILING)  # what error groups count
        self._context = core
        self._matches = matching(core, where)
        self._where = where
        self._is_oldest_first = oldest_first
        self._order = runs.c.id.asc() if oldest_first else runs.c.id.desc()

    async def page(self, *, limit: int, cursor: str | None, seconds: float | None = None) -> RunPage:
        """The next runs after the cursor."""
        found: list[Run] = []
        last = await self._search(self._load, lambda: limit + 1 - len(found), found.extend, cursor, seconds)
        if len(found) > limit:
            return RunPage(runs=found[:limit], cursor=cursor_after(found[limit - 1].id))
        return RunPage(runs=found, cursor=None if last is None else cursor_after(last))

    async def counts(self, *, most: int, seconds: float | None = None) -> RunCounts:
        """The first `most` runs, counted."""
        counted: tuple[Counter[str], ...] = tuple(Counter[str]() for _ in COUNTED)

        def add(groups: Sequence[Any]) -> None:
            for *names, number in groups:
                for counter, name in zip(counted, names, strict=True):
                    counter[name] += number

        last = await self._search(self._groups, lambda: most - counted[0].total(), add, None, seconds)
        states, queues, jobs, tenants = (dict(counter.most_common()) for counter in counted)
        tenants.pop("", None)
        is_whole = last is None and counted[0].total() < most
        return RunCounts(states=states, queues=queues, jobs=jobs, tenants=tenants, is_exact=is_whole)

    async def find_by_suffix(self, characters: str, *, most: int, seconds: float) -> tuple[Sequence[str], bool]:
        """Up to `most` ids that end with these characters, and whether all runs were looked at."""
        found: list[str] = []

        def read(connection: Connection, wanted: int, *rows: ColumnElement[Any]) -> Sequence[str]:
            ids = select(runs.c.id).where(*rows, runs.c.id.endswith(characters))  # read from the index alone
            query = select(runs.c.id).where(self._matches, runs.c.id.in_(ids)).order_by(self._order).limit(wanted)
            return connection.execute(query).scalars().all()

        last = await self._search(read, lambda: most - len(found), found.extend, None, seconds)
        return found, last is None and len(found) < most

    async def _search(
        self,
        read: Read[T],
        wanted: Callable[[], int],
        keep: Callable[[Sequence[T]], object],
        cursor: str | None,
        seconds: float | None,
    ) -> str | None:
        """Give `keep` what `read` finds after the cursor, part by part, until nothing more is wanted or the time is
        over. Returns the id to go on from; None at the end."""
        if self._matches is false():
            return None
        began, size = time.monotonic(), FIRST_WINDOW if not self._windowed() else FIRST_BY_INDEX
        timeout = SCAN_SECONDS if seconds is None else seconds
        few = await self._few()
        while True:
            part_began = time.monotonic()
            try:
                if few is None:
                    some, cursor = await self._window(read, cursor, size, wanted())
                else:
                    some, cursor = await self._among(read, few, cursor, wanted()), None
            except ValueRejected:
                # A condition on the payload, and one that is not JSON: go past it in smaller and smaller windows.
                if few is None and size == 1 and (cursor := await self._next(cursor)) is None:
                    return None
                few, size = None, max(size // 2, 1)
                continue
            keep(some)
            now = time.monotonic()
            left = timeout - (now - began)
            if cursor is None or wanted() <= 0 or left <= 0:
                return cursor
            # The next window takes no longer than there is time.
            in_time = int(size * left / max(now - part_began, 1e-6))
            size = max(1, min(2 * size, LARGEST_WINDOW, in_time))

    async def _window(self, read: Read[T], after: str | None, size: int, wanted: int) -> tuple[Sequence[T], str | None]:
        """What is found in the next `size` runs, and the last id of the window; None when that was the last one."""
        rows = (*self._windowed(), self._is_after(after))
        window = self._first(size, rows).subquery()
        ends = select(func.min(window.c.id), func.max(window.c.id), func.count())

        def work(connection: Connection) -> tuple[Sequence[T], str | None]:
            lowest, highest, number = connection.execute(ends).one()
            # Between both ends it does not matter by which index the database goes.
            found = read(connection, wanted, *rows, runs.c.id.between(lowest, highest)) if number else ()
            last = highest if self._is_oldest_first else lowest
            return found, last if number == size else None

        return await self._context.requests.read(work)

    async def _next(self, after: str | None) -> str | None:
        """The id that a window of one run has."""
        query = self._first(1, (*self._windowed(), self._is_after(after)))
        return await self._context.requests.read(lambda connection: connection.execute(query).scalar())

    def _first(self, number: int, rows: Sequence[ColumnElement[Any]]) -> Select[Any]:
        """The ids of the first of these rows. An index by state has the ids of each state in order: it gives the first
        of each, and few are left to be sorted."""
        states = self._where.state or ()
        if not (len(states) > 1 and self._windowed()):
            return select(runs.c.id).where(*rows).order_by(self._order).limit(number)
        parts = [
            select(runs.c.id).where(*rows, runs.c.state == state.value).order_by(self._order).limit(number).subquery()
            for state in states
        ]
        found = union_all(*(select(part.c.id) for part in parts)).subquery()
        order = found.c.id.asc() if self._is_oldest_first else found.c.id.desc()
        return select(found.c.id).order_by(order).limit(number)

    def _windowed(self) -> Sequence[ColumnElement[Any]]:
        """The rows that the windows count: all, or those that an index finds."""
        where, mine = self._where, runs.c.namespace == self._context.namespace
        # One state is asked for as such: then the index has the ids in their order, and nothing is sorted.
        values = [state.value for state in where.state or RunState]
        states = runs.c.state == values[0] if len(values) == 1 else runs.c.state.in_(values)
        if where.batch is not None:
            return (runs.c.batch == where.batch, states)
        if where.parent is not None:
            return (runs.c.parent == where.parent,)
        if where.idempotency_key is not None:
            return (mine, runs.c.idempotency_key == where.idempotency_key)
        if not LISTED.issuperset(where.state or RunState) or (len(values) > 1 and RunState.SUCCEEDED in values):
            return ()
        errors = () if where.error is None else (runs.c.error_group.in_(where.error),)
        return (mine, as_indexed(LISTED_SQL), states, *errors)

    def _is_after(self, run_id: str | None) -> ColumnElement[bool]:
        if run_id is None:
            return true()
        return runs.c.id > run_id if self._is_oldest_first else runs.c.id < run_id

    async def _few(self) -> Sequence[str] | None:
        """The ids of all runs that wait or run, if only such are asked for and they are few."""
        states = self._where.state
        if states is None or not LIVE.issuperset(states) or self._windowed():
            return None
        conditions = [as_indexed(RUNNING_SQL)] if RunState.RUNNING in states else []
        conditions += [as_indexed(WAITING_SQL)] if WAITING.intersection(states) else []
        mine = [runs.c.namespace == self._context.namespace]
        mine += [] if self._where.queue is None else [runs.c.queue == self._where.queue]

        def work(connection: Connection) -> list[str]:
            ids: list[str] = []
            for condition in conditions:
                query = select(runs.c.id).where(*mine, condition).limit(FEW + 1)
                ids += connection.execute(query).scalars()
            return ids

        ids = await self._context.requests.read(work)
        return sorted(ids, reverse=not self._is_oldest_first) if len(ids) <= FEW else None

    async def _among(self, read: Read[T], ids: Sequence[str], after: str | None, wanted: int) -> Sequence[T]:
        """What is found among these runs, which are in order."""
        if after is not None:
            ids = [one for one in ids if (one > after if self._is_oldest_first else one < after)]

        def work(connection: Connection) -> list[T]:
            found: list[T] = []
            for start in range(0, len(ids), ID_BATCH_SIZE):
                some = runs.c.id.in_(ids[start : start + ID_BATCH_SIZE])
                found += read(connection, wanted - len(found), some)
                if len(found) >= wanted:
                    break
            return found

        return await self._context.requests.read(work)

    def _load(self, connection: Connection, wanted: int, *rows: ColumnElement[Any]) -> Sequence[Run]:
        query = select(runs).where(*rows, self._matches).order_by(self._order).limit(wanted)
        return self._context.fetch_runs(connection, query)

    def _groups(self, connection: Connection, wanted: int, *rows: ColumnElement[Any]) -> Sequence[Any]:
        """How many of the first `wanted` runs have the same values in the columns that are counted."""
        columns = [runs.c[name] for name in COUNTED]
        first = select(*columns).where(*rows, self._matches).order_by(self._order).limit(wanted).subquery()
        return connection.execute(select(*first.c, func.count()).group_by(*first.c)).all()


def cursor_after(run_id: str) -> str:
    """The cursor of a page that ends with this run: its id. That of a damaged row may be any text, which is written as
    hex digits."""
    return run_id if is_run_id(run_id) else f"~{run_id.encode().hex()}"


def check_cursor(cursor: object) -> str | None:
    """The id in a cursor that a page gave out; `InvalidOption` for anything else."""
    if cursor is None or (isinstance(cursor, str) and is_run_id(cursor)):
        return cursor
    with suppress(ValueError):
        if isinstance(cursor, str) and cursor.startswith("~"):
            return bytes.fromhex(cursor[1:]).decode()
    raise InvalidOption("the cursor is not one that a page of runs gave out: start again without one")
