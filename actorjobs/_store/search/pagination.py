"""Paginate runs by scanning windows of IDs.

Each window is a short transaction, so no query reads a million runs. Where possible, an
index narrows the scan. A search for a rare state takes its windows from the index on
state, and likewise for a tenant or a job. If few runs are in the states that the first
index omits, a search for those states examines only their IDs.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar
from uuid import UUID

from sqlalchemy import ColumnElement, Connection, Select, and_, false, func, select, true, union_all

from actorjobs._jobs.dispatch.stored_fields import unstorable
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import Run, RunFilter, RunState, as_names, expand_jobs, is_run_id, only_name
from actorjobs._store.context import StoreContext
from actorjobs._store.reports import RunCounts, RunPage
from actorjobs._store.schema.columns import id_ends_with, max_id, min_id
from actorjobs._store.schema.comparison import list_indexes
from actorjobs._store.schema.tables import (
    ENDED_SQL,
    HAS_TENANT_SQL,
    IN_BATCH_SQL,
    JOB_INDEX,
    LISTED_SQL,
    RUNNING_SQL,
    WAITING_SQL,
    as_indexed,
    runs,
)
from actorjobs._store.search.filters import build_condition, list_error_classes, with_implied_states
from actorjobs._support.sequences import batched
from actorjobs.errors import InvalidOption, ValueRejected

FIRST_WINDOW = 10_000
MAX_WINDOW = 50_000
FIRST_INDEXED_WINDOW = 1_000
"""The first window size for an indexed scan, in which most rows match."""
SCAN_SECONDS = 1.0
"""The default time after which a scan returns a partial page."""
FEW = 5_000
MAX_PROBED = 100_000
"""The number of index entries that a scan may read once, to skip a range without matches."""
ID_BATCH_SIZE = 500
MAX_RANGES = 100
"""The maximum number of tenants whose index entries a window merges."""

COUNTED_COLUMNS = ("state", "queue", "job", "tenant")
"""The columns that `RunCounts` is grouped by."""

LISTED = frozenset(RunState) - {RunState.QUEUED, RunState.RUNNING, RunState.SUCCEEDED}
"""The states covered by the index on state and ID.

