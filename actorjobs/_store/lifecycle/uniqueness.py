"""Acquire and transfer the unique keys of runs.

A unique index on `unique_digest` decides which run holds a unique key. A blocked run
does not acquire its key until it is unblocked, because its payload may be incomplete
until then.

The digest of a run that is unique only while queued ends with "q". A claim replaces the
"q" with the run's ID, which frees the key for a newer run. The started run must then
reacquire the key before it can be retried.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, TypeVar, cast

import orjson
from sqlalchemy import Connection, and_, func, select, text, update
from sqlalchemy.exc import IntegrityError

from actorjobs._codec import decode, decode_error, encode_error
from actorjobs._codec.error_info import withhold_message
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import Fence
from actorjobs._model.lifecycle import WAITING, advance
from actorjobs._model.run import BLOCKED_UNTIL, Envelope, RunState, Transition, parse_batch_id, parse_trace_id
from actorjobs._model.transaction import STORE_CONNECTION
from actorjobs._store.context import StoreContext, build_events, fence_conditions, finished_digest, record_events
from actorjobs._store.dependencies.graph import find_dependents, find_journaled
from actorjobs._store.dependencies.successors import KEY_COLUMNS, reopened_values, transfer_relations
from actorjobs._store.limits.positions import pin
from actorjobs._store.schema.bulk import (
    Change,
    delete_rows,
    fetch_among,
    lock_rows,
    update_all,
    update_rows,
    update_runs,
)
from actorjobs._store.schema.columns import among, id_text
from actorjobs._store.schema.tables import (
    LISTED_SQL,
    RUNNING_SQL,
    TO_CANCEL_SQL,
    as_indexed,
    attempts,
    batches,
    dependencies,
    runs,
)
from actorjobs._store.sql.new_rows import NewRun, add_timestamps, digest_at, envelope_to_row
from actorjobs._store.sql.rows import Row, read_json_column, row_to_envelope
from actorjobs._store.versions.keys import Lookup, fetch_holders, fetch_in_ranges
from actorjobs.errors import PayloadInvalid

K = TypeVar("K")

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
SUPERSEDED = "superseded by a newer run with the same unique key"
_WITHHELD = "The message was removed, because another dispatch has replaced the payload. See the worker's log."


def is_unique_while_queued(envelope: Envelope) -> bool:
    return envelope.unique is not None and envelope.unique.get("while_") == "queued"


def lock_duplicates(context: StoreContext, connection: Connection, new: Mapping[K, NewRun]) -> dict[K, Row]:
    """Lock and return the runs that hold the unique keys of new runs, for `replace`."""
    columns = ("state", "attempt", "seq", "payload", "traceparent", "inserted_at", "first_inserted_at")
    return fetch_holders(context, connection, "unique_digest", new, columns, lock=True, latest=True)


def lock_started_duplicates(
    context: StoreContext,
    connection: Connection,
    new: Iterable[NewRun],
    *,
    inserted: bool = False,
    waiting: bool = True,
) -> list[tuple[Row, NewRun]]:
    """Lock and return the started duplicates of new runs that are unique while queued.

    A run reacquires its unique key when it is retried. If it did so while a newer run
    was being inserted, the two transactions would deadlock. Until the new runs are
    `inserted`, the `waiting` duplicates that they would replace are included, so that all
    runs are locked in one order. A caller's transaction omits them, because it would be
    rolled back for locking a run that has started since its snapshot.
    """
    queued = [run for run in new if is_unique_while_queued(run[0])]
    if not queued:
        return []
    includes_waiting = waiting and not inserted and STORE_CONNECTION in connection.info
    lookups: list[Lookup] = []
    for envelope, row in queued:
        prefix = row["unique_digest"].removesuffix("q")
        replaces = includes_waiting and Unique.from_json(envelope.unique).on_conflict == "replace"
        lookups.append((envelope, f"{prefix}0", f"{prefix}q" if replaces else f"{prefix}g"))
    columns = (*KEY_COLUMNS, "inserted_at", "cancel_requested_at")
    found = fetch_in_ranges(context, connection, "unique_digest", lookups, columns, lock=True, latest=inserted)
    return [(row, run) for run, rows in zip(queued, found, strict=True) for row in rows]


def supersede(context: StoreContext, connection: Connection, new: Iterable[NewRun]) -> None:
    """Mark the started duplicates of new runs for cancellation unless they succeed.

    The duplicates are selected again, because more may have started since
    `lock_started_duplicates`: the insert may have waited for their claim to commit.
    """
    _supersede(context, connection, lock_started_duplicates(context, connection, new, inserted=True))


def supersede_older(context: StoreContext, connection: Connection, restored: Sequence[tuple[Row, NewRun]]) -> None:
    """Call `supersede` for stored runs that have regained their keys, but spare their newer duplicates."""
    positions = {row["id"]: (row["inserted_at"], row["id"]) for row, _ in restored}
    new = [(envelope.model_copy(update={"batch": row["batch"]}), values) for row, (envelope, values) in restored]
    started = lock_started_duplicates(context, connection, new, inserted=True)
    older = [(row, run) for row, run in started if (row["inserted_at"], row["id"]) < positions[run[0].id]]
    _supersede(context, connection, older)


def _supersede(context: StoreContext, connection: Connection, started: Sequence[tuple[Row, NewRun]]) -> None:
    if not started:
        return
    older = [(row, newer) for row, newer in started if row["state"] != RunState.SUCCEEDED]
    relations = _describe_relations(connection, [pair for pair in older if pair[0]["state"] == RunState.RUNNING])
    transfer_relations(context, connection, [(row, newer[1]["id"]) for row, newer in older])
    values: dict[str, dict[str, Any]] = {
        row["id"]: {"unique_digest": None, **relations.get(row["id"], {})} for row, _ in started
    }
    for row, _ in older:
        if row["state"] != RunState.RUNNING or not row["cancel_requested_at"]:  # A pending request keeps its reason.
            values[row["id"]]["reason"] = SUPERSEDED
    update_runs(connection, values)


def _describe_relations(connection: Connection, running: Sequence[tuple[Row, NewRun]]) -> dict[str, Row]:
    """Return values that record what running runs are about to lose, for `reinstate_superseded`."""
    dependents = find_dependents(connection, (row["id"] for row, _ in running))
    values: dict[str, Row] = {}
    for row, (newer, _) in running:
        relations = {
            "digest": row["unique_digest"],
            "batch": row["batch"],
            "newer_batch": newer.batch,
            "dependents": sorted(dependents[row["id"]]),
        }
        values[row["id"]] = {"former_relations": orjson.dumps(relations).decode()}
    return values


def reopen_superseded(connection: Connection, withdrawn: Sequence[Row], now: datetime) -> list[Row]:
    """Reopen the runs that gave up their retries for duplicates that will never start.

    Bulk operations do not call this, because they must leave no new work behind.

    Returns:
        The rows of `withdrawn`, without the batches that they had taken over.
    """
    # A duplicate that has started may have written newer data, which a retry would overwrite.
    unstarted = [row for row in withdrawn if not row["attempt"] and (row["unique_digest"] or "").endswith("q")]
    older = _filter_reopenable(connection, _lock_superseded(connection, unstarted)) if unstarted else []
    if not older:
        return list(withdrawn)
    digests = {row["id"]: row["unique_digest"] for row in unstarted}
    update_all(connection, (row["replayed_as"] for row in older), unique_digest=finished_digest(connection))
    rows = _reinstate(connection, older, withdrawn)
    pin(connection, older, now)
    update_all(connection, (row["id"] for row in older), **reopened_values(now))
    update_runs(connection, {row["id"]: {"unique_digest": digests[row["replayed_as"]]} for row in older})
    reasons = ((row, f"run {row['replayed_as']} will not start") for row in older)
    record_events(
        connection, *(build_events([row], "reopened", RunState.QUEUED, now, reason) for row, reason in reasons)
    )
    return rows


def _lock_superseded(connection: Connection, newer: Sequence[Row]) -> list[Row]:
    """Lock the latest run that was canceled only in favor of each of these runs."""
    conditions = (
        runs.c.namespace == newer[0]["namespace"],
        as_indexed(LISTED_SQL),
        runs.c.state == RunState.CANCELED.value,
        among(runs.c.replayed_as, [row["id"] for row in newer]),
        runs.c.available_at < BLOCKED_UNTIL,
        text(TO_CANCEL_SQL),
        runs.c.cancel_requested_at.is_(None),
    )
    # Find the runs before locking them, because MySQL locks every row that it scans.
    found = connection.execute(select(runs.c.id, runs.c.replayed_as).where(*conditions).order_by(runs.c.id))
    return lock_rows(connection, select(runs).where(*conditions), {row.replayed_as: row.id for row in found}.values())


def _filter_reopenable(connection: Connection, rows: Sequence[Row]) -> list[Row]:
    """Return the runs that were superseded while they ran, unless their batch was canceled."""
    relations = {row["id"]: read_json_column(row, "former_relations", dict, []) for row in rows}
    batch_ids = {run_id: parse_batch_id(old["batch"]) for run_id, old in relations.items() if old and old["batch"]}
    query = select(batches.c.id).where(batches.c.canceled_at.is_not(None))
    canceled = {batch["id"] for batch in fetch_among(connection, query, batches.c.id, batch_ids.values())}
    return [row for row in rows if relations[row["id"]] and batch_ids.get(row["id"]) not in canceled]


def reinstate_superseded(connection: Connection, withdrawn: Sequence[Row]) -> list[Row]:
    """Undo `supersede` for the running runs whose newer duplicates will not do their work.

    Returns:
        The rows of `withdrawn`, without the batches that they had taken over.
    """
    ids = [row["id"] for row in withdrawn if row["state"] in WAITING and row.get("uniqueness_config", True)]
    if not ids:
        return list(withdrawn)
    in_namespace = runs.c.namespace == withdrawn[0]["namespace"]  # MySQL's indexes on the state start with it.
    is_superseded = in_namespace, as_indexed(RUNNING_SQL), among(runs.c.replayed_as, ids)
    # Find the runs before locking them, because MySQL locks every row that it scans.
    found = connection.scalars(select(runs.c.id).where(*is_superseded)).all()
    return _reinstate(connection, lock_rows(connection, select(runs).where(*is_superseded), found), withdrawn)


def _reinstate(connection: Connection, older: Sequence[Row], withdrawn: Sequence[Row]) -> list[Row]:
    rows = {row["id"]: row for row in withdrawn}
    values: dict[str, Row] = {}
    inherited: list[Change] = []
    adoptions: list[Row] = []
    for row in older:
        relations = read_json_column(row, "former_relations", dict, [])
        if relations is None:
            continue
        newer_id = row["replayed_as"]
        batch = relations["batch"]
        values[row["id"]] = {
            "unique_digest": relations["digest"],
            "former_relations": None,
            "batch": batch,
            "replayed_as": None,
            "reason": row["reason"] if row["cancel_requested_at"] else None,
        }
        for dependent_id in relations["dependents"]:
            inherited.append(({"depends_on_id": newer_id, "dependent_id": dependent_id}, {"depends_on_id": row["id"]}))
        if batch is not None:
            adoptions.append({"depends_on_id": newer_id, "dependent_id": parse_batch_id(batch)})
            if rows[newer_id]["batch"] == batch:
                values[newer_id] = {"batch": relations["newer_batch"]}
                rows[newer_id] = {**rows[newer_id], **values[newer_id]}
    update_runs(connection, values)
    update_rows(connection, dependencies, inherited)
    delete_rows(connection, dependencies, adoptions)
    return list(rows.values())


def replace(context: StoreContext, connection: Connection, replacements: Sequence[tuple[Row, NewRun]]) -> None:
    """Overwrite locked, waiting runs with new dispatches, as if they had just been accepted.

    If a run is replaced several times, the last dispatch wins.
    """
    if not replacements:
        return
    # A duplicate that was canceled in favor of one of these runs is now older than it. The
    # dispatch's own lookup does not suffice, because a run of another release has another digest.
    renewed = {row["id"]: (envelope, dict(row)) for row, (envelope, _) in replacements}
    _supersede(context, connection, lock_started_duplicates(context, connection, renewed.values(), waiting=False))
    now = context.now(connection)
    values: dict[str, Row] = {}
    history: list[list[Row]] = []
    for row, new in replacements:
        content = _build_replacement(row, new, now) | {"seq": values.get(row["id"], row)["seq"] + 1}
        values[row["id"]] = context.cipher.encrypt_row(new[0].job, row["id"], content)
        state = RunState(content["state"])
        accepted_at = row["inserted_at"].isoformat()
        history.append(
            build_events([row], "replaced", state, now, principal=new[0].dispatched_by, accepted_at=accepted_at)
        )
    update_runs(connection, values)
    delete_rows(connection, dependencies, ({"dependent_id": run_id} for run_id in values))
    attempted = {row["id"]: row for row, _ in replacements if row["attempt"]}
    if attempted:
        changed = {row["id"] for row, new in replacements if row["payload"] != new[1]["payload"]}
        _detach_attempts(context, connection, attempted, changed)
    record_events(connection, *history)


def _build_replacement(duplicate: Row, new: NewRun, now: datetime) -> dict[str, Any]:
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
    return content | {
        "state": state.value,
        "order_at": None,
        "order_inserted_at": None,
        "root_traceparent": None,
        "failures": 0,
        "lost_attempts": 0,
        "forgiven_losses": 0,
        "first_inserted_at": first_inserted_at,
    }


def _detach_attempts(
    context: StoreContext, connection: Connection, replaced: Mapping[str, Row], changed: Collection[str]
) -> None:
    """Keep the attempts of replaced runs in their traces, and withhold what may quote a changed payload."""
    query = select(*attempts.c["run_id", "number", "error", "trace_id"], attempts.c.log.is_not(None).label("has_log"))
    changes: list[Change] = []
    for attempt in map(context.cipher.decrypt_row, fetch_among(connection, query, attempts.c.run_id, replaced)):
        run = replaced[attempt["run_id"]]
        values: dict[str, Any] = {}
        if attempt["trace_id"] is None:  # The attempt belongs to its run's trace, which has just changed.
            values["trace_id"] = parse_trace_id(run["traceparent"])
        if run["id"] in changed:
            error = _withhold_error(attempt["error"])
            if error != attempt["error"] or attempt["has_log"]:
                values |= {"error": context.cipher.encrypt(run["job"], run["id"], error, "error"), "log": None}
        changes.append(({"run_id": run["id"], "number": attempt["number"]}, values))
    update_rows(connection, attempts, changes)


def _withhold_error(error: str | None) -> str | None:
    try:
        return encode_error(withhold_message(decode_error(error or ""), _WITHHELD))
    except PayloadInvalid:  # The error is missing, corrupt, or encrypted with an unknown key.
        return None


def find_replaceable(connection: Connection, duplicates: Iterable[Row]) -> set[str]:
    """Return the IDs of the runs that are waiting and have not recorded any steps."""
    waiting = {row["id"] for row in duplicates if row["state"] in WAITING}
    return waiting - find_journaled(connection, waiting)


def acquire_unique_keys(context: StoreContext, connection: Connection, wanted: Sequence[NewRun]) -> dict[str, str]:
    """Give locked runs the unique keys in these rows, whose digests include their periods.

    Returns:
        The ID of the key's holder for each run that remains unchanged, by run ID. It is
            empty if the holder is unknown.
    """
    conflicts = _find_conflicts(context, connection, wanted)
    free = {row["id"]: {"unique_digest": row["unique_digest"]} for _, row in wanted if row["id"] not in conflicts}
    try:
        if free:
            with connection.begin_nested():
                update_runs(connection, free)
    except IntegrityError:  # Another transaction has just taken one of the keys.
        if len(wanted) == 1:
            return _find_conflicts(context, connection, wanted) or dict.fromkeys(free, "")
        half = len(wanted) // 2
        return acquire_unique_keys(context, connection, wanted[:half]) | acquire_unique_keys(
            context, connection, wanted[half:]
        )
    return conflicts


def _find_conflicts(context: StoreContext, connection: Connection, wanted: Sequence[NewRun]) -> dict[str, str]:
    stored = fetch_holders(context, connection, "unique_digest", dict(enumerate(wanted)))
    holders: dict[object, str] = {}
    conflicts: dict[str, str] = {}
    for index, (envelope, row) in enumerate(wanted):
        holder_id = holders.setdefault(
            (envelope.tenant or "", envelope.job, row["unique_digest"]), stored.get(index, row)["id"]
        )
        if holder_id != row["id"]:
            conflicts[row["id"]] = holder_id
    return conflicts


def describe_as_dispatch(context: StoreContext, row: Row, payload: str) -> NewRun:
    """Describe a stored unique run as a dispatch.

    Raises:
        PayloadInvalid: The run's row is corrupt.
        InvalidOption: The run's options are no longer valid.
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
    return envelope, envelope_to_row(envelope)


