"""Acquire and transfer the unique keys of runs.

A unique index on `unique_digest` decides which run holds a unique key. A blocked run
does not acquire its key until it is unblocked, because its payload may be incomplete
until then.

The digest of a run that is unique only while queued ends with "q". A claim replaces the
"q" with the run's ID, which frees the key for a newer run. The run never takes it back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, NamedTuple, TypeVar

from sqlalchemy import Connection
from sqlalchemy.exc import IntegrityError

from actorjobs._codec import decode, decode_error, encode, encode_error
from actorjobs._codec.encryption import check_decrypted
from actorjobs._codec.error_info import withhold_message
from actorjobs._jobs.options.unique import Unique, may_replace
from actorjobs._jobs.versions.links import add_defaults
from actorjobs._model.lifecycle import advance
from actorjobs._model.payload_fingerprint import build_fingerprint
from actorjobs._model.refusals import HELD_KEY
from actorjobs._model.retry import find_deadline_start
from actorjobs._model.run import Envelope, RunState, Transition, get_payload, parse_trace_id
from actorjobs._model.unique_digest import DigestKind, UniqueDigest
from actorjobs._store import states
from actorjobs._store.context import StoreContext, build_events, record_events
from actorjobs._store.dependencies.duplicate_waits import find_awaited_duplicates, record_duplicate_waits
from actorjobs._store.dependencies.graph import find_journaled
from actorjobs._store.dependencies.links import protect_joined_links
from actorjobs._store.schema.bulk import (
    Change,
    delete_rows,
    fetch_among,
    update_all,
    update_rows,
    update_runs,
)
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import attempts, dependencies
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.search.history import fetch_manual_retries
from actorjobs._store.sql.corruption import read_json
from actorjobs._store.sql.new_rows import NewRow, NewRun, add_timestamps, digest_at, envelope_to_row
from actorjobs._store.sql.run_rows import row_to_envelope
from actorjobs._store.sql.run_types import KeyedRun, RunRow
from actorjobs._store.uniqueness.deferral import catch_up, restore_timing
from actorjobs._store.versions.keys import WantedKey, fetch_holders, fetch_holders_of_keys
from actorjobs.errors import DuplicateRun, PayloadInvalid

K = TypeVar("K")

PRESERVED_COLUMNS = (
    "id",
    "tenant",
    "batch",
    "is_intermediate",
    "idempotency_key",
    "fingerprint",
    "unique_digest",
)
"""The columns that a run keeps when another dispatch replaces it.

