"""Find the compensations in runs, and in their ancestors and descendants."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import TypeAlias

from sqlalchemy import ColumnElement, Connection, func, or_, select

from actorjobs._model.callback_key import is_callback_key
from actorjobs._model.durable import GENERATED_KEY, EffectKey, StepKind, StepState, step_digest
from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.durable.rows import StepRow
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import Values, is_found
from actorjobs._store.schema.tables import runs, steps
from actorjobs._store.sql.corruption import read_json, read_sanitized
from actorjobs._store.sql.run_rows import follow_links
from actorjobs._store.sql.run_types import RunId, RunStatus

IS_COMPENSATION = steps.c.kind == StepKind.COMPENSATION.value
_OF_RUN = select(steps.c.name).where(steps.c.run_id == runs.c.id)
HAS_COMPENSATED = is_found(_OF_RUN.where(IS_COMPENSATION))
MUST_COMPENSATE = (runs.c.state == RunState.DEAD_LETTERED.value) & or_(
    runs.c.cancel_requested_at.is_not(None),
    is_found(_OF_RUN.where(IS_COMPENSATION, steps.c.state != StepState.DONE.value)),
)
"""The SQL condition that a run was dead-lettered in a compensation, or on its way to a cancellation."""

_Journal: TypeAlias = dict[str, StepRow]
"""The entries of a run in order, by `step_digest`."""


@dataclass(frozen=True)
class _Relative(RunStatus):
    """A run with its links to its parent and its replays."""

    parent: str | None
    replay_of: str | None
    replayed_as: str | None
    idempotency_key: str | None
    work_key: str | None
    inserted_at: datetime
    is_shared: bool | None

    @property
    def linked_ids(self) -> list[str]:
        return [run_id for run_id in (self.parent, self.replay_of, self.replayed_as) if run_id]


@dataclass(frozen=True)
class _Descendant(RunId):
    parent: str
    has_compensated: bool


_RELATIVES = _Relative.select(runs)
_CHILDREN = _RELATIVES.where(runs.c.parent.is_not(None))
_DESCENDANTS = _Descendant.select(runs, has_compensated=HAS_COMPENSATED).where(
    runs.c.parent.is_not(None), runs.c.idempotency_key.startswith(GENERATED_KEY)
)
_ENTRIES = StepRow.select(steps).order_by(steps.c.seq)


def find_compensated_descendants(connection: Connection, run_ids: Collection[str]) -> dict[str, dict[str, str]]:
    """Per run, map each child whose keys derive from the run's to a compensated run in its subtree."""
    found: dict[str, dict[str, str]] = {run_id: {} for run_id in run_ids}
    level = {run_id: (run_id, "") for run_id in run_ids}  # The root and the child that lead to each run.
    while level:
        parents = level
        level = {}
        for run in _Descendant.read_all(fetch_among(connection, _DESCENDANTS, runs.c.parent, parents)):
            root_id, child_id = parents[run.parent]
            if run.id == root_id:
                continue
            child_id = child_id or run.id
            level[run.id] = root_id, child_id
            if run.has_compensated:
                found[root_id][child_id] = run.id
    return found


