"""Find the dead letters that a retry would apply after a later run of their `Ordered` key.

A later run counts if it has started and has not failed. A run that has been retried manually
counts only once it starts again, because until then an earlier run still goes first.

A dead letter still counts once it is canceled, because that is how an operator drops it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from operator import attrgetter

from sqlalchemy import ColumnElement, Connection, FromClause, and_, select, tuple_

from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.positions import POSITION, POSITIONS, Position
from actorjobs._store.schema.bulk import fetch_among, fetch_ids, update_all
from actorjobs._store.schema.columns import force_index, is_found
from actorjobs._store.schema.tables import OrderRank, attempts, events, limit_keys, runs
from actorjobs._store.sql.run_types import RunRow, RunStatus

_POSITION_INDEX = "actorjobs_runs_position"


def _has_position(table: FromClause) -> ColumnElement[bool]:
    """Build the condition of the position index, which SQLite needs verbatim."""
    return table.c.order_key.is_not(None) & table.c.order_at.is_not(None)


def _overtakes(table: FromClause) -> ColumnElement[bool]:
    """Build the condition that a run makes the earlier dead letters of its key out of order."""
    has_not_failed = table.c.finished_at.is_(None) | (table.c.state == RunState.SUCCEEDED.value)
    is_ordered = _has_position(table) & (table.c.order_key != "")
    return and_(table.c.order_rank == OrderRank.STARTED.value, is_ordered, has_not_failed)


_later = runs.alias("later_runs")
_LATER = select(_later.c.id).where(
    _later.c.namespace == runs.c.namespace,
    _later.c.order_key == runs.c.order_key,
    _later.c.order_at >= POSITION["order_at"],  # Not every database seeks by a comparison of tuples.
    tuple_(*_later.c[*POSITION]) > tuple_(*POSITION.values()),
    _overtakes(_later),
)
_LAST_LATER = force_index(_LATER, _later, _POSITION_INDEX).order_by(*(_later.c[name].desc() for name in POSITION))
_LAST_OVERTAKING = select(_LAST_LATER.limit(1).scalar_subquery().label("id")).select_from(runs)
"""The ID of the last run that has overtaken each run, or NULL if there is none."""
_MARKED = select(runs.c.id).where(runs.c.is_out_of_order.is_not(None))
_OVERTAKING = POSITIONS.where(_overtakes(runs))
_UNMARKED = force_index(POSITIONS, runs, _POSITION_INDEX).where(
    runs.c.order_rank.in_([rank.value for rank in OrderRank]),
    _has_position(runs),
    runs.c.state != RunState.SUCCEEDED.value,
    runs.c.is_out_of_order.is_(None),
)
_DEAD = RunState.DEAD_LETTERED.value
# A run that is dead-lettered without an attempt has an event instead.
_WAS_DEAD_LETTER = select(runs.c.id).where(
    is_found(select(attempts.c.run_id).where(attempts.c.run_id == runs.c.id, attempts.c.next_state == _DEAD))
    | is_found(select(events.c.run_id).where(events.c.run_id == runs.c.id, events.c.state == _DEAD))
)


def lock_order_keys(context: StoreContext, connection: Connection, rows: Iterable[RunRow]) -> None:
    """Keep later runs from starting until the transaction that recovers these dead letters has ended.

    A claim cannot see a recovery that has yet to commit, and the recovery cannot see such a claim.
    Both would then succeed, and the dead letter would be applied after the claimed run. Every claim
    locks the row of its key, so with this lock, whichever comes second sees the other.
    """
    keys = {run.order_key for run in rows if run.order_key and run.has_failed}
    if not keys or not context.dialect.syntax.locks:
        return
    # Retention deletes the rows of idle keys.
    context.dialect.partition_sql.add_keys(connection, context.namespace, keys, context.now(connection))
    query = select(limit_keys.c.name).where(limit_keys.c.namespace == context.namespace).order_by(limit_keys.c.name)
    fetch_among(connection, query.with_for_update(), limit_keys.c.name, keys)


def filter_dead_lettered(connection: Connection, failed: Collection[RunStatus]) -> set[str]:
    """Return the IDs of those of the failed runs that are dead letters, or have been."""
    dead_ids = {run.id for run in failed if run.is_dead_letter}
    other_ids = {run.id for run in failed} - dead_ids
    return dead_ids.union(fetch_ids(connection, _WAS_DEAD_LETTER, runs.c.id, other_ids))


def find_out_of_order(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the IDs of those of the runs that a later run has overtaken."""
    positions = Position.read_all(fetch_among(connection, POSITIONS, runs.c.id, run_ids))
    # A search reads past the key's other dead letters, so one search per run would be quadratic.
    first_ids = {run.order_key: run.id for run in sorted(positions, key=attrgetter("sort_key"), reverse=True)}
    last_ids = filter(None, fetch_ids(connection, _LAST_OVERTAKING, runs.c.id, first_ids.values()))
    overtaking = Position.read_all(fetch_among(connection, POSITIONS, runs.c.id, last_ids))
    last = {run.order_key: run.sort_key[:-1] for run in overtaking}  # As in `_LATER`, the ID breaks no ties.
    overtaken_ids = {run.id for run in positions if run.order_key in last and run.sort_key[:-1] < last[run.order_key]}
    # The marks are read last, because a later run that is deleted meanwhile leaves only its marks.
    return overtaken_ids.union(fetch_ids(connection, _MARKED, runs.c.id, run_ids))


def mark_out_of_order(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> None:
    """Mark the runs that these runs have overtaken, before these runs are deleted.

    That includes canceled and unfinished runs, which can still become dead letters.
    """
    overtaking = Position.read_all(fetch_among(connection, _OVERTAKING, runs.c.id, run_ids))
    if not overtaking:
        return
    last = {run.order_key or "": run.sort_key for run in sorted(overtaking, key=attrgetter("sort_key"))}
    # A busy key has many later runs.
    candidates = _UNMARKED.where(
        runs.c.namespace == context.namespace, runs.c.order_at <= max(run.order_at for run in overtaking)
    )
    earlier = Position.read_all(fetch_among(connection, candidates, runs.c.order_key, last))
    overtaken_ids = [run.id for run in earlier if run.sort_key < last[run.order_key or ""]]
    update_all(connection, overtaken_ids, is_out_of_order=True)
