"""Runs that have failed, by the cause of their last error."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import Connection, func, select

from actorjobs._model.run import Run, RunFilter, RunState
from actorjobs._store.context import Repository, StoreContext, reads
from actorjobs._store.records import ErrorGroup
from actorjobs._store.schema.tables import LISTED_SQL, as_indexed, runs, steps
from actorjobs._store.search.filters import matching
from actorjobs._store.search.statistics import floor

ALL = RunFilter()
MOST_GROUPS = 200
FAILING = (RunState.DEAD_LETTERED, RunState.RETRYING)
_DIGITS = 8
"""So many digits of an id tell its time to 66 seconds."""
HALF_AN_HOUR = 1800


class ErrorGroups(Repository):
    """`store.errors`."""

    def __init__(self, core: StoreContext) -> None:
        super().__init__(core)
        self.transactions = core.requests

    @reads
    def list(self, connection: Connection, group_id: str | None = None, among: RunFilter = ALL) -> Sequence[ErrorGroup]:
        """Dead letters and runs that are being retried, the largest group first. For all runs it reads an index only,
        and two runs of each group."""
        mine = [matching(self._context, among), as_indexed(LISTED_SQL), runs.c.error_group.is_not(None)]
        mine += [] if group_id is None else [runs.c.error_group == group_id]
        name, count = runs.c.error_group, func.count()
        found: dict[str, dict[RunState, tuple[int, str, str]]] = {}
        for state in FAILING:
            query = select(name, count, func.min(runs.c.id), func.max(runs.c.id))
            query = query.where(*mine, runs.c.state == state.value).group_by(name)
            rows: Any = connection.execute(self._by_index(query))
            for group, number, first, last in rows:
                found.setdefault(group, {})[state] = (number, first, last)
        largest = sorted(found, key=lambda one: -sum(part[0] for part in found[one].values()))[:MOST_GROUPS]
        oldest = {one: min(part[1] for part in found[one].values()) for one in largest}
        newest = {one: max(part[2] for part in found[one].values()) for one in largest}
        query = select(runs).where(runs.c.id.in_({*oldest.values(), *newest.values()}))
        loaded = self._context.fetch_runs(connection, query)
        failed = {run.id: run for run in loaded if run.errors}
        has_steps = select(steps.c.run_id).where(steps.c.run_id.in_(newest.values())).distinct()
        begun = {*connection.execute(has_steps).scalars()}
        return [
            _group(one, {state: part[0] for state, part in found[one].items()}, failed[first], failed[last], begun)
            for one in largest
            if (first := oldest[one]) in failed and (last := newest[one]) in failed
        ]

    @reads
    def recent_counts(self, connection: Connection, among: RunFilter = ALL) -> Mapping[str, Mapping[datetime, int]]:
        """For each group, how many of the failing runs were accepted in each half hour of the last day."""
        begin = _id_at(self._context.now(connection) - timedelta(days=1))
        moment = func.substr(runs.c.id, 1, _DIGITS)
        found: dict[str, dict[datetime, int]] = {}
        for state in FAILING:
            mine = (matching(self._context, among), as_indexed(LISTED_SQL), runs.c.id >= begin)
            query = select(runs.c.error_group, moment, func.count()).where(*mine, runs.c.state == state.value)
            query = query.where(runs.c.error_group.is_not(None)).group_by(runs.c.error_group, moment)
            rows: Any = connection.execute(self._by_index(query))
            for group, digits, number in rows:
                at = floor(datetime.fromtimestamp((int(digits, 16) << 16) / 1000, UTC), HALF_AN_HOUR)
                by_time = found.setdefault(group, {})
                by_time[at] = by_time.get(at, 0) + number
        return found

    def _by_index(self, query: Any) -> Any:
        return self._context.dialect.index_hint(query, runs, "actorjobs_runs_listed")


def _id_at(at: datetime) -> str:
    """Not later than any id that was made from then on."""
    digits = f"{int(at.timestamp() * 1000):012x}"
    return f"{digits[:8]}-{digits[8:]}"


def _group(group_id: str, counts: Mapping[RunState, int], oldest: Run, newest: Run, with_steps: set[str]) -> ErrorGroup:
    last = newest.errors[-1]
    moments = [error.attempted_at for run in (oldest, newest) for error in run.errors if error.attempted_at is not None]
    return ErrorGroup(
        id=group_id,
        job=newest.job,
        error=last,
        dead_lettered=counts.get(RunState.DEAD_LETTERED, 0),
        retrying=counts.get(RunState.RETRYING, 0),
        first_at=min(moments, default=oldest.inserted_at),
        last_at=last.attempted_at or newest.inserted_at,
        example=newest.id,
        remedy="retry" if newest.id in with_steps else "replay",
    )
