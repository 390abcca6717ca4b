"""Decide what the journals of runs allow, and combine that with the other rules into advice."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import chain

from sqlalchemy import Connection

from actorjobs._model.durable import Entry, Role
from actorjobs._model.obsolescence import Obsolescence
from actorjobs._model.recovery import Recovery, advise_obsolete, decide_recovery, has_uncompensated_steps, with_failures
from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.graph import find_journaled
from actorjobs._store.dependencies.successors import follow_successors
from actorjobs._store.durable.compensations import (
    IS_COMPENSATION,
    find_compensated_ancestors,
    find_compensated_descendants,
    find_compensating_children,
)
from actorjobs._store.recovery.children import find_included_children
from actorjobs._store.recovery.obsolete import find_obsolete
from actorjobs._store.recovery.rewind import find_half_finished, load_journals
from actorjobs._store.recovery.ticks import find_busy_ticks
from actorjobs._store.schema.tables import steps
from actorjobs._store.sql.run_types import LinkedRun, RunRow


class JournalFacts:
    """The facts that decide how some runs may be recovered."""

    def __init__(
        self, context: StoreContext, connection: Connection, run_ids: Collection[str], ancestors: Mapping[str, str]
    ) -> None:
        """Load the facts of runs, given their compensated ancestors by run ID."""
        self._run_ids = run_ids
        self._ancestors = ancestors
        self._journaled = find_journaled(connection, run_ids)
        self._entries = load_journals(connection, self._journaled, steps.c.role.is_not(None) | IS_COMPENSATION)
        compensated_ids: set[str] = set()
        for run_id, entries in self._entries.items():
            if any(entry.is_compensation for entry in entries):
                compensated_ids.add(run_id)
        self._entries |= load_journals(connection, compensated_ids)  # After a compensation, every entry matters.
        self._compensating = find_compensating_children(context, connection, compensated_ids)
        related_ids = chain(*map(_list_causes, self._entries.values()), *self._compensating.values())
        self._holders = follow_successors(context, connection, related_ids)
        self._descendants = find_compensated_descendants(connection, self._journaled)

    def decide(self, run_id: str, retried: Collection[str], *, is_half_finished: bool = False) -> Recovery:
        """Decide a run's recovery, given the runs that are retried with it."""
        ancestor = self._ancestors.get(run_id)
        if run_id not in self._journaled:
            return decide_recovery([], is_half_finished=is_half_finished, ancestor=ancestor)
        cause_ids = _list_causes(self._entries[run_id])
        return decide_recovery(
            self._entries[run_id],
            is_half_finished=is_half_finished,
            failed_run=self._find_failed(cause_ids, retried),
            failed_compensation=self._find_failed(self._compensating[run_id], retried),
            descendant=min(self._descendants[run_id].values(), default=None),
            ancestor=ancestor,
            has_deleted_cause=not self._holders.keys() >= set(cause_ids),
        )

    def find_unretryable(self, from_step: str | None = None) -> dict[str, Recovery]:
        """Return the recovery of each run that a retry of all these runs must leave out."""
        unretryable: dict[str, Recovery] = {}
        retried = set(self._run_ids)
        # Children come before their parents.
        for run_id in sorted({*self._journaled, *self._ancestors}, reverse=True):
            recovery = self.decide(run_id, retried)
            if not recovery.allows_retry(from_step):
                retried.discard(run_id)
                unretryable[run_id] = recovery
        return unretryable

    def _find_failed(self, run_ids: Iterable[str], retried: Collection[str]) -> str | None:
        """Return the first of these runs, or its successor, that has failed and is not being retried."""
        for run_id in run_ids:
            holder = self._holders.get(run_id)
            if holder is not None and holder.has_failed and holder.id not in retried:
                return holder.id
        return None


def _list_causes(entries: Iterable[Entry]) -> list[str]:
    """Return the IDs of the awaited runs whose failures the handler has raised."""
    cause_ids: list[str] = []
    for entry in entries:
        if entry.role == Role.RAISED and entry.other_run:
            cause_ids.append(entry.other_run)
    return cause_ids


