"""Acquire and transfer the unique keys of runs.

A unique index on `unique_digest` decides which run holds a unique key. A blocked run
does not acquire its key until it is unblocked, because its payload may be incomplete
until then.

The digest of a run that is unique only while queued ends with "q". A claim replaces the
"q" with the run's ID, which frees the key for a newer run. The started run must then
reacquire the key before it can be retried.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Any, cast

import orjson
from sqlalchemy import ColumnElement, Connection, and_, case, delete, func, select, update
from sqlalchemy.exc import IntegrityError

from actorjobs._codec import decode, decode_error, encode_error
from actorjobs._codec.error_info import withhold_message
from actorjobs._jobs.options.unique import Unique
from actorjobs._jobs.versions.payloads import compute_unique_digest
from actorjobs._model.claims import Fence
from actorjobs._model.lifecycle import WAITING, advance
from actorjobs._model.run import Envelope, RunState, Transition, parse_batch_id, parse_trace_id
from actorjobs._store.context import StoreContext, fence_conditions, finished_digest, record_event, update_run
from actorjobs._store.limits.positions import pin
from actorjobs._store.schema.columns import among, id_text
from actorjobs._store.schema.tables import LISTED_SQL, RUNNING_SQL, as_indexed, attempts, batches, dependencies, runs
from actorjobs._store.sql.new_rows import NewRun, add_timestamps, digest_at, envelope_to_row
from actorjobs._store.sql.rows import Row, row_to_envelope
from actorjobs._store.versions.keys import prepare_keys, same_job_and_tenant
from actorjobs._store.workflows.graph import find_journaled
from actorjobs._store.workflows.successors import KEY_COLUMNS, SUPERSEDED, reopened_values, transfer_relations
from actorjobs.errors import PayloadInvalid

PRESERVED_COLUMNS = (
    "id",
    "tenant",
    "batch",
    "idempotency_key",
    "key_expires_at",
    "fingerprint",
    "unique_digest",
)
"""The columns that a run keeps when another dispatch replaces it.