def find_compensated_ancestors(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> dict[str, str]:
    """Return, by run ID, an ancestor that has compensated since the dispatch that led to the run."""
    children = _Relative.read_all(fetch_among(connection, _CHILDREN, runs.c.id, run_ids))
    family = _Family(context, connection, children)
    ancestors: dict[str, str] = {}
    for child in children:
        ancestor_id = family.find_compensated_ancestor(child)
        if ancestor_id is not None:
            ancestors[child.id] = ancestor_id
    return ancestors


def find_compensating_children(
    context: StoreContext, connection: Connection, run_ids: Iterable[str]
) -> defaultdict[str, list[str]]:
    """Return, by run ID, the unsuccessful runs that the run's compensations have dispatched."""
    query = _CHILDREN.where(runs.c.state != RunState.SUCCEEDED.value).order_by(runs.c.id)
    children = _Relative.read_all(fetch_among(connection, query, runs.c.parent, run_ids))
    family = _Family(context, connection, children)
    found = defaultdict[str, list[str]](list)
    for child in children:
        if child.parent is not None and family.is_from_compensation(child):
            found[child.parent].append(child.id)
    return found


def find_cancelable_children(
    context: StoreContext, connection: Connection, run_ids: Iterable[str]
) -> Sequence[RunStatus]:
    """Return the children that share the fate of these runs."""
    query = _CHILDREN.where(runs.c.namespace == context.namespace)
    return _select_cancelable(context, connection, fetch_among(connection, query, runs.c.parent, run_ids))


def filter_cancelable(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> set[str]:
    """Return the IDs of the runs among these that share the fate of their parents."""
    rows = fetch_among(connection, _CHILDREN, runs.c.id, run_ids)
    return {child.id for child in _select_cancelable(context, connection, rows)}


def _select_cancelable(context: StoreContext, connection: Connection, rows: Sequence[Values]) -> list[_Relative]:
    """Omit the children that compensate, report a failure, or do another caller's work too."""
    children = [child for child in _Relative.read_all(rows) if not child.is_shared]
    family = _Family(context, connection, children)
    return [child for child in children if not family.is_callback(child) and not family.is_from_compensation(child)]


def find_dispatched_by(context: StoreContext, connection: Connection, run_id: str, names: Collection[str]) -> list[str]:
    """Return the IDs of the unsuccessful children that these entries of a run have dispatched."""
    parent = runs.alias("parent_runs")
    continued_at = select(func.coalesce(parent.c.continued_at, parent.c.inserted_at)).where(parent.c.id == run_id)
    query = _CHILDREN.where(
        runs.c.state != RunState.SUCCEEDED.value, runs.c.inserted_at >= continued_at.scalar_subquery()
    )
    children = _Relative.read_all(fetch_among(connection, query, runs.c.parent, [run_id]))
    family = _Family(context, connection, children, runs.c.id == run_id)
    return [child.id for child in children if (origin := family.find_origin(child)) and origin.name in names]


class _Family:
    """The ancestors and replays of some runs, with the journals of those that meet a condition."""

    def __init__(
        self,
        context: StoreContext,
        connection: Connection,
        children: Sequence[_Relative],
        needs_journal: ColumnElement[bool] = HAS_COMPENSATED,
    ) -> None:
        self._relatives: dict[str, _Relative] = {}
        level = children
        while ids := {run_id for run in level for run_id in run.linked_ids if run_id not in self._relatives}:
            level = _Relative.read_all(fetch_among(connection, _RELATIVES, runs.c.id, ids))
            self._relatives |= {run.id: run for run in level}

        journaled = context.fetch_by_id(connection, _Relative, self._relatives, needs_journal)
        rows = context.decrypt_rows(fetch_among(connection, _ENTRIES, steps.c.run_id, journaled))
        self._journals: dict[str, _Journal] = {}
        for entry in read_sanitized(StepRow, steps, rows):
            run = journaled[entry.run_id]
            digest = step_digest(run.work_key or run.id, entry.name)
            self._journals.setdefault(run.id, {})[digest] = entry

    def is_callback(self, child: _Relative) -> bool:
        """Return `True` if a run is a failure callback, or a replay of one."""
        return is_callback_key(self._find_original(child).idempotency_key)

    def find_origin(self, child: _Relative) -> StepRow | None:
        """Return the entry of its parent that dispatched a run, if that journal is loaded."""
        return self._find_origin(self._journals.get(child.parent or "", {}), child)

    def is_from_compensation(self, child: _Relative) -> bool:
        """Return `True` if a compensation of its parent has dispatched a run."""
        origin = self.find_origin(child)
        return origin is not None and origin.is_compensation

    def find_compensated_ancestor(self, child: _Relative) -> str | None:
        """Return the ID of an ancestor that has compensated since the dispatch that led to a run."""
        visited: set[str] = set()
        while child.id not in visited and child.parent in self._relatives:
            if self.is_callback(child):
                return None  # A failure callback follows the compensation, which undoes none of its work.
            visited.add(child.id)
            parent = self._relatives[child.parent]
            for run_id in follow_links(self._relatives, parent, lambda run: run.replayed_as):
                journal = self._journals.get(run_id)
                if journal is None:
                    continue
                origin = self._find_origin(journal, child)
                if origin is not None and origin.is_compensation:
                    return None
                compensations = [entry for entry in journal.values() if entry.is_compensation]
                if compensations and (origin is None or origin.seq < compensations[-1].seq):
                    return run_id
            child = parent
        return None

    def _find_original(self, run: _Relative) -> _Relative:
        """Return the first run in a sequence of replays."""
        *_, original = follow_links(self._relatives, run, lambda replay: replay.replay_of).values()
        return original

    def _find_origin(self, journal: _Journal, child: _Relative) -> StepRow | None:
        """Return the entry that dispatched a child, if the journal has it."""
        original = self._find_original(child)
        key = original.idempotency_key or ""
        origin = journal.get(EffectKey.parse(key).step)
        if origin is not None:
            return origin
        for entry in journal.values():
            if entry.kind == StepKind.DISPATCH:
                recorded = read_json(entry.result, list)  # The child's ID, and whether it already existed.
                if recorded and recorded[0] == original.id:
                    return entry
        if key.startswith(GENERATED_KEY) or is_callback_key(key):
            return None
        # A key of the caller's own does not name the step.
        return _find_running_step(journal, original.inserted_at)


def _find_running_step(journal: _Journal, at: datetime) -> StepRow | None:
    """Return the entry that was running at a time. A tie favors a compensation."""
    later = [entry for entry in journal.values() if entry.at >= at or entry.is_pending]
    for entry in later:
        started_at = entry.started_at or entry.at
        if entry.is_compensation and started_at <= at:
            return entry
    return later[0] if later else None