def load_recovery(context: StoreContext, connection: Connection, run_id: str) -> Recovery:
    """Return the ways in which a run may be recovered, with the details that explain them."""
    run = context.fetch_by_id(connection, RunRow, [run_id]).get(run_id)
    if run is None:
        return Recovery()
    journal = load_journals(connection, [run_id])[run_id]
    recovery = with_failures(inspect_recoveries(context, connection, [run_id])[run_id], journal)
    if run.state == RunState.CANCELED:
        recovery = recovery._replace(is_uncompensated=has_uncompensated_steps(journal))
    busy = find_busy_ticks(context, connection, [run]).get(run_id)
    if busy is not None:
        recovery = recovery._replace(busy_schedule=str(busy))
    return recovery


def inspect_recoveries(context: StoreContext, connection: Connection, run_ids: Collection[str]) -> dict[str, Recovery]:
    """Return the ways in which runs may be recovered, for display. The runs are not locked."""
    recoveries = load_recoveries(context, connection, run_ids, find_compensated_ancestors(context, connection, run_ids))
    failed_ids = {recovery.failed_run for recovery in recoveries.values() if recovery.failed_run}
    obsolete = find_obsolete(context, connection, {*run_ids, *failed_ids})
    advice = describe_obsolete(context, connection, obsolete)
    for run_id, recovery in recoveries.items():
        if run_id in obsolete:
            recoveries[run_id] = recovery._replace(advice=advice[run_id], obsolescence=obsolete[run_id])
        elif recovery.failed_run in advice:
            recoveries[run_id] = recovery._replace(advice=f"{recovery.advice} {advice[recovery.failed_run]}")
    return recoveries


def load_recoveries(
    context: StoreContext, connection: Connection, run_ids: Collection[str], ancestors: Mapping[str, str]
) -> dict[str, Recovery]:
    """Return what the journals of runs allow, given their compensated ancestors by run ID."""
    retried = _find_retryable_children(context, connection, run_ids)
    facts = JournalFacts(context, connection, run_ids, ancestors)
    half_finished = find_half_finished(connection, run_ids)
    return {run_id: facts.decide(run_id, retried, is_half_finished=run_id in half_finished) for run_id in run_ids}


def _find_retryable_children(context: StoreContext, connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the children that a retry of these runs would include and reopen."""
    child_ids = find_included_children(context, connection, run_ids).keys()
    wanted_ids = child_ids - find_obsolete_children(context, connection, child_ids).keys()
    ancestors = find_compensated_ancestors(context, connection, wanted_ids)
    return wanted_ids - JournalFacts(context, connection, wanted_ids, ancestors).find_unretryable().keys()


def find_obsolete_children(
    context: StoreContext, connection: Connection, run_ids: Collection[str]
) -> dict[str, Obsolescence]:
    """Return the included children that stay obsolete even though their parents are retried."""
    obsolete = find_obsolete(context, connection, run_ids)
    return {run_id: obsolescence for run_id, obsolescence in obsolete.items() if not obsolescence.concerns_parent}


def describe_obsolete(
    context: StoreContext, connection: Connection, obsolete: Mapping[str, Obsolescence]
) -> dict[str, str]:
    """Return the reason and the next commands for each obsolete run, by run ID."""
    rows = context.fetch_by_id(connection, LinkedRun, obsolete)
    recoveries = load_recoveries(context, connection, rows, find_compensated_ancestors(context, connection, rows))
    advice: dict[str, str] = {}
    for run_id, obsolescence in obsolete.items():
        run = rows.get(run_id)
        if run is None:  # It has been deleted in the meantime.
            advice[run_id] = advise_obsolete(run_id, obsolescence, Recovery(), is_dead_letter=False, holds_order=False)
        else:
            advice[run_id] = advise_obsolete(
                run_id,
                obsolescence,
                recoveries[run_id],
                is_dead_letter=run.is_dead_letter,
                holds_order=run.is_order_holder,
            )
    return advice