Every run passes through the others, so covering them would cost three more entries per
run. Succeeded runs are also so common that a scan of the primary key finds them quickly.
"""
SUCCEEDED_INDEXES = (ENDED_SQL, IN_BATCH_SQL)
"""The conditions of two indexes that together cover all succeeded runs."""

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)


class Read(Protocol[T_co]):
    """A function that reads up to `remaining` results for the matching runs."""

    def __call__(self, connection: Connection, remaining: int, *conditions: ColumnElement[Any]) -> Sequence[T_co]: ...


class _Path(NamedTuple):
    """The conditions that restrict windows to an index. The default is the primary key."""

    conditions: Sequence[ColumnElement[Any]] = ()
    ranges: Sequence[ColumnElement[Any]] = ()
    """The parts of the index that are each in ID order, if there are several."""


class _Group(NamedTuple):
    """The number of runs that share the values of `COUNTED_COLUMNS`."""

    state: str
    queue: str
    job: str
    tenant: str
    total: int


def _seek(column: ColumnElement[Any], values: Sequence[str], *conditions: ColumnElement[Any]) -> _Path:
    """Build the path through an index in which `column` precedes the ID."""
    if len(values) == 1:
        return _Path((*conditions, column == values[0]))
    return _Path((*conditions, column.in_(values)), [column == value for value in values])


class Scan:
    """A time-limited search for matching runs, in ID order."""

    def __init__(
        self,
        context: StoreContext,
        where: RunFilter,
        *,
        oldest_first: bool,
        omit_large: bool = False,
        intermediate: bool = True,
    ) -> None:
        where = with_implied_states(where)
        self._context = context
        self._matches = build_condition(context, where)
        if not intermediate:
            self._matches &= runs.c.is_intermediate.is_not(True)
        self._where = where
        self._runs = context.listed_runs if omit_large else select(runs)
        self._oldest_first = oldest_first
        self._order = runs.c.id.asc() if oldest_first else runs.c.id.desc()
        self._path: _Path = self._default_path()

    async def page(self, *, limit: int, cursor: str | None, seconds: float | None = None) -> RunPage:
        """Return the page that follows the cursor."""
        results: list[Run] = []
        last = await self._search(self._load, lambda: limit + 1 - len(results), results.extend, cursor, seconds)
        if len(results) > limit:
            return RunPage(runs=results[:limit], cursor=results[limit - 1].id)
        return RunPage(runs=results, cursor=last)

    async def ids(self, *, limit: int, cursor: str | None) -> tuple[list[str], str | None]:
        """Return the IDs that follow the cursor, and the next cursor."""
        results: list[str] = []
        last = await self._search(self._load_ids, lambda: limit + 1 - len(results), results.extend, cursor, None)
        if len(results) > limit:
            return results[:limit], results[limit - 1]
        return results, last

    async def counts(self, *, limit: int, seconds: float | None = None) -> RunCounts:
        """Count the first `limit` matching runs."""
        groups: list[_Group] = []

        def remaining() -> int:
            return limit - sum(group.total for group in groups)

        last = await self._search(self._count_groups, remaining, groups.extend, None, seconds)
        return sum_groups(groups, is_exact=last is None and remaining() > 0)

    async def find_by_suffix(self, suffix: str, *, limit: int, seconds: float) -> tuple[Sequence[str], bool]:
        """Return up to `limit` IDs with the suffix, and whether the scan finished."""
        results: list[str] = []

        def read(connection: Connection, remaining: int, *conditions: ColumnElement[Any]) -> Sequence[str]:
            # The subquery is an index-only scan.
            ids = select(runs.c.id).where(*conditions, id_ends_with(runs.c.id, suffix))
            return self._load_ids(connection, remaining, runs.c.id.in_(ids))

        last = await self._search(read, lambda: limit - len(results), results.extend, None, seconds)
        return results, last is None and len(results) < limit

    async def _search(
        self,
        read: Read[T],
        remaining: Callable[[], int],
        keep: Callable[[Sequence[T]], object],
        cursor: str | None,
        seconds: float | None,
    ) -> str | None:
        """Pass each window's results to `keep` until there are enough or time runs out.

        Return the ID to continue from, or `None` if the scan reached the end.
        """
        if self._matches is false():
            return None
        started = time.monotonic()
        timeout = SCAN_SECONDS if seconds is None else seconds
        few_ids = await self._load_few_ids()
        if few_ids is None:
            await self._choose_path()
        # A bulk operation starts a scan for each group, and usually continues where the matches are.
        size = FIRST_INDEXED_WINDOW if self._path.conditions or self._oldest_first else FIRST_WINDOW
        may_skip = self._where == RunFilter(state=self._where.state) and bool(self._state_indexes())
        while True:
            window_started = time.monotonic()
            try:
                if few_ids is None:
                    results, cursor = await self._read_window(read, cursor, size, remaining())
                else:
                    results = await self._read_ids(read, few_ids, cursor, remaining())
                    cursor = None
            except ValueRejected:
                # A payload condition hit a row that is not valid JSON. Halve the window
                # until the row is isolated, then skip it.
                if few_ids is None and size == 1:
                    cursor = await self._next_id(cursor)
                    if cursor is None:
                        return None
                few_ids = None
                size = max(size // 2, 1)
                continue
            keep(results)
            window_seconds = time.monotonic() - window_started
            # Skipping takes a while too, so it is not worth trying for a short gap.
            is_long_gap = not results and time.monotonic() - started >= timeout / 4
            if may_skip and cursor is not None and is_long_gap:
                may_skip = False
                cursor = await self._skip_other_states(cursor)
            time_left = timeout - (time.monotonic() - started)
            if cursor is None or remaining() <= 0 or time_left <= 0:
                return cursor
            # Size the next window to fit in the remaining time.
            affordable_size = int(size * time_left / max(window_seconds, 1e-6))
            size = max(1, min(2 * size, MAX_WINDOW, affordable_size))

    async def _read_window(
        self, read: Read[T], after: str | None, size: int, remaining: int
    ) -> tuple[Sequence[T], str | None]:
        """Read the next `size` runs, and return the results and the last ID.

        The ID is `None` for the final window.
        """
        conditions = (*self._path.conditions, self._is_after(after))
        window = self._select_first_ids(size, conditions).subquery()
        bounds = select(min_id(window.c.id), max_id(window.c.id), func.count())

        def work(connection: Connection) -> tuple[Sequence[T], str | None]:
            lowest, highest, count = connection.execute(bounds).one()
            if count == 0:
                return (), None
            # With both bounds fixed, any index that the planner picks is fast enough.
            results = read(connection, remaining, *conditions, runs.c.id.between(lowest, highest))
            if count < size:
                return results, None
            return results, highest if self._oldest_first else lowest

        return await self._context.requests.read(work)

    async def _next_id(self, after: str | None) -> str | None:
        """Return the ID that follows `after`."""
        query = self._select_first_ids(1, (*self._path.conditions, self._is_after(after)))
        return await self._context.requests.read(lambda connection: connection.execute(query).scalar())

    def _select_first_ids(self, size: int, conditions: Sequence[ColumnElement[Any]]) -> Select[Any]:
        """Select the first `size` IDs that meet the conditions.

        Taking the first IDs of each range and merging them leaves few rows to sort.
        """
        query = select(runs.c.id).where(*conditions).order_by(self._order).limit(size)
        if not self._path.ranges:
            return query
        parts = [query.where(in_range).subquery() for in_range in self._path.ranges]
        merged = union_all(*(select(part.c.id) for part in parts)).subquery()
        order = merged.c.id.asc() if self._oldest_first else merged.c.id.desc()
        return select(merged.c.id).order_by(order).limit(size)

    def _default_path(self) -> _Path:
        where = self._where
        in_namespace = runs.c.namespace == self._context.namespace
        states = [state.value for state in where.state or RunState]
        if where.batch is not None:
            return _seek(runs.c.state, states, runs.c.batch == where.batch)
        if where.parent is not None:
            return _Path([runs.c.parent == where.parent])
        if where.idempotency_key is not None:
            return _Path([in_namespace, runs.c.idempotency_key == where.idempotency_key])
        if not LISTED.issuperset(where.state or RunState):
            return _Path()
        errors = (
            () if where.error is None or list_error_classes(where.error) else (runs.c.error_group.in_(where.error),)
        )
        return _seek(runs.c.state, states, in_namespace, as_indexed(LISTED_SQL), *errors)

    async def _choose_path(self) -> None:
        """Switch to the index on tenants or jobs, if it has fewer runs to examine."""
        where = self._where
        read = self._context.requests.read
        paths = [self._path] if self._path.conditions else []
        tenants = indexed_tenants(where)
        if tenants:
            paths.append(_seek(runs.c.tenant, tenants, as_indexed(HAS_TENANT_SQL)))
        jobs, prefixes = expand_jobs(where.job)
        if not prefixes and _can_seek(jobs) and JOB_INDEX in await read(list_indexes):
            paths.append(_seek(runs.c.job, jobs))
        if len(paths) > 1:
            query = select(*(_count_up_to(MAX_WINDOW, *path.conditions) for path in paths))
            counts = await read(lambda connection: list(connection.execute(query).one()))
            self._path = paths[counts.index(min(counts))]
        elif paths:
            [self._path] = paths

    def _is_after(self, run_id: str | None) -> ColumnElement[bool]:
        if run_id is None:
            return true()
        return runs.c.id > run_id if self._oldest_first else runs.c.id < run_id

    def _state_indexes(self) -> Sequence[ColumnElement[Any]]:
        """Return conditions that select the filter's states from indexes without ID order.

        The result is empty if the windows come from an index anyway.
        """
        states = self._where.state
        if states is None or self._path.conditions:
            return ()
        conditions: list[Any] = []
        if RunState.RUNNING in states:
            conditions.append(as_indexed(RUNNING_SQL))
        if WAITING.intersection(states):
            conditions.append(as_indexed(WAITING_SQL))
        for state in TERMINAL.intersection(states):
            indexes = SUCCEEDED_INDEXES if state is RunState.SUCCEEDED else (LISTED_SQL,)
            conditions += [and_(as_indexed(index), runs.c.state == state.value) for index in indexes]
        scope = [runs.c.namespace == self._context.namespace]
        queue = only_name(self._where.queue)
        if queue is not None and TERMINAL.isdisjoint(states):  # The other indexes lack the queue.
            scope.append(runs.c.queue == queue)
        return [and_(*scope, condition) for condition in conditions]

    async def _skip_other_states(self, cursor: str) -> str | None:
        """Move the cursor up to the next run in the filter's states, such as past a backlog.

        Return it unchanged if there are too many such runs, or `None` if there are none.
        """
        first_id = min_id if self._oldest_first else max_id
        # With a condition on the ID inside the subquery, the planner would scan the primary key.
        samples = [select(runs.c.id).where(index).limit(MAX_PROBED).subquery() for index in self._state_indexes()]
        query = union_all(*(select(first_id(sample.c.id), func.count()) for sample in samples))
        rows = await self._context.requests.read(lambda connection: connection.execute(query).all())
        if any(count == MAX_PROBED for _, count in rows):
            return cursor
        numbers = [UUID(run_id).int for run_id, count in rows if count]
        if not numbers:
            return None
        # A cursor is exclusive, so it stops one short of the run, and it never moves back.
        current = UUID(cursor).int
        if self._oldest_first:
            before_oldest = min(numbers) - 1
            return str(UUID(int=max(before_oldest, current)))
        after_newest = max(numbers) + 1
        return str(UUID(int=min(after_newest, current)))

    async def _load_few_ids(self) -> Sequence[str] | None:
        """Return the IDs of all runs that may be in the filter's states.

        Return `None` if there are too many, or if this shortcut does not apply.
        """
        conditions = self._state_indexes()
        if not conditions:
            return None

        def work(connection: Connection) -> list[str] | None:
            # Counting is far cheaper than fetching the IDs.
            counts = connection.execute(select(*(_count_up_to(FEW + 1, condition) for condition in conditions))).one()
            if sum(counts) > FEW:
                return None
            ids = connection.scalars(union_all(*(select(runs.c.id).where(condition) for condition in conditions)))
            return sorted(set(ids), reverse=not self._oldest_first)

        return await self._context.requests.read(work)

    async def _read_ids(self, read: Read[T], ids: Sequence[str], after: str | None, remaining: int) -> Sequence[T]:
        """Read the results for these IDs, which must already be sorted."""
        if after is not None:
            if self._oldest_first:
                ids = [run_id for run_id in ids if run_id > after]
            else:
                ids = [run_id for run_id in ids if run_id < after]

        def work(connection: Connection) -> list[T]:
            results: list[T] = []
            for page in batched(ids, ID_BATCH_SIZE):
                in_chunk = runs.c.id.in_(page)
                results += read(connection, remaining - len(results), in_chunk)
                if len(results) >= remaining:
                    break
            return results

        return await self._context.requests.read(work)

    def _load_ids(self, connection: Connection, remaining: int, *conditions: ColumnElement[Any]) -> Sequence[str]:
        query = select(runs.c.id).where(*conditions, self._matches).order_by(self._order).limit(remaining)
        return connection.scalars(query).all()

    def _load(self, connection: Connection, remaining: int, *conditions: ColumnElement[Any]) -> Sequence[Run]:
        query = self._runs.where(*conditions, self._matches).order_by(self._order).limit(remaining)
        return self._context.fetch_runs(connection, query)

    def _count_groups(self, connection: Connection, remaining: int, *conditions: ColumnElement[Any]) -> list[_Group]:
        """Count the first `remaining` runs, grouped by the counted columns."""
        columns = [runs.c[name] for name in COUNTED_COLUMNS]
        first = select(*columns).where(*conditions, self._matches).order_by(self._order).limit(remaining).subquery()
        query = select(*first.c, func.count()).group_by(*first.c)
        return [_Group._make(row) for row in connection.execute(query)]


def sum_groups(groups: Sequence[Any], *, is_exact: bool, states: Iterable[RunState] = ()) -> RunCounts:
    """Add up rows of `COUNTED_COLUMNS` and a count. `states` are listed even if they have no runs."""
    by_state = Counter({state.value: 0 for state in states})
    by_queue = Counter[str]()
    by_job = Counter[str]()
    by_tenant = Counter[str]()
    for row in groups:
        group = _Group._make(row)
        by_state[group.state] += group.total
        by_queue[group.queue] += group.total
        by_job[group.job] += group.total
        if group.tenant != "":
            by_tenant[group.tenant] += group.total
    return RunCounts(
        states=dict(by_state.most_common()),
        queues=dict(by_queue.most_common()),
        jobs=dict(by_job.most_common()),
        tenants=dict(by_tenant.most_common()),
        is_exact=is_exact,
    )


def indexed_tenants(where: RunFilter) -> Sequence[str]:
    """Return the tenants that a filter is limited to, if the index on tenants can serve it."""
    tenants = sorted(set(as_names(where.tenant)))
    return tenants if _can_seek(tenants) else ()


def _can_seek(names: Sequence[str]) -> bool:
    if not names or len(names) > MAX_RANGES:
        return False
    return all(name and not unstorable(name) for name in names)


def _count_up_to(limit: int, *conditions: ColumnElement[Any]) -> ColumnElement[int]:
    sample = select(true()).select_from(runs).where(*conditions).limit(limit).subquery()
    return select(func.count()).select_from(sample).scalar_subquery()


def check_cursor(cursor: object) -> str | None:
    """Return a cursor, which is a run ID, raising `InvalidOption` if it is malformed."""
    if cursor is None or (isinstance(cursor, str) and is_run_id(cursor)):
        return cursor
    raise InvalidOption("Invalid cursor. Pass the cursor of a previous page, or omit it to start from the first page.")
