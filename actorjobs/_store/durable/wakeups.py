"""Resume suspended runs.

A wake-up is only a hint: the resumed handler checks for itself what has arrived. Waking
a run too often is therefore harmless, but a wake-up must never be missed. Registering a
wait, sending a message, signaling a wait, and settling an attempt all lock the waiting
run's row, so each of them sees the others.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime

from sqlalchemy import Connection, or_, select

from actorjobs._model.claims import NextAttempt
from actorjobs._model.journal import MessageState
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import BLOCKED_UNTIL, Outcome, RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.graph import BATCH_SIZE
from actorjobs._store.run_locks import lock_runs
from actorjobs._store.schema.bulk import fetch_among, update_all, update_rows
from actorjobs._store.schema.columns import among, is_found
from actorjobs._store.schema.tables import SIGNALED, WAITING_FOR_RUN, attempts, messages, runs, waits
from actorjobs._store.sql.rows import Row

SUSPENDED_STATES = (RunState.SCHEDULED.value, RunState.RETRYING.value)

_LOST = select(runs.c.id).where(
    attempts.c.run_id == runs.c.id, attempts.c.number == runs.c.attempt, attempts.c.outcome == Outcome.LOST.value
)

_PENDING_MESSAGES = select(messages.c.id).where(
    messages.c.recipient_id == waits.c.run_id,
    messages.c.state == MessageState.PENDING.value,
    messages.c.name == waits.c.source,
)
_HAS_MESSAGE = waits.c.awaited_id.is_(None) & is_found(_PENDING_MESSAGES)
_READY = select(waits.c.run_id, waits.c.name).where(among(waits.c.run_id), or_(waits.c.state == SIGNALED, _HAS_MESSAGE))


def wake(connection: Connection, rows: Iterable[Row], now: datetime) -> list[NextAttempt]:
    """Make the suspended runs among these locked runs due, and return their attempts."""
    suspended = [row for row in rows if row["state"] in SUSPENDED_STATES and now < row["available_at"] < BLOCKED_UNTIL]
    update_all(connection, (row["id"] for row in suspended), available_at=now, partition_key="", seq=runs.c.seq + 1)
    return [NextAttempt(row["queue"], row["job"], row["id"], row["attempt"] + 1) for row in suspended]


def wake_unless_lost(connection: Connection, rows: Collection[Row], now: datetime) -> list[NextAttempt]:
    """Call `wake`, except for runs in the delay after a loss, which must outlast an incident."""
    lost = {
        row["id"]
        for row in fetch_among(connection, _LOST, runs.c.id, (row["id"] for row in rows if row["lost_attempts"]))
    }
    return wake(connection, [row for row in rows if row["id"] not in lost], now)


def find_ready_waits(connection: Connection, run_ids: Collection[str]) -> Sequence[tuple[str, str]]:
    """Return the run ID and name of each wait for which something has arrived."""
    return [(run_id, name) for run_id, name in connection.execute(_READY, {"ids": list(run_ids)})]


def signal_waits(
    context: StoreContext, connection: Connection, ended: Collection[str] | None = None
) -> tuple[list[NextAttempt], set[str]]:
    """Signal the waits for runs that have finished, and wake the waiting runs.

    Only the runs in `ended` are considered, or all finished runs if it is `None`.

    Returns:
        The runs that became due, and the IDs of the finished runs that must be checked
            again, for example because a waiting run was locked.
    """
    awaited = runs.alias("awaited_runs")
    query = (
        select(waits.c.run_id, waits.c.awaited_id)
        .join(runs, runs.c.id == waits.c.run_id)
        .outerjoin(awaited, awaited.c.id == waits.c.awaited_id)
        .where(waits.c.state == WAITING_FOR_RUN, runs.c.namespace == context.namespace)
        .where(or_(awaited.c.state.is_(None), awaited.c.state.in_(sorted(TERMINAL))))
        .limit(BATCH_SIZE)
    )
    pairs = connection.execute(query if ended is None else query.where(among(waits.c.awaited_id, ended))).all()
    locked, _ = lock_runs(context, connection, {run_id for run_id, _ in pairs})
    signaled = [{"run_id": run_id, "awaited_id": awaited_id} for run_id, awaited_id in pairs if run_id in locked]
    if not signaled:
        return [], {awaited_id for _, awaited_id in pairs}
    update_rows(connection, waits, (({**wait, "state": WAITING_FOR_RUN}, {"state": SIGNALED}) for wait in signaled))
    deferred = {awaited_id for run_id, awaited_id in pairs if run_id not in locked or len(pairs) == BATCH_SIZE}
    return wake_unless_lost(connection, locked.values(), context.now(connection)), deferred
