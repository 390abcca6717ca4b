"""Give the place of a finished run to the new run that repeats it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from sqlalchemy import Connection

from actorjobs._model.durable import MessageState
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.batches import reopen_batches, transfer_batches
from actorjobs._store.dependencies.successors import follow_successors, substitute, transfer_schedules
from actorjobs._store.limits.positions import pass_positions
from actorjobs._store.recovery.reopening import restore_dependents
from actorjobs._store.schema.bulk import replace_values, update_runs
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import messages, runs
from actorjobs._store.sql.run_types import LinkedRun, RunId


def take_over(context: StoreContext, connection: Connection, successors: Sequence[tuple[str, str]]) -> dict[str, str]:
    """Link finished runs to the new runs that repeat them.

    `successors` contains `(old ID, new ID)` pairs. If the old run did not succeed, the
    new run also takes over its batches, its dependents, and the messages it has not
    received.

    Returns:
        The ID of the new run, by the ID of each run that it has superseded.
    """
    if not successors:
        return {}
    new_ids = dict(successors)
    holders = follow_successors(context, connection, new_ids, lock=True)
    transfer_schedules(context, connection, new_ids)
    inserted = context.fetch_by_id(connection, LinkedRun, (new_id for _, new_id in successors))
    links: dict[str, Values] = {}
    failed: dict[str, tuple[LinkedRun, str]] = {}
    for old_id, new_id in successors:
        old = holders.get(old_id)
        if old is None or not old.is_finished or old.id in failed or new_id not in inserted:
            continue
        links[old.id] = {"replayed_as": new_id}
        if old.has_failed:
            failed[old.id] = old, new_id
    update_runs(connection, links)
    # Transfer only after all successors are linked. A transfer restores the dependents that
    # were canceled with the old run, such as later chain links, and a dependent that has its
    # own successor must stay canceled.
    pairs = list(failed.values())
    _pass_positions(context, connection, pairs, inserted)
    moved = {old.id: new_id for old, new_id in pairs}
    replace_values(connection, messages.c.recipient_id, moved, state=MessageState.PENDING.value)
    transfer_batches(context, connection, moved)
    transfer_relations(context, connection, pairs)
    return moved


def _pass_positions(
    context: StoreContext,
    connection: Connection,
    successors: Sequence[tuple[LinkedRun, str]],
    inserted: Mapping[str, LinkedRun],
) -> None:
    """Give each replay, and the successor of each run that holds its `Ordered` key, the old run's position."""
    ordered: list[tuple[LinkedRun, str]] = []
    for old, new_id in successors:
        if inserted[new_id].replay_of or old.is_order_holder:
            ordered.append((old, new_id))
    if ordered:
        pass_positions(context, connection, ordered)


def transfer_relations(
    context: StoreContext, connection: Connection, successors: Sequence[tuple[LinkedRun, str]]
) -> None:
    """Make the runs with the paired IDs take over the batches and dependents of old runs."""
    failed = [old for old, _ in successors if old.has_failed]
    if failed:
        reopen_batches(connection, failed)
        restore_dependents(connection, failed, context.now(connection))
    joining_ids = [new_id for old, new_id in successors if old.batch]
    free = context.fetch_by_id(connection, RunId, joining_ids, runs.c.batch.is_(None), lock=True)
    memberships: dict[str, Values] = {}
    remaining: list[tuple[LinkedRun, str]] = []
    for old, new_id in successors:
        # A run can be in only one batch, so `substitute` makes the batches of the other runs adopt it.
        if old.batch and new_id in free and new_id not in memberships:
            memberships[new_id] = {"batch": old.batch, "is_intermediate": old.is_intermediate}
            remaining.append((replace(old, batch=None), new_id))
        else:
            remaining.append((old, new_id))
    update_runs(connection, memberships)
    substitute(context, connection, remaining)
