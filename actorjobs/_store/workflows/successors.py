"""Transfer the role of an old run to its successor.

The successor joins the old run's batch and inherits its dependents. A run gets a
successor when it fails permanently and is then replayed or dispatched again with the
same idempotency key, or when a unique duplicate does its work. `replayed_as` links each
run to its successor.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, case, delete, or_, select, update

from actorjobs._model.journal import MessageState
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL
from actorjobs._model.run import BLOCKED_UNTIL, RunState, parse_batch_id
from actorjobs._store.context import StoreContext, record_event, update_run
from actorjobs._store.limits.positions import is_holder, pass_position
from actorjobs._store.schema.columns import among, id_text
from actorjobs._store.schema.tables import OrderRank, dependencies, messages, runs, schedules
from actorjobs._store.sql.rows import Row
from actorjobs._store.workflows.batches import reopen_batches, transfer_batches
from actorjobs._store.workflows.graph import find_transitive_dependents

KEY_COLUMNS = tuple(
    runs.c[name] for name in ("id", "state", "replay_of", "replayed_as", "batch", "reason", "order_rank")
)
SUPERSEDED = "superseded by a newer run with the same unique key"
"""The reason recorded for a run whose unique key has passed to a newer run.

The newer run may have a different payload. Stored reasons are compared with this text.
"""


def find_current_holder(
    context: StoreContext, connection: Connection, run_id: str, *, same_payload: bool = False, lock: bool = False
) -> Row | None:
    """Follow the successors of a failed run to the run that now does its work.

    With `same_payload`, stop at a superseded run, because its successor may have a
    different payload. With `lock`, the returned run cannot be given a successor until
    the transaction ends.

    Returns:
        The last successor, the run itself if it has not failed or has no successor, or
            `None` if the run does not exist.
    """
    visited: dict[str, Row] = {}
    next_id: str | None = run_id
    while next_id is not None and next_id not in visited:
        query = select(*KEY_COLUMNS).where(runs.c.id == next_id)
        row = (
            connection.execute(query.with_for_update() if lock else context.dialect.read_latest(query))
            .mappings()
            .first()
        )
        if row is None:
            break
        visited[next_id] = row
        is_last = RunState(row["state"]) not in REOPENABLE or (same_payload and row["reason"] == SUPERSEDED)
        next_id = None if is_last else row["replayed_as"]
    return visited[next(reversed(visited))] if visited else None


def take_over(context: StoreContext, connection: Connection, successors: Sequence[tuple[str, str]]) -> None:
    """Link finished runs to the new runs that repeat them.

    `successors` contains `(old ID, new ID)` pairs. If the old run did not succeed, the
    new run also takes over its batches, its dependents, and the messages it has not
    received.
    """
    if not successors:
        return
    old_ids = [old_id for old_id, _ in successors]
    # The lock serializes concurrent replays of a run. One becomes its successor, and the
    # other is an independent run.
    connection.execute(select(runs.c.id).where(among(runs.c.id, old_ids)).order_by(runs.c.id).with_for_update()).all()
    conditions = schedules.c.namespace == context.namespace, among(schedules.c.last_run, old_ids)
    for name, old_id in connection.execute(select(schedules.c.name, schedules.c.last_run).where(*conditions)).all():
        # `overlap=` must check the run that now does the schedule's work.
        statement = update(schedules).where(schedules.c.namespace == context.namespace, schedules.c.name == name)
        connection.execute(statement.values(last_run=dict(successors)[old_id]))
    failed: list[tuple[Row, Row]] = []
    for old_id, new_id in successors:
        old = find_current_holder(context, connection, old_id, same_payload=True)
        new = find_current_holder(context, connection, new_id)
        if old is not None and new is not None and old["id"] != new_id and RunState(old["state"]) in TERMINAL:
            update_run(connection, old, replayed_as=new_id)
            if RunState(old["state"]) in REOPENABLE:
                failed.append((old, new))
    # Transfer only after all successors are linked. A transfer restores the dependents that
    # were canceled with the old run, such as later chain links, and a dependent that has its
    # own successor must stay canceled.
    for old, new in failed:
        if new["replay_of"] is not None or is_holder(old):
            pass_position(connection, old, new["id"], context.now(connection))
        unread = messages.c.recipient_id == old["id"], messages.c.state == MessageState.PENDING.value
        connection.execute(update(messages).where(*unread).values(recipient_id=new["id"]))
        transfer_batches(context, connection, old["id"], new["id"])
        transfer_relations(context, connection, old, new)


def reopened_values(now: datetime) -> dict[str, Any]:
    """Return the column values for a manual retry.

    The run keeps its remaining attempts, or gets one more if none remain.
    """
    cleared = ("finished_at", "expires_at", "cancel_requested_at", "cancel_forced_at", "reason", "replayed_as")
    max_attempts = case((runs.c.max_attempts > runs.c.failures, runs.c.max_attempts), else_=runs.c.failures + 1)
    counters = {"lost_attempts": 0, "forgiven_losses": 0, "max_attempts": max_attempts, "seq": runs.c.seq + 1}
    return {
        "state": RunState.QUEUED.value,
        "available_at": now,
        "partition_key": "",
        "order_rank": case((runs.c.order_at.is_not(None), OrderRank.PINNED.value), else_=runs.c.order_rank),
        **dict.fromkeys(cleared),
        **counters,
    }


def block_again(connection: Connection, run_ids: Collection[str], now: datetime) -> None:
    """Reopen these runs as blocked by their original dependencies."""
    values = reopened_values(now) | {
        "state": RunState.SCHEDULED.value,
        "available_at": BLOCKED_UNTIL,
        "unique_digest": None,
        "order_key": None,
    }
    if run_ids:
        connection.execute(update(runs).where(runs.c.id.in_(run_ids)).values(**values))


def restore_dependents(connection: Connection, ids: Collection[str], now: datetime) -> None:
    """Reopen, as blocked, the runs that were canceled because they depended on `ids`.

    This applies transitively. Runs that have a successor stay canceled.
    """
    frontier = list(ids)
    newer = runs.alias("newer_runs")
    while frontier:
        canceled = runs.c.state == RunState.CANCELED.value, among(dependencies.c.depends_on_id, frontier)
        columns = runs.c.id, runs.c.batch, runs.c.attempt, runs.c.reason, dependencies.c.depends_on_id
        query = select(*columns).join(dependencies, dependencies.c.dependent_id == runs.c.id).where(*canceled)
        query = query.outerjoin(newer, newer.c.id == runs.c.replayed_as).where(newer.c.id.is_(None))
        rows = connection.execute(query).mappings().all()
        # `dependencies.py` and `_admin/batches.py` write reasons with this prefix.
        restored = [
            row for row in rows if (row["reason"] or "").startswith(f"it waited for {row['depends_on_id']}, which ")
        ]
        frontier = [row["id"] for row in restored]
        if restored:
            block_again(connection, frontier, now)
            reopen_batches(connection, restored)
            record_event(connection, restored, "reopened", RunState.SCHEDULED, now)


def transfer_relations(context: StoreContext, connection: Connection, old: Row, new: Row) -> None:
    """Make a newly created run take over the batch and dependents of an old run."""
    if RunState(old["state"]) in REOPENABLE:
        reopen_batches(connection, [old])
        restore_dependents(connection, [old["id"]], context.now(connection))
    is_free = runs.c.id == new["id"], runs.c.batch.is_(None)
    if old["batch"] and connection.execute(update(runs).where(*is_free).values(batch=old["batch"])).rowcount:
        old = {**old, "batch": None}
    substitute(context, connection, old, new)


def substitute(context: StoreContext, connection: Connection, old: Row, new: Row) -> None:
    """Let the run `new`, which may already have existed, also do the work of `old`.

    The batch and the dependents of `old` depend on `new` from now on.
    """
    update_run(connection, old, replayed_as=new["id"], error_group=None, batch=None)
    if old["batch"] is not None:
        add_to_batch(context, connection, old["batch"], new["id"])
    new_dependents = select(id_text(dependencies.c.dependent_id)).where(dependencies.c.depends_on_id == new["id"])
    new_batch = select(runs.c.batch).where(runs.c.id == new["id"], runs.c.batch.is_not(None))
    # A run or batch that already depends on `new` must not get a second dependency on it.
    already_dependent = connection.execute(new_dependents.union_all(new_batch)).scalars().all()
    depends_on_old = dependencies.c.depends_on_id == old["id"]
    if already_dependent:
        connection.execute(
            delete(dependencies).where(depends_on_old, dependencies.c.dependent_id.in_(already_dependent))
        )
    connection.execute(update(dependencies).where(depends_on_old).values(depends_on_id=new["id"]))


def add_to_batch(context: StoreContext, connection: Connection, batch: str, run_id: str) -> None:
    """Make a batch depend on an existing run.

    Do nothing if the run is already in the batch or depends on the batch.
    """
    batch_id = parse_batch_id(batch)
    outside_run = select(runs.c.id).where(runs.c.id == run_id, or_(runs.c.batch.is_(None), runs.c.batch != batch_id))
    is_outside = connection.execute(outside_run).first() is not None
    if is_outside and not find_transitive_dependents(connection, batch_id, [run_id]):
        row = {"depends_on_id": run_id, "dependent_id": batch_id, "input_fields": None}
        connection.execute(context.dialect.insert_or_ignore(dependencies), [row])
