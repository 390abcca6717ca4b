"""What operators do to runs: canceling and reopening, for one run or a group."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, select, text, update

from actorjobs._codec import decode
from actorjobs._codec.encryption import check_decrypted
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.lifecycle import WAITING, advance
from actorjobs._model.run import BLOCKED_UNTIL, RunState, Transition
from actorjobs._store.context import record_event, sanitize_text
from actorjobs._store.schema.tables import ENDED_DIGEST, dependencies, runs
from actorjobs._store.sql.new_rows import digest_at
from actorjobs._store.sql.rows import Row, from_json
from actorjobs._store.workflows.batches import reopen_batches
from actorjobs._store.workflows.successors import block_again, reopened_values, restore_dependents
from actorjobs._store.workflows.uniqueness import acquire_unique_key
from actorjobs.errors import DuplicateRun


def cancel(connection: Connection, rows: Sequence[Row], now: datetime, reason: str | None, by: str | None) -> list[Row]:
    """End the runs that wait, and ask for the cancelling of those that run. Returns the rows that this changed."""
    waiting = [row for row in rows if RunState(row["state"]) in WAITING]
    running = [row for row in rows if row["state"] == RunState.RUNNING and row["cancel_requested_at"] is None]
    if waiting:
        _finish(connection, waiting, RunState.CANCELED, now, reason, by)
    if running:
        _change_all(connection, running, cancel_requested_at=now, reason=sanitize_text(reason))
        record_event(connection, running, "cancel_requested", RunState.RUNNING, now, reason, by)
    return [*waiting, *running]


def fail(connection: Connection, rows: Sequence[Row], now: datetime, reason: str) -> None:
    """Dead-letter waiting runs that can never start."""
    _finish(connection, rows, RunState.DEAD_LETTERED, now, reason, None)


def _finish(
    connection: Connection, rows: Sequence[Row], state: RunState, now: datetime, reason: str | None, by: str | None
) -> None:
    _change_all(
        connection,
        rows,
        state=state.value,
        finished_at=now,
        reason=sanitize_text(reason),
        unique_digest=text(ENDED_DIGEST),
    )
    record_event(connection, rows, state.value, state, now, reason, by)


def reopen(
    connection: Connection, rows: Sequence[Row], now: datetime, reason: str | None, by: str | None
) -> dict[str, DuplicateRun]:
    """Give runs that have ended another attempt. Returns, by id, the unique runs whose place another run has."""
    newer = {row["replayed_as"] for row in rows} - {None}
    present = {*connection.execute(select(runs.c.id).where(runs.c.id.in_(newer))).scalars()} if newer else ()
    refused = {row["id"]: _place_taken(row["id"], row["replayed_as"]) for row in rows if row["replayed_as"] in present}
    rows = [row for row in rows if row["id"] not in refused]
    held = _held_again(connection, rows, now)
    plain = [row for row in rows if row["uniqueness_config"] is None and row["id"] not in held]
    if plain:
        _change_all(connection, plain, **reopened_values(now))
    unique = [row for row in rows if row["uniqueness_config"] is not None and row["id"] not in held]
    for row in unique:
        if (duplicate := reacquire_unique_key(connection, row, **reopened_values(now))) is not None:
            refused[row["id"]] = duplicate
    done = [row for row in rows if row["id"] not in refused]
    if done:
        reopen_batches(connection, done)
        restore_dependents(connection, [row["id"] for row in done], now)
        record_event(connection, done, "reopened", RunState.QUEUED, now, reason, by)
    return refused


def reschedule(
    connection: Connection, rows: Sequence[Row], due: datetime, now: datetime, by: str | None
) -> dict[str, DuplicateRun]:
    """Make waiting runs due at another time. Returns, by id, the unique runs whose place another run has."""
    refused: dict[str, DuplicateRun] = {}
    by_state: dict[RunState, list[Row]] = {}
    for row in rows:
        by_state.setdefault(advance(RunState(row["state"]), Transition.RESCHEDULE), []).append(row)
    for state, some in by_state.items():
        values = {"state": state.value, "available_at": due, "partition_key": "", "seq": runs.c.seq + 1}
        displaced = [row for row in some if row["uniqueness_config"] is not None and row["unique_digest"] is None]
        for row in displaced:
            if (duplicate := reacquire_unique_key(connection, row, **values)) is not None:
                refused[row["id"]] = duplicate
        plain = [row for row in some if row not in displaced]
        if plain:
            _change_all(connection, plain, **values)
        if done := [row for row in some if row["id"] not in refused]:
            record_event(connection, done, "rescheduled", state, now, f"due {due.isoformat()}", by)
    return refused


def _held_again(connection: Connection, rows: Sequence[Row], now: datetime) -> Collection[str]:
    """Runs that were canceled while they waited for others wait for them again. Returns their ids."""
    mine = (
        select(dependencies.c.dependent_id)
        .where(dependencies.c.dependent_id.in_([row["id"] for row in rows]))
        .distinct()
    )
    held = connection.execute(mine).scalars().all()
    block_again(connection, held, now)
    return held


def _place_taken(run_id: str, by: str) -> DuplicateRun:
    return DuplicateRun(f"run {run_id} has failed, and run {by} does its work now: retry that one", run_id=by)


def _change_all(connection: Connection, rows: Sequence[Row], **values: Any) -> None:
    connection.execute(update(runs).where(runs.c.id.in_([row["id"] for row in rows])).values(**values))


def reacquire_unique_key(connection: Connection, row: Row, **values: Any) -> DuplicateRun | None:
    """Change a unique run so that it has its place again, or say which run has that."""
    check_decrypted(row["payload"], row["constructor_args"])
    config = decode(row["uniqueness_config"])
    same = Unique.from_json(config).digest(decode(row["payload"]), from_json(row["constructor_args"]) or {})
    digest = digest_at(same, config, row["inserted_at"])
    if same.endswith("q") and row["unique_digest"] is None and row["available_at"] < BLOCKED_UNTIL:
        return DuplicateRun(f"run {row['id']} is unique, and a newer run has taken its place", run_id=row["id"])
    if acquire_unique_key(connection, row, digest, **values):
        return None
    kind = [runs.c[name] == row[name] for name in ("namespace", "tenant", "job")]
    twin = connection.execute(select(runs.c.id).where(*kind, runs.c.unique_digest == digest)).scalar() or ""
    return DuplicateRun(f"run {row['id']} is unique, and run {twin} has its place: wait for that one", run_id=str(twin))
