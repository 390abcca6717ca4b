"""Combine the rules of journals, obsolete runs, and schedules into advice for an operator."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sqlalchemy import Connection

from actorjobs._model.obsolescence import Obsolescence
from actorjobs._model.recovery import Recovery, advise_obsolete, has_uncompensated_steps, with_failures
from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.durable.compensations import find_compensated_ancestors
from actorjobs._store.recovery.children import find_included_children
from actorjobs._store.recovery.obsolete import find_obsolete
from actorjobs._store.recovery.rewind import check_retries, decide_recoveries, load_journals
from actorjobs._store.recovery.ticks import find_busy_ticks
from actorjobs._store.sql.run_types import LinkedRun, RunRow


def load_recovery(context: StoreContext, connection: Connection, run_id: str) -> Recovery:
    """Return the ways in which a run may be recovered, with the details that explain them."""
    run = context.fetch_by_id(connection, RunRow, [run_id]).get(run_id)
    if run is None:
        return Recovery()
    journal = load_journals(connection, [run_id])[run_id]
    recovery = with_failures(inspect_recoveries(context, connection, [run_id])[run_id], journal)
    busy = find_busy_ticks(context, connection, [run]).get(run_id)
    return recovery._replace(
        is_uncompensated=run.state == RunState.CANCELED and has_uncompensated_steps(journal),
        busy_schedule=None if busy is None else str(busy),
    )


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
    child_ids = find_included_children(context, connection, run_ids).keys()
    wanted_ids = list(child_ids - find_obsolete_children(context, connection, child_ids).keys())
    retried = set(wanted_ids) - check_retries(context, connection, wanted_ids).keys()
    return decide_recoveries(context, connection, run_ids, ancestors, retried)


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
        is_dead_letter = run_id in rows and rows[run_id].is_dead_letter
        holds_order = run_id in rows and rows[run_id].is_order_holder
        recovery = recoveries.get(run_id, Recovery())
        advice[run_id] = advise_obsolete(
            run_id, obsolescence, recovery, is_dead_letter=is_dead_letter, holds_order=holds_order
        )
    return advice