The attempt number also keeps counting, because it is the fencing token against an old
attempt that may still be running.
"""
_WITHHELD = "The message was removed, because another dispatch has replaced the payload. See the worker's log."


@dataclass(frozen=True)
class UniqueHolder(KeyedRun):
    """A run that holds the unique key of a dispatch."""

    parent: str | None
    is_shared: bool | None

    def becomes_shared(self, new: NewRow, *, replaces: bool = False) -> bool:
        """Return `True` if absorbing a dispatch leaves the run with a batch or a parent that is not its only owner."""
        parent = new["parent"] if replaces else self.parent
        if self.is_shared or self.is_finished or (self.batch is None and parent is None):
            return False
        if self.batch is not None or new["batch"] is not None:
            return self.batch != new["batch"]
        return self.parent != new["parent"]


@dataclass(frozen=True)
class Duplicate(UniqueHolder):
    """A locked run that holds the unique key of a dispatch, which may replace it."""

    seq: int
    version: int
    payload: str
    constructor_args: str | None
    work_key: str | None
    traceparent: str | None
    first_inserted_at: datetime | None
    available_at: datetime


@dataclass(frozen=True)
class _EarlierAttempt(TypedRow):
    run_id: str
    number: int
    error: str | None
    trace_id: str | None
    has_log: bool


_EARLIER_ATTEMPTS = _EarlierAttempt.select(attempts, has_log=attempts.c.log.is_not(None))


def has_released_key(run: RunRow) -> bool:
    """Return `True` if a run is unique only while queued, and has started."""
    rule = read_json(run.uniqueness_config, dict)
    return bool(run.attempt) and rule is not None and rule.get("while_") == "queued"


def lock_duplicates(context: StoreContext, connection: Connection, new: Mapping[K, NewRun]) -> dict[K, Duplicate]:
    """Lock and return the runs that hold the unique keys of new runs, for `replace`."""
    return fetch_holders(context, connection, Duplicate, "unique_digest", new, lock=True, latest=True)


def convert_holders(context: StoreContext, connection: Connection, new: Iterable[NewRun]) -> None:
    """Give the keys of replacing dispatches to the waiting runs that have them with the other `while_`.

    The kind of a key is part of its digest, and the default kind differs between a job's rule
    and a `JobRef`'s, and between releases. Without this, the older payload could be applied last.
    """
    replacing = [run for run in new if run.row["unique_digest"] and _may_bring_newer_payload(run.envelope)]
    other_keys: dict[int, WantedKey] = {}
    for index, (envelope, row) in enumerate(replacing):
        other_kind = DigestKind.ACTIVE if row["latest_key"] else DigestKind.QUEUED
        digest = UniqueDigest.parse(row["unique_digest"] or "")._replace(holder=other_kind)
        other_keys[index] = WantedKey(envelope, str(digest))
    # There is rarely such a run, and a locking read of a missing key would block inserts on MySQL.
    found = fetch_holders_of_keys(context, connection, KeyedRun, "unique_digest", other_keys)
    waiting = {index: run for index, run in found.items() if run.is_waiting}
    if not waiting:
        return
    locked = context.fetch_by_id(connection, Duplicate, (run.id for run in waiting.values()), lock=True)
    replaceable = find_replaceable(connection, locked.values())
    converted: dict[str, NewRun] = {}
    for index, run in waiting.items():
        if run.id in replaceable and locked[run.id].unique_digest == run.unique_digest:
            envelope, row = replacing[index]
            converted[run.id] = NewRun(envelope, {**row, "id": run.id})
    acquire_unique_keys(context, connection, list(converted.values()))


def _may_bring_newer_payload(envelope: Envelope) -> bool:
    if not may_replace(envelope):
        return False
    rule = Unique.from_json(envelope.unique)
    return rule.by is not None and rule.period is None


def release_overdue(context: StoreContext, connection: Connection, duplicates: Mapping[K, KeyedRun]) -> set[K]:
    """Free the keys of the runs that are past their expiry time or deadline, and return the dispatches to repeat."""
    limited = [run for run in duplicates.values() if run.expires_at or _get_deadline(context, run)]
    if not limited:
        return set()
    now = context.now(connection)
    overdue = _find_overdue(context, connection, limited, now)
    locked = context.fetch_by_id(connection, KeyedRun, overdue, lock=True)
    still_overdue = _find_overdue(context, connection, locked.values(), now)
    update_all(connection, still_overdue, unique_digest=None)
    return {index for index, run in duplicates.items() if run.id in overdue}


def _get_deadline(context: StoreContext, run: KeyedRun) -> float | None:
    job = context.jobs.definitions.get(run.job)
    if job is None or run.is_finished:
        return None
    return job.deadline


def _find_overdue(context: StoreContext, connection: Connection, rows: Collection[KeyedRun], now: datetime) -> set[str]:
    overdue = {run.id for run in rows if run.is_past_expiry(now)}
    older_than_deadline: list[tuple[KeyedRun, float]] = []
    for run in rows:
        deadline = _get_deadline(context, run)
        if deadline and (now - run.inserted_at).total_seconds() >= deadline:
            older_than_deadline.append((run, deadline))
    # A manual retry may have restarted the deadline.
    retries = fetch_manual_retries(connection, [run.id for run, _ in older_than_deadline])
    for run, deadline in older_than_deadline:
        start = find_deadline_start(retries[run.id], run.inserted_at, deadline)
        if (now - start).total_seconds() >= deadline:
            overdue.add(run.id)
    return overdue


def replace(
    context: StoreContext,
    connection: Connection,
    replacements: Sequence[tuple[Duplicate, NewRun]],
    deferred_at: Mapping[str, datetime] | None = None,
) -> None:
    """Overwrite locked, waiting runs with new dispatches, as if they had just been accepted.

    If a run is replaced several times, the last dispatch wins. `deferred_at` has the
    dispatch time of each deferred run among the new runs, by run ID.
    """
    if not replacements:
        return
    now = context.now(connection)
    values: dict[str, Values] = {}
    seqs: dict[str, int] = {}
    due_times = {duplicate.id: duplicate.available_at for duplicate, _ in replacements}
    history: list[list[Values]] = []
    changed: set[str] = set()
    for duplicate, new in replacements:
        envelope, row = new
        state = advance(RunState(duplicate.state), Transition.REPLACE)
        seqs[duplicate.id] = seqs.get(duplicate.id, duplicate.seq) + 1
        if _has_same_arguments(duplicate, row):
            work_key = duplicate.work_key
        else:
            changed.add(duplicate.id)
            # A service that has seen the old key would ignore the new payload.
            work_key = row["work_key"] or envelope.id
        due_at = due_times[duplicate.id]
        if deferred_at and row["id"] in deferred_at:
            content = dict(catch_up(_build_replacement(duplicate, new, due_at, deferred_at[row["id"]]), now))
        else:
            content = _build_replacement(duplicate, new, due_at, now)
        due_times[duplicate.id] = content["available_at"]
        content |= {**states.admitted(due_times[duplicate.id], seqs[duplicate.id], state), "work_key": work_key}
        values[duplicate.id] = context.cipher.encrypt_row(envelope.job, duplicate.id, content)
        accepted_at = duplicate.inserted_at.isoformat()
        history.append(
            build_events([duplicate], "replaced", state, now, principal=envelope.dispatched_by, accepted_at=accepted_at)
        )
    update_runs(connection, values)
    delete_rows(connection, dependencies, ({"dependent_id": run_id} for run_id in values))
    attempted = {duplicate.id: duplicate for duplicate, _ in replacements if duplicate.attempt}
    if attempted:
        _detach_attempts(context, connection, attempted, changed)
    record_events(connection, *history)


def _build_replacement(duplicate: Duplicate, new: NewRun, due_at: datetime, now: datetime) -> dict[str, Any]:
    """Return the values of a new dispatch, and those that clear the duplicate's progress.

    `due_at` is the duplicate's due time after any earlier replacements.
    """
    dispatched = add_timestamps(new, now, lambda at: at)
    content = {name: value for name, value in dispatched.items() if name not in PRESERVED_COLUMNS}
    content |= dict.fromkeys(("result", "result_details"))
    content |= dict.fromkeys(("progress", "progress_at", "checkpoint", "cancel_requested_at", "reason"))
    first_inserted_at = duplicate.first_inserted_at or duplicate.inserted_at
    max_wait = Unique.from_json(new.envelope.unique).max_wait
    if max_wait is not None and not new.envelope.after:
        latest_due_at = max(now, due_at, first_inserted_at + timedelta(seconds=max_wait))
        content["available_at"] = min(content["available_at"], latest_due_at)
    return content | {
        "order_at": None,
        "order_inserted_at": None,
        "root_traceparent": None,
        "abandoned_on": None,
        "is_overtaken": None,
        "is_out_of_order": None,
        "failures": 0,
        "lost_attempts": 0,
        "forgiven_losses": 0,
        "first_inserted_at": first_inserted_at,
    }


def _has_same_arguments(stored: Duplicate, new: NewRow) -> bool:
    """Compare the payloads and constructor arguments of two rows, ignoring the order of keys."""
    try:
        stored_hash = _hash_arguments(stored.version, stored.payload, stored.constructor_args)
        return stored_hash == _hash_arguments(new["version"], new["payload"], new["constructor_args"])
    except PayloadInvalid:  # The stored row is corrupt, or encrypted with an unknown key.
        return False


def _hash_arguments(version: int, payload: str, constructor_args: str | None) -> str:
    return build_fingerprint([version, decode(payload), decode(constructor_args or "{}")], None)


def _detach_attempts(
    context: StoreContext, connection: Connection, replaced: Mapping[str, Duplicate], changed: Collection[str]
) -> None:
    """Keep the attempts of replaced runs in their traces, and withhold what may quote a changed payload."""
    rows = context.decrypt_rows(fetch_among(connection, _EARLIER_ATTEMPTS, attempts.c.run_id, replaced))
    changes: list[Change] = []
    for attempt in _EarlierAttempt.read_all(rows):
        run = replaced[attempt.run_id]
        values: dict[str, Any] = {}
        if attempt.trace_id is None:  # The attempt belongs to its run's trace, which has just changed.
            values["trace_id"] = parse_trace_id(run.traceparent)
        if run.id in changed:
            error = _withhold_error(attempt.error)
            if error != attempt.error or attempt.has_log:
                values |= {"error": context.cipher.encrypt(run.job, run.id, error, "error"), "log": None}
        changes.append(({"run_id": run.id, "number": attempt.number}, values))
    update_rows(connection, attempts, changes)


def _withhold_error(error: str | None) -> str | None:
    try:
        return encode_error(withhold_message(decode_error(error or ""), _WITHHELD))
    except PayloadInvalid:  # The error is missing, corrupt, or encrypted with an unknown key.
        return None


def find_replaceable(connection: Connection, duplicates: Iterable[Duplicate]) -> set[str]:
    """Return the IDs of the runs that are waiting and have not recorded any steps."""
    waiting = {run.id: run for run in duplicates if run.is_waiting}
    candidates = [run.id for run in waiting.values() if run.attempt]
    return waiting.keys() - find_journaled(connection, candidates)


def acquire_unique_keys(context: StoreContext, connection: Connection, wanted: Sequence[NewRun]) -> dict[str, str]:
    """Give locked runs the unique keys in these rows, whose digests include their periods.

    Returns:
        The ID of the key's holder for each run that remains unchanged, by run ID. It is
            empty if the holder is unknown.
    """
    conflicts = find_conflicts(context, connection, wanted)
    free: dict[str, Values] = {}
    for _, row in wanted:
        if row["id"] not in conflicts:
            free[row["id"]] = {"unique_digest": row["unique_digest"], "latest_key": row["latest_key"]}
    try:
        if free:
            with connection.begin_nested():
                update_runs(connection, free)
    except IntegrityError:  # Another transaction has just taken one of the keys.
        if len(wanted) == 1:
            return find_conflicts(context, connection, wanted) or dict.fromkeys(free, "")
        half = len(wanted) // 2
        conflicts = acquire_unique_keys(context, connection, wanted[:half])
        conflicts |= acquire_unique_keys(context, connection, wanted[half:])
    return conflicts


def find_conflicts(context: StoreContext, connection: Connection, wanted: Sequence[NewRun]) -> dict[str, str]:
    """Return the holder of each unique key that these runs cannot acquire, by run ID."""
    stored = fetch_holders(context, connection, KeyedRun, "unique_digest", dict(enumerate(wanted)))
    holders: dict[object, str] = {}
    conflicts: dict[str, str] = {}
    for index, (envelope, row) in enumerate(wanted):
        key = (envelope.tenant or "", envelope.job, row["unique_digest"])
        # If the key is free, the first run that wants it becomes its holder.
        holder_id = holders.setdefault(key, stored[index].id if index in stored else row["id"])
        if holder_id != row["id"]:
            conflicts[row["id"]] = holder_id
    return conflicts


def describe_as_dispatch(run: RunRow) -> NewRun:
    """Describe a stored unique run as a dispatch.

    Raises:
        PayloadInvalid: The run's row is corrupt.
        InvalidOption: The run's options are no longer valid.
    """
    rule = decode(run.uniqueness_config or "")
    replay = row_to_envelope(run)
    # A chain link's stored payload omits the defaults of any fields that the previous
    # link's result may fill.
    full_payload = add_defaults(get_payload(replay), rule.get("defaults", {}))
    overrides = {
        "id": run.id,
        "partition_key": run.partition_key,
        "replay_of": None,
        "unique": rule,
        **full_payload.to_fields(),
    }
    envelope = restore_timing(replay.model_copy(update=overrides), run.inserted_at)
    return NewRun(envelope, envelope_to_row(envelope))


def describe_with_key(run: RunRow) -> NewRun:
    """Describe a stored unique run as a dispatch with its original key, which includes its period."""
    check_decrypted(run.payload, run.constructor_args)
    new = describe_as_dispatch(run)
    new.row["unique_digest"] = digest_at(new.row["unique_digest"], new.envelope.unique, run.inserted_at)
    return new


def inherit_unique_key(replay: NewRun, failed: RunRow) -> NewRow:
    """Return the row of an unedited replay, with the unique key that a retry of the failed run would acquire.

    The envelope gets no rule, because a duplicate refuses a replay, whatever `on_conflict` says.
    A "keep the latest" replay needs no key, because it inherits its position.
    """
    if not failed.is_unique or failed.latest_key or has_released_key(failed) or replay.envelope.unique is not None:
        return replay.row
    if replay.envelope.after:  # It acquires the key once it is unblocked.
        return {**replay.row, "uniqueness_config": failed.uniqueness_config}
    original = describe_with_key(failed)
    rule = dict(original.envelope.unique or {})
    if rule.get("period"):  # If the replay fails too, its recovery needs the same period.
        rule.setdefault("at", failed.inserted_at.timestamp())
    return {**replay.row, "uniqueness_config": encode(rule), "unique_digest": original.row["unique_digest"]}


def held_key_error(run_id: str, wanted: NewRow, holder_id: str) -> DuplicateRun:
    """Return the error for a run that cannot continue, because another run holds the key in `wanted`."""
    advice = "Wait for the other run to finish."
    if UniqueDigest.parse(wanted["unique_digest"] or "").period is not None:
        advice = "A run that succeeds keeps the key of its period. To repeat the work, dispatch it in a later period."
    message = f"Run {run_id} needs a unique key that run {holder_id} holds. {advice}"
    return HELD_KEY.attach(DuplicateRun(message, run_id=holder_id))


class UniqueStart(NamedTuple):
    """The runs that did not acquire their unique keys when their dependencies had finished."""

    duplicate_ids: dict[str, str]
    """The ID of the duplicate that does the work instead, by run ID."""
    blocked_ids: set[str]
    """The runs that stay blocked until a duplicate has finished."""


def _must_wait(new: NewRun, duplicate: Duplicate, awaited_id: str | None) -> bool:
    """Return `True` if a duplicate may have started before the dependencies of a run had finished.

    `awaited_id` is the duplicate that the run has already waited for, if any.
    """
    if not duplicate.attempt or Unique.from_json(new.envelope.unique).period is not None:
        return False
    # On a busy key, another run can take the key and start before the waiting run is checked
    # again, every time. A claim needs the key, so that first attempt began after the awaited run
    # had lost the key, and sees the writes of the dependencies. It can't take a new payload, though.
    is_next_holder = awaited_id not in (None, duplicate.id) and duplicate.is_running and duplicate.attempt == 1
    return not is_next_holder or may_replace(new.envelope)


def start_unique(
    context: StoreContext,
    connection: Connection,
    new: Sequence[NewRun],
    values: Mapping[str, Values],
    deferred_at: Mapping[str, datetime],
    now: datetime,
) -> UniqueStart:
    """Acquire the unique keys of runs whose dependencies have finished.

    A run that gets its key is updated with its `values`. Pass the runs in dispatch order.
    For `deferred_at`, see `replace`.
    """
    for envelope, row in new:
        row["unique_digest"] = digest_at(row["unique_digest"], envelope.unique, now)
    pending: dict[str, NewRun] = {run.row["id"]: run for run in new}
    duplicate_ids: dict[str, str] = {}
    awaited_before = find_awaited_duplicates(connection, pending.keys() - deferred_at.keys())
    awaited: dict[str, str] = {}
    convert_holders(context, connection, new)
    while pending:  # A duplicate may finish before it is locked.
        conflicts = acquire_unique_keys(context, connection, list(pending.values()))
        update_runs(connection, {run_id: values[run_id] for run_id in pending if run_id not in conflicts})
        pending = {run_id: run for run_id, run in pending.items() if run_id in conflicts}
        duplicates = lock_duplicates(context, connection, pending)
        for run_id in release_overdue(context, connection, duplicates):
            del duplicates[run_id]
        for run_id, duplicate in list(duplicates.items()):
            if run_id not in deferred_at and _must_wait(pending[run_id], duplicate, awaited_before.get(run_id)):
                awaited[run_id] = duplicate.id
                del duplicates[run_id], pending[run_id]
        joining = {run_id: pending.pop(run_id) for run_id in duplicates}
        replacing_ids = {run_id for run_id, run in joining.items() if may_replace(run.envelope)}
        replaceable = find_replaceable(connection, (duplicates[run_id] for run_id in replacing_ids))
        replacements: list[tuple[Duplicate, NewRun]] = []
        shared_ids: set[str] = set()
        for run_id, duplicate in duplicates.items():
            duplicate_ids[run_id] = duplicate.id
            replaces = run_id in replacing_ids and duplicate.id in replaceable
            if replaces:
                replacements.append((duplicate, joining[run_id]))
            if duplicate.becomes_shared(joining[run_id].row, replaces=replaces):
                shared_ids.add(duplicate.id)
        replace(context, connection, replacements, deferred_at)
        update_all(connection, shared_ids, is_shared=True)
        joins = [(run.id, joining[run_id].row) for run_id, run in duplicates.items() if run.is_intermediate]
        protect_joined_links(connection, joins)
    record_duplicate_waits(connection, ended=awaited_before, begun=awaited)
    return UniqueStart(duplicate_ids, set(awaited))