The attempt number also keeps counting, because it is the fencing token against an old
attempt that may still be running.
"""
_WITHHELD = "The message was removed, because another dispatch has replaced the payload. See the worker's log."


def is_unique_while_queued(envelope: Envelope) -> bool:
    return envelope.unique is not None and envelope.unique.get("while_") == "queued"


def find_duplicate(context: StoreContext, connection: Connection, new: NewRun, *, lock: bool) -> Row | None:
    """Return the run that holds the unique key of a new run, if any."""
    envelope = new[0]
    digest = new[1]["unique_digest"]
    column = runs.c.unique_digest
    has_period = Unique.from_json(envelope.unique).period is not None
    is_duplicate = column.startswith(f"{digest}.") if has_period and "." not in digest else column == digest
    query = (
        select(runs).where(*same_job_and_tenant(context, envelope), is_duplicate).order_by(runs.c.id.desc()).limit(1)
    )
    query = query.with_for_update() if lock else context.dialect.read_latest(query)
    return connection.execute(query).mappings().first()


def _started_duplicates(context: StoreContext, new: NewRun) -> tuple[ColumnElement[bool], ...]:
    """Return the SQL conditions for a run's duplicates that have already started.

    This applies to runs that are unique only while queued.
    """
    prefix = new[1]["unique_digest"].removesuffix("q")
    return (*same_job_and_tenant(context, new[0]), runs.c.unique_digest.between(f"{prefix}0", f"{prefix}g"))


def lock_started_duplicates(context: StoreContext, connection: Connection, new: Iterable[NewRun]) -> None:
    """Lock the started duplicates of new runs that are unique while queued.

    A run reacquires its unique key when it is retried. If it did so while a newer run
    was being inserted, the two transactions would deadlock.
    """
    for new_run in new:
        if is_unique_while_queued(new_run[0]):
            duplicates = select(runs.c.id).where(*_started_duplicates(context, new_run)).order_by(runs.c.id)
            connection.execute(duplicates.with_for_update()).all()


def supersede(context: StoreContext, connection: Connection, newer: NewRun) -> None:
    """Mark a new run's started duplicates for cancellation unless they succeed.

    The duplicates are selected again, because more may have started since
    `lock_started_duplicates`: the insert may have waited for their claim to commit.
    """
    is_unsuccessful = runs.c.state != RunState.SUCCEEDED.value
    older = (
        connection.execute(
            select(*KEY_COLUMNS, runs.c.unique_digest).where(*_started_duplicates(context, newer), is_unsuccessful)
        )
        .mappings()
        .all()
    )
    for row in older:
        if row["state"] == RunState.RUNNING:
            _save_relations(connection, row, newer)
        transfer_relations(context, connection, row, newer[1])
    reason = case((is_unsuccessful, SUPERSEDED), else_=runs.c.reason)
    duplicates = update(runs).where(*_started_duplicates(context, newer))
    connection.execute(duplicates.values(reason=reason, unique_digest=None))


def _save_relations(connection: Connection, row: Row, newer: NewRun) -> None:
    """Record what a running run is about to lose, for `reinstate_superseded`."""
    query = select(dependencies.c.dependent_id).where(dependencies.c.depends_on_id == row["id"])
    relations = {
        "digest": row["unique_digest"],
        "batch": row["batch"],
        "newer_batch": newer[0].batch,
        "dependents": list(connection.scalars(query)),
    }
    update_run(connection, row, former_relations=orjson.dumps(relations).decode())


def reopen_superseded(connection: Connection, withdrawn: Sequence[Row], now: datetime) -> list[Row]:
    """Reopen the runs that gave up their retries for duplicates that will never start.

    Bulk operations do not call this, because they must leave no new work behind.

    Returns:
        The rows of `withdrawn`, without the batches that they had taken over.
    """
    rows = {row["id"]: row for row in withdrawn}
    # A duplicate that has started may have written newer data, which a retry would overwrite.
    unstarted = [row for row in withdrawn if not row["attempt"] and (row["unique_digest"] or "").endswith("q")]
    for row in _lock_superseded(connection, unstarted) if unstarted else ():
        newer = rows[row["replayed_as"]]
        if _may_reopen(connection, row):
            update_run(connection, newer, unique_digest=finished_digest(connection))
            rows[newer["id"]] = _reinstate(connection, row, newer)
            pin(connection, [row], now)
            update_run(connection, row, **reopened_values(now), unique_digest=newer["unique_digest"])
            record_event(connection, [row], "reopened", RunState.QUEUED, now, f"run {newer['id']} will not start")
    return list(rows.values())


def _lock_superseded(connection: Connection, newer: Sequence[Row]) -> Iterable[Row]:
    """Lock the latest run that was canceled only in favor of each of these runs."""
    conditions = (
        runs.c.namespace == newer[0]["namespace"],
        as_indexed(LISTED_SQL),
        runs.c.state == RunState.CANCELED.value,
        among(runs.c.replayed_as, [row["id"] for row in newer]),
        runs.c.reason == SUPERSEDED,
        runs.c.cancel_requested_at.is_(None),
    )
    # Find the runs before locking them, because MySQL locks every row that it scans.
    found = connection.execute(select(runs.c.id, runs.c.replayed_as).where(*conditions).order_by(runs.c.id))
    for run_id in sorted({row.replayed_as: row.id for row in found}.values()):
        query = select(runs).where(runs.c.id == run_id, *conditions).with_for_update()
        yield from connection.execute(query).mappings().all()


def _may_reopen(connection: Connection, row: Row) -> bool:
    """Return `True` if a run was superseded while it ran, and its batch was not canceled."""
    relations = decode(row["former_relations"] or "null")
    if relations is None or relations["batch"] is None:
        return relations is not None
    query = select(batches.c.canceled_at).where(batches.c.id == parse_batch_id(relations["batch"]))
    return connection.scalar(query) is None


def reinstate_superseded(connection: Connection, withdrawn: Sequence[Row]) -> list[Row]:
    """Undo `supersede` for the running runs whose newer duplicates will not do their work.

    Returns:
        The rows of `withdrawn`, without the batches that they had taken over.
    """
    rows = {row["id"]: row for row in withdrawn}
    ids = [row["id"] for row in withdrawn if row["state"] in WAITING and row.get("uniqueness_config", True)]
    is_superseded = as_indexed(RUNNING_SQL), among(runs.c.replayed_as, ids)
    # Find the runs before locking them, because MySQL locks every row that it scans.
    for run_id in sorted(connection.scalars(select(runs.c.id).where(*is_superseded))) if ids else ():
        query = select(runs).where(runs.c.id == run_id, *is_superseded).with_for_update()
        for row in connection.execute(query).mappings().all():
            rows[row["replayed_as"]] = _reinstate(connection, row, rows[row["replayed_as"]])
    return list(rows.values())


def _reinstate(connection: Connection, row: Row, newer: Row) -> Row:
    relations = decode(row["former_relations"] or "null")
    if relations is None:
        return newer
    batch = relations["batch"]
    values = {"unique_digest": relations["digest"], "former_relations": None, "batch": batch}
    update_run(connection, row, **values, replayed_as=None, reason=func.nullif(runs.c.reason, SUPERSEDED))
    on_newer = dependencies.c.depends_on_id == newer["id"]
    inherited = update(dependencies).where(on_newer, among(dependencies.c.dependent_id, relations["dependents"]))
    connection.execute(inherited.values(depends_on_id=row["id"]))
    if batch is not None:
        connection.execute(delete(dependencies).where(on_newer, dependencies.c.dependent_id == parse_batch_id(batch)))
        if newer["batch"] == batch:
            update_run(connection, newer, batch=relations["newer_batch"])
            return {**newer, "batch": relations["newer_batch"]}
    return newer


def replace(context: StoreContext, connection: Connection, duplicate: Row, new: NewRun) -> None:
    """Overwrite a waiting run with a new dispatch, as if it had just been accepted."""
    now = context.now(connection)
    max_wait = Unique.from_json(new[0].unique).max_wait
    state = advance(RunState(duplicate["state"]), Transition.REPLACE)
    content = {
        name: value for name, value in add_timestamps(new, now, lambda at: at).items() if name not in PRESERVED_COLUMNS
    }
    content |= dict.fromkeys(("result", "progress", "progress_at", "checkpoint", "cancel_requested_at", "reason"))
    first_inserted_at = duplicate["first_inserted_at"] or duplicate["inserted_at"]
    if max_wait is not None and not new[0].after:
        content["available_at"] = min(
            content["available_at"], max(now, first_inserted_at + timedelta(seconds=max_wait))
        )
    content |= {
        "state": state.value,
        "order_at": None,
        "order_inserted_at": None,
        "failures": 0,
        "lost_attempts": 0,
        "forgiven_losses": 0,
        "seq": runs.c.seq + 1,
        "first_inserted_at": first_inserted_at,
    }
    update_run(connection, duplicate, **context.cipher.encrypt_row(new[0].job, duplicate["id"], content))
    connection.execute(delete(dependencies).where(dependencies.c.dependent_id == duplicate["id"]))
    if duplicate["attempt"]:
        if context.cipher.decrypt(duplicate["id"], duplicate["payload"]) != new[1]["payload"]:
            _withhold_attempts(context, connection, duplicate)
        # An attempt without a trace ID belongs to its run's trace, which is about to change.
        without_trace = attempts.c.run_id == duplicate["id"], attempts.c.trace_id.is_(None)
        connection.execute(
            update(attempts).where(*without_trace).values(trace_id=parse_trace_id(duplicate["traceparent"]))
        )
    accepted_at = duplicate["inserted_at"].isoformat()
    record_event(
        connection, [duplicate], "replaced", state, now, principal=new[0].dispatched_by, accepted_at=accepted_at
    )


def _withhold_attempts(context: StoreContext, connection: Connection, run: Row) -> None:
    """Remove the error messages and logs of a run, because they may quote its old payload."""
    of_run = attempts.c.run_id == run["id"]
    for attempt in context.fetch_all(connection, select(*attempts.c["run_id", "number", "error"]).where(of_run)):
        try:
            error = encode_error(withhold_message(decode_error(attempt["error"] or ""), _WITHHELD))
        except PayloadInvalid:  # The error is missing, corrupt, or encrypted with an unknown key.
            error = None
        if error != attempt["error"]:
            stored = context.cipher.encrypt(run["job"], run["id"], error, "error")
            connection.execute(
                update(attempts).where(of_run, attempts.c.number == attempt["number"]).values(error=stored)
            )
    connection.execute(update(attempts).where(of_run, attempts.c.log.is_not(None)).values(log=None))


def is_replaceable(connection: Connection, duplicate: Row) -> bool:
    """Return `True` if a run is waiting and has not recorded any steps."""
    return duplicate["state"] in WAITING and not find_journaled(connection, [duplicate["id"]])


def acquire_unique_key(
    context: StoreContext, connection: Connection, row: Row, digest: str | None, **values: Any
) -> bool:
    """Update a run and give it a unique key.

    Returns:
        `False`, with the run unchanged, if another run holds the key.
    """
    if len(context.jobs.names(row["job"])) > 1 and find_holder(context, connection, row, digest):
        return False
    try:
        with connection.begin_nested():
            update_run(connection, row, **values, unique_digest=digest)
    except IntegrityError:
        return False
    return True


def find_holder(context: StoreContext, connection: Connection, row: Row, digest: str | None) -> str | None:
    """Return the ID of another run that has this digest, and the run's job and tenant."""
    scope = same_job_and_tenant(context, Envelope.model_construct(job=row["job"], tenant=row["tenant"], queue=""))
    return connection.scalar(select(runs.c.id).where(*scope, runs.c.unique_digest == digest, runs.c.id != row["id"]))


