"""Lets a new run take the place of an old one: it joins the old run's batch, and what waited for the old run waits for
the new one.

This happens when a run fails for good and is replayed, or is dispatched again with its idempotency key. It also happens
when a unique run does the work of an equal one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, case, delete, or_, select, update

from actorjobs._model.lifecycle import REOPENABLE, TERMINAL
from actorjobs._model.run import BLOCKED_UNTIL, RunState, parse_batch_id
from actorjobs._store.context import StoreContext, change_run, record_event
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import dependencies, runs, schedules
from actorjobs._store.sql.rows import Row
from actorjobs._store.workflows.batches import reopen_batches, transfer_batches
from actorjobs._store.workflows.graph import find_transitive_dependents
from actorjobs._store.workflows.steps import BLOCKS_START

KEY_COLUMNS = tuple(runs.c[name] for name in ("id", "state", "replayed_as", "batch", "reason"))
SUPERSEDED = "a newer run has taken its place"
"""The reason of a run if a newer one has its unique place, maybe with another payload."""


def find_current_holder(
    core: StoreContext, connection: Connection, run_id: str, *, of_same: bool = False, lock: bool = False
) -> Row | None:
    """The run that has the place of this one: itself, unless it has failed and another one took over. None if there is
    no such run. `of_same`: with the same payload. With `lock`, nobody takes its place until the transaction ends."""
    found: dict[str, Row] = {}
    after: str | None = run_id
    while after is not None and after not in found:
        query = select(*KEY_COLUMNS).where(runs.c.id == after)
        row = (
            connection.execute(query.with_for_update() if lock else core.dialect.read_latest(query)).mappings().first()
        )
        if row is None:
            break
        found[after] = row
        is_last = RunState(row["state"]) not in REOPENABLE or (of_same and row["reason"] == SUPERSEDED)
        after = None if is_last else row["replayed_as"]
    return found[next(reversed(found))] if found else None


def take_over(core: StoreContext, connection: Connection, successors: Sequence[tuple[str, str]]) -> None:
    """Record that new runs repeat runs that have ended. `successors` has pairs of the old id and the new id. If the old
    run did not succeed, the new run also takes its place."""
    if not successors:
        return
    old_ids = [old_id for old_id, _ in successors]
    # Two replays at the same moment: one takes the place, the other belongs to nothing.
    connection.execute(select(runs.c.id).where(among(runs.c.id, old_ids)).order_by(runs.c.id).with_for_update()).all()
    mine = schedules.c.namespace == core.namespace, among(schedules.c.last_run, old_ids)
    for name, old_id in connection.execute(select(schedules.c.name, schedules.c.last_run).where(*mine)).all():
        # `overlap=` looks at the run that works for the schedule now.
        last = update(schedules).where(schedules.c.namespace == core.namespace, schedules.c.name == name)
        connection.execute(last.values(last_run=dict(successors)[old_id]))
    failed: list[tuple[Row, Row]] = []
    for old_id, new_id in successors:
        old, new = (
            find_current_holder(core, connection, old_id, of_same=True),
            find_current_holder(core, connection, new_id),
        )
        if old is not None and new is not None and old["id"] != new_id and RunState(old["state"]) in TERMINAL:
            change_run(connection, old, replayed_as=new_id)
            failed += [(old, new)] if RunState(old["state"]) in REOPENABLE else []
    # Only when all are noted: a place that moves brings back what was canceled with its old run, such as the next steps
    # of a chain. Those must stay canceled whose work a new run does, too.
    for old, new in failed:
        transfer_batches(core, connection, old["id"], new["id"])
        transfer_keys(core, connection, old, new)


def reopened_values(now: datetime) -> dict[str, Any]:
    """The columns of a run that is retried, with the attempts that were left, or one more."""
    cleared = ("finished_at", "expires_at", "cancel_requested_at", "reason", "replayed_as")
    most = case((runs.c.max_attempts > runs.c.failures, runs.c.max_attempts), else_=runs.c.failures + 1)
    figures = {"lost_attempts": 0, "max_attempts": most, "seq": runs.c.seq + 1}
    return {
        "state": RunState.QUEUED.value,
        "available_at": now,
        "partition_key": "",
        **dict.fromkeys(cleared),
        **figures,
    }


def block_again(connection: Connection, run_ids: Collection[str], now: datetime) -> None:
    """Let these runs wait again for those that they waited for before."""
    again = reopened_values(now) | {
        "state": RunState.SCHEDULED.value,
        "available_at": BLOCKED_UNTIL,
        "unique_digest": None,
    }
    if run_ids:
        connection.execute(update(runs).where(runs.c.id.in_(run_ids)).values(**again))


def restore_dependents(connection: Connection, ids: Collection[str], now: datetime) -> None:
    """Runs that were canceled because they waited for these runs or batches wait for them again, unless other runs do
    their work now."""
    following, newer = [*ids], runs.alias("newer_runs")
    while following:
        canceled = runs.c.state == RunState.CANCELED.value, among(dependencies.c.depends_on_id, following)
        columns = runs.c.id, runs.c.batch, runs.c.attempt, runs.c.reason, dependencies.c.depends_on_id
        query = select(*columns).join(dependencies, dependencies.c.dependent_id == runs.c.id).where(*canceled)
        query = query.outerjoin(newer, newer.c.id == runs.c.replayed_as).where(newer.c.id.is_(None))
        rows = connection.execute(query).mappings().all()
        back = [
            row for row in rows if (row["reason"] or "").startswith(f"it waited for {row['depends_on_id']}, which ")
        ]
        following = [row["id"] for row in back]
        if back:
            block_again(connection, following, now)
            reopen_batches(connection, back)
            record_event(connection, back, "reopened", RunState.SCHEDULED, now)


def transfer_keys(core: StoreContext, connection: Connection, old: Row, new: Row) -> None:
    """Give the place of one run to another that was made just now."""
    if RunState(old["state"]) in REOPENABLE:
        reopen_batches(connection, [old])
        restore_dependents(connection, [old["id"]], core.now(connection))
    is_free = runs.c.id == new["id"], runs.c.batch.is_(None)
    if old["batch"] and connection.execute(update(runs).where(*is_free).values(batch=old["batch"])).rowcount:
        old = {**old, "batch": None}
    substitute(core, connection, old, new)


def substitute(core: StoreContext, connection: Connection, old: Row, new: Row) -> None:
    """Let the run `new`, which may have existed before, do the work of `old` too. The batch of `old`, and the runs that
    waited for `old`, now wait for `new`."""
    change_run(connection, old, replayed_as=new["id"], error_group=None, batch=None)
    if old["batch"] is not None:
        add_to_batch(core, connection, old["batch"], new["id"])
    mine = select(dependencies.c.dependent_id).where(dependencies.c.depends_on_id == new["id"])
    its_batch = select(runs.c.batch).where(runs.c.id == new["id"], runs.c.batch.is_not(None))
    both = connection.execute(mine.union_all(its_batch)).scalars().all()  # they wait for the new one already
    # A handler that sleeps until the old one is over is told of the new one then.
    rows = dependencies.c.depends_on_id == old["id"], BLOCKS_START
    if both:
        connection.execute(delete(dependencies).where(*rows, dependencies.c.dependent_id.in_(both)))
    connection.execute(update(dependencies).where(*rows).values(depends_on_id=new["id"]))


def add_to_batch(core: StoreContext, connection: Connection, batch: str, run_id: str) -> None:
    """Let a batch wait for a run that was there before, unless it is in it, or waits for it."""
    batch_id = parse_batch_id(batch)
    is_other = select(runs.c.id).where(runs.c.id == run_id, or_(runs.c.batch.is_(None), runs.c.batch != batch_id))
    if connection.execute(is_other).first() is not None and not find_transitive_dependents(
        connection, batch_id, [run_id]
    ):
        row = {"depends_on_id": run_id, "dependent_id": batch_id, "input_fields": None}
        connection.execute(core.dialect.insert_or_ignore(dependencies), [row])