def start_unique(
    context: StoreContext, connection: Connection, new: Sequence[NewRun], values: Mapping[str, Row], now: datetime
) -> dict[str, str]:
    """Acquire the unique keys of runs whose dependencies have finished.

    A run that gets its key is updated with its `values`.

    Returns:
        The ID of the duplicate that does the work instead, by the ID of each other run.
    """
    for envelope, row in new:
        row["unique_digest"] = digest_at(row["unique_digest"], envelope.unique, now)
    lock_started_duplicates(context, connection, new)
    pending = {row["id"]: (envelope, row) for envelope, row in new}
    duplicate_ids: dict[str, str] = {}
    while pending:  # A duplicate may finish before it is locked.
        conflicts = acquire_unique_keys(context, connection, list(pending.values()))
        started = [pending.pop(run_id) for run_id in list(pending) if run_id not in conflicts]
        update_runs(connection, {row["id"]: values[row["id"]] for _, row in started})
        supersede(context, connection, started)
        duplicates = lock_duplicates(context, connection, pending)
        duplicate_ids |= {run_id: row["id"] for run_id, row in duplicates.items()}
        pairs = [(row, pending.pop(run_id)) for run_id, row in duplicates.items()]
        pairs = [(row, run) for row, run in pairs if Unique.from_json(run[0].unique).on_conflict == "replace"]
        replaceable = find_replaceable(connection, (row for row, _ in pairs))
        replace(context, connection, [(row, run) for row, run in pairs if row["id"] in replaceable])
    return duplicate_ids


def yield_to_newer_run(fence: Fence, connection: Connection) -> bool:
    """Mark a running run as superseded if a newer run holds its unique key.

    A superseded run is not queued again. The newer run's dispatch normally marks it,
    but a dispatch in a user transaction under REPEATABLE READ cannot see a run that
    started after the transaction's snapshot.

    Returns:
        `True` if the run was superseded.
    """
    other = runs.alias()
    same_scope = (other.c[name] == runs.c[name] for name in ("namespace", "tenant", "job"))
    holds_key = other.c.unique_digest == func.replace(runs.c.unique_digest, id_text(runs.c.id), "q")
    query = (
        select(runs.c.id)
        .join(other, and_(*same_scope, holds_key, other.c.id != runs.c.id))
        .where(*fence_conditions(fence))
    )
    is_taken = connection.execute(query).first() is not None
    if is_taken:
        connection.execute(update(runs).where(*fence_conditions(fence)).values(unique_digest=None, reason=SUPERSEDED))
    return is_taken