def prepare_unique_key(context: StoreContext, connection: Connection, row: Row, payload: str) -> NewRun:
    """Describe a stored run as a dispatch, with the digest that this code gives it.

    Raises:
        PayloadInvalid: The run's row is corrupt.
        InvalidOption: The run's options are no longer valid.
        RunStateConflict: This code cannot recognize the run's duplicates.
    """
    rule = decode(row["uniqueness_config"])
    full_payload: Any = decode(payload)
    # A chain link's stored payload omits the defaults of any fields that the previous
    # link's result may fill.
    if isinstance(full_payload, dict):
        full_payload = {**rule.get("defaults", {}), **cast("Row", full_payload)}
    overrides = {
        "id": row["id"],
        "partition_key": row["partition_key"],
        "replay_of": None,
        "unique": rule,
        "payload": full_payload,
    }
    envelope = row_to_envelope(row).model_copy(update=overrides)
    arguments = envelope.version, full_payload, envelope.constructor_args
    digest = compute_unique_digest(context.jobs.definitions.get(envelope.job), rule, *arguments)
    # The stored rule may name the fields of an older version, which `envelope_to_row` would reject.
    key = {"uniqueness_config": row["uniqueness_config"], "unique_digest": digest}
    new = envelope, envelope_to_row(envelope.model_copy(update={"unique": None})) | key
    for error in prepare_keys(context, connection, [new]).values():
        raise error
    return new


