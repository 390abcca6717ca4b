"""Group failing runs by the cause of their last error."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, get_args

from sqlalchemy import ColumnElement, Connection, func, select

from actorjobs._model.recovery import Remedy, list_remedies
from actorjobs._model.run import Run, RunFilter, RunState
from actorjobs._store.context import Repository, StoreContext, reads
from actorjobs._store.recovery.advice import inspect_recoveries
from actorjobs._store.reports import ErrorGroup
from actorjobs._store.schema.columns import force_index, id_digits, max_id, min_id
from actorjobs._store.schema.tables import LISTED_SQL, as_indexed, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.search.filters import FAILING, build_condition
from actorjobs._store.search.statistics import floor
from actorjobs._support.sequences import batched

ALL = RunFilter()
MAX_GROUPS = 200
"""The number of groups on a page."""
MAX_INSPECTED = 100
"""The number of dead letters to inspect in a group whose newest dead letter cannot be retried."""
_TIME_DIGITS = 8
"""The length of the ID prefix that gives a run's creation time to within 66 seconds."""
HALF_AN_HOUR = 1800


@dataclass(frozen=True)
class _GroupCount(TypedRow):
    """The runs of an error group that are in one state."""

    error_group: str
    total: int
    oldest_id: str
    newest_id: str


_GROUP_COUNTS = _GroupCount.select(
    runs, total=func.count(), oldest_id=min_id(runs.c.id), newest_id=max_id(runs.c.id)
).group_by(runs.c.error_group)


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorGroupPage:
    """A page of error groups.

    Attributes:
        total: The number of groups on all pages.
        next_offset: The offset of the next page, or `None` on the last page.
    """

    groups: Sequence[ErrorGroup]
    total: int
    next_offset: int | None


class ErrorGroups(Repository):
    """The error group repository, available as `store.errors`."""

    def __init__(self, context: StoreContext) -> None:
        super().__init__(context)
        self.transactions = context.requests

    async def list(self, group_id: str | None = None) -> Sequence[ErrorGroup]:
        """List the `MAX_GROUPS` largest groups."""
        return (await self.list_page(group_id, ALL, 0)).groups

    @reads
    def list_page(self, connection: Connection, group_id: str | None, among: RunFilter, offset: int) -> ErrorGroupPage:
        """List the groups of dead-lettered and retrying runs, largest first.

        Without a filter, this reads only an index and a few runs per group.

        Returns:
            Up to `MAX_GROUPS` groups, starting at `offset`.
        """
        conditions = [build_condition(self._context, among), as_indexed(LISTED_SQL), runs.c.error_group.is_not(None)]
        if group_id is not None:
            conditions.append(runs.c.error_group == group_id)
        counts = defaultdict[str, Counter[RunState]](Counter)
        ids = defaultdict[str, list[str]](list)
        newest_dead: dict[str, str] = {}
        for state in FAILING:
            query = _GROUP_COUNTS.where(*conditions, runs.c.state == state.value)
            result = connection.execute(force_index(query, runs, "actorjobs_runs_listed"))
            for row in _GroupCount.read_all(result.mappings()):
                counts[row.error_group][state] = row.total
                ids[row.error_group] += [row.oldest_id, row.newest_id]
                if state is RunState.DEAD_LETTERED:
                    newest_dead[row.error_group] = row.newest_id

        end = offset + MAX_GROUPS
        largest = sorted(counts, key=lambda group: (-counts[group].total(), group))[offset:end]
        oldest = {group: min(ids[group]) for group in largest}
        newest = {group: max(ids[group]) for group in largest}
        query = self._context.listed_runs.where(runs.c.id.in_({*oldest.values(), *newest.values()}))
        loaded = self._context.fetch_runs(connection, query)
        failed = {run.id: run for run in loaded if run.errors}
        samples = {group: [newest_dead[group]] for group in largest if group in newest_dead}
        remedies = self._find_remedies(connection, samples)
        # One obsolete run or compensated saga must not hide that the rest of its group can be retried.
        larger_samples = {
            group: _list_dead_letters(connection, group, conditions)
            for group in samples
            if "retry" not in remedies[group] and counts[group][RunState.DEAD_LETTERED] > 1
        }
        remedies |= self._find_remedies(connection, larger_samples)

        groups: list[ErrorGroup] = []
        for group in largest:
            oldest_run = failed.get(oldest[group])
            newest_run = failed.get(newest[group])
            if oldest_run is not None and newest_run is not None:
                groups.append(_build_group(group, counts[group], oldest_run, newest_run, remedies.get(group, ())))
        return ErrorGroupPage(groups=groups, total=len(counts), next_offset=end if end < len(counts) else None)

    def _find_remedies(
        self, connection: Connection, samples: Mapping[str, Sequence[str]]
    ) -> dict[str, tuple[Remedy, ...]]:
        """Return the remedies that apply to any run in each group's sample of run IDs."""
        groups = {run_id: group for group, run_ids in samples.items() for run_id in run_ids}
        found = defaultdict[str, set[Remedy]](set)
        for run_ids in batched(list(groups), MAX_GROUPS):
            recoveries = inspect_recoveries(self._context, connection, run_ids)
            for run in self._context.fetch_runs(connection, self._context.listed_runs.where(runs.c.id.in_(run_ids))):
                found[groups[run.id]].update(list_remedies(run, recoveries[run.id]))
        return {group: tuple(remedy for remedy in get_args(Remedy) if remedy in found[group]) for group in samples}

    @reads
    def recent_counts(self, connection: Connection, among: RunFilter = ALL) -> Mapping[str, Mapping[datetime, int]]:
        """Count each group's runs dispatched in the last day, in half-hour buckets."""
        first_id = _min_id_at(self._context.now(connection) - timedelta(days=1))
        time_prefix = func.substr(id_digits(runs.c.id), 1, _TIME_DIGITS)
        counts: dict[str, dict[datetime, int]] = {}
        for state in FAILING:
            conditions = (build_condition(self._context, among), as_indexed(LISTED_SQL), runs.c.id >= first_id)
            query = select(runs.c.error_group, time_prefix, func.count())
            query = query.where(*conditions, runs.c.state == state.value)
            query = query.where(runs.c.error_group.is_not(None)).group_by(runs.c.error_group, time_prefix)
            rows: Any = connection.execute(force_index(query, runs, "actorjobs_runs_listed"))
            for group, digits, number in rows:
                at = floor(_parse_time_prefix(digits), HALF_AN_HOUR)
                by_time = counts.setdefault(group, {})
                by_time[at] = by_time.get(at, 0) + number
        return counts