def start_unique(
    context: StoreContext, connection: Connection, row: Row, completed: str | None, now: datetime
) -> Row | None:
    """Acquire the unique key of a run whose dependencies have finished, and unblock it.

    `completed` is the new payload in its stored form, if the run takes a result from a
    dependency.

    Returns:
        The duplicate that does the work instead, if there is one.

    Raises:
        PayloadInvalid: The run's row is corrupt.
        InvalidOption: The run's options are no longer valid.
    """
    rule = decode(row["uniqueness_config"])
    payload = completed or runs.c.payload
    new = prepare_unique_key(context, connection, row, context.cipher.decrypt(row["id"], completed or row["payload"]))
    digest = digest_at(new[1]["unique_digest"], rule, now)
    lock_started_duplicates(context, connection, [new])
    duplicate: Row | None = None
    while not acquire_unique_key(
        context, connection, row, digest, payload=payload, available_at=now, seq=runs.c.seq + 1
    ):
        duplicate = find_duplicate(context, connection, new, lock=True)
        if duplicate is not None:
            if rule["on_conflict"] == "replace" and is_replaceable(connection, duplicate):
                replace(context, connection, duplicate, new)
            return duplicate
    if is_unique_while_queued(new[0]):
        supersede(context, connection, new)
    return None


def yield_to_newer_run(fence: Fence, connection: Connection) -> bool:
    """Mark a running run as superseded if a newer run holds its unique key.

    A superseded run is not queued again. The newer run's dispatch normally marks it,
    but a dispatch in a user transaction under REPEATABLE READ cannot see a run that
    started after the transaction's snapshot.

    Returns:
        `True` if the run was superseded.
    """
    current = runs
    other = runs.alias()
    same_scope = (other.c[name] == current.c[name] for name in ("namespace", "tenant", "job"))
    holds_key = other.c.unique_digest == func.replace(current.c.unique_digest, id_text(current.c.id), "q")
    query = (
        select(current.c.id)
        .join(other, and_(*same_scope, holds_key, other.c.id != current.c.id))
        .where(*fence_conditions(fence))
    )
    is_taken = connection.execute(query).first() is not None
    if is_taken:
        connection.execute(update(runs).where(*fence_conditions(fence)).values(unique_digest=None, reason=SUPERSEDED))
    return is_taken