def _list_dead_letters(
    connection: Connection, group_id: str, conditions: Sequence[ColumnElement[bool]]
) -> Sequence[str]:
    """Return the IDs of the newest dead letters of a group."""
    is_member = runs.c.state == RunState.DEAD_LETTERED.value, runs.c.error_group == group_id
    query = select(runs.c.id).where(*conditions, *is_member).order_by(runs.c.id.desc()).limit(MAX_INSPECTED)
    return connection.scalars(force_index(query, runs, "actorjobs_runs_listed")).all()


def _parse_time_prefix(digits: str) -> datetime:
    """Return the earliest creation time of an ID that starts with these `_TIME_DIGITS` digits."""
    milliseconds = int(digits, 16) << 16
    return datetime.fromtimestamp(milliseconds / 1000, UTC)


def _min_id_at(at: datetime) -> str:
    """Return a lower bound for the IDs that were generated at or after this time."""
    digits = f"{int(at.timestamp() * 1000):012x}"
    return f"{digits[:8]}-{digits[8:]}-0000-0000-000000000000"


def _build_group(
    group_id: str, counts: Mapping[RunState, int], oldest: Run, newest: Run, remedies: tuple[Remedy, ...]
) -> ErrorGroup:
    last = newest.errors[-1]
    errors = [*oldest.errors, *newest.errors]
    failure_times = [error.attempted_at for error in errors if error.attempted_at is not None]
    return ErrorGroup(
        id=group_id,
        job=newest.job,
        error=last,
        dead_lettered=counts.get(RunState.DEAD_LETTERED, 0),
        retrying=counts.get(RunState.RETRYING, 0),
        first_at=min(failure_times, default=oldest.inserted_at),
        last_at=last.attempted_at or newest.inserted_at,
        example=newest.id,
        remedies=remedies,
    )
