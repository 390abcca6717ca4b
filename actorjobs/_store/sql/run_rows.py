"""Convert stored rows to runs, attempts, and envelopes.

A column is read if `Run` has a field of the same name. `row_to_run` takes untyped values,
because building a `RunRow` first would slow down every list of runs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from typing import Any, TypeVar, cast

from actorjobs._codec import decode_frames
from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.run import (
    Attempt,
    Envelope,
    ErrorInfo,
    Outcome,
    Run,
    RunState,
    parse_trace_id,
)
from actorjobs._model.unset_fields import is_bitmap
from actorjobs._store.records import RunSummary
from actorjobs._store.schema.columns import (
    JsonText,
    Values,
)
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.sql.attempt_rows import (
    NO_FIRST_SUCCESS,
)
from actorjobs._store.sql.corruption import from_json, read_json, read_json_column, read_sanitized, sanitize_row
from actorjobs._store.sql.run_types import RUN_COLUMNS, RunId, RunRow, SummaryRow
from actorjobs.errors import PayloadInvalid

R = TypeVar("R", bound=RunId)

_RUN_FIELDS = {field.name for field in fields(Run)} - NO_FIRST_SUCCESS.keys()
_JSON_TYPES = {"payload": object, "first_payload": object, "result": object, "tags": list}
_JSON_COLUMNS = {name: _JSON_TYPES.get(name, dict) for name in RUN_COLUMNS if isinstance(runs.c[name].type, JsonText)}
_PLAIN_COLUMNS = [name for name in RUN_COLUMNS if name in _RUN_FIELDS and name not in _JSON_COLUMNS]
OMITTED = "omitted"
"""The placeholder for a large value that a query has left out. It is not valid JSON."""
_FINISHED_AT_FIELDS = {
    RunState.SUCCEEDED: "completed_at",
    RunState.DEAD_LETTERED: "failed_at",
    RunState.CANCELED: "canceled_at",
    RunState.EXPIRED: "expired_at",
}


def row_to_run(row: Values, finished_attempts: Sequence[Attempt] = (), script: str | None = None) -> Run:
    """Build a run from its row and its finished attempts.

    Invalid values are reported in `Run.corruption`.
    """
    row, corruption = sanitize_row(runs, row)
    values = {name: row[name] for name in _PLAIN_COLUMNS}
    for name, kind in _JSON_COLUMNS.items():
        if row[name] is None:
            value = None
        elif row[name] == OMITTED:
            value = None
            values["omitted"] = (*values.get("omitted", ()), name)
        else:
            value = read_json_column(row, name, kind, corruption)
        if type(value) is dict and is_encrypted(row[name]):
            values["missing_key"] = parse_key_id(row[name])
            notice = f"this process lacks the key {values['missing_key']}"
            value = {**cast("Values", value), "$encrypted": notice} if name in ("payload", "result") else None
        if name in _RUN_FIELDS:
            values[name] = value
    # The value is kept, because `None` would mean that every field is set.
    if row["unset_fields"] is not None and not is_bitmap(row["unset_fields"]):
        corruption.append("unset_fields is not a bitmap")
    state = values["state"] = RunState(row["state"])
    if state in _FINISHED_AT_FIELDS:
        values[_FINISHED_AT_FIELDS[state]] = row["finished_at"]
    elif state is RunState.RUNNING:
        values["attempted_at"] = row["claimed_at"]
    values["tenant"] = row["tenant"] or None
    if row["timeout"] is None:
        values["timeout"] = row["attempt_timeout"]
    values["constructor_args"] = values["constructor_args"] or {}
    values["meta"] = values["meta"] or {}
    values["tags"] = tuple([tag for tag in values["tags"] or () if isinstance(tag, str)])
    return Run(
        **values,
        errors=tuple([attempt.error for attempt in finished_attempts if attempt.error is not None]),
        script=script,
        trace_id=parse_trace_id(row["root_traceparent"] or row["traceparent"]),
        limits=PartitionKey.parse(row["partition_key"]).limit_keys,
        corruption="; ".join(corruption) or None,
    )


def may_have_errors(row: Values) -> bool:
    """Return `False` if a run's row shows that none of its attempts has an error."""
    if row["reason"]:
        return True
    if row["attempt"] == 1:
        return row["state"] not in (RunState.RUNNING, RunState.SUCCEEDED)
    return bool(row["attempt"] != 0)


def follow_links(rows: Mapping[str, R], start: R, get_link: Callable[[R], str | None]) -> dict[str, R]:
    """Return a run and the runs in `rows` that its link leads to, transitively and by ID."""
    found: dict[str, R] = {}
    run: R | None = start
    while run is not None and run.id not in found:
        found[run.id] = run
        run = rows.get(get_link(run) or "")
    return found


def read_error(text: str | None) -> dict[str, Any]:
    """Return the name, message, stack, and frames of an attempt's or a step's stored error.

    The result is empty if there is no error.
    """
    if text is None:
        return {}
    stored: Mapping[str, Any] = read_json(text, dict) or {}
    details = {name: str(stored.get(name, "")) for name in ("name", "message", "stack")}
    if not details["name"]:
        return {"name": "Corrupt", "message": "The stored error cannot be read."}
    if is_encrypted(text):
        details["message"] = str(missing_key_error(parse_key_id(text)))
    return {**details, "frames": decode_frames(stored.get("frames"))}


def read_hidden_fields(text: str | None) -> tuple[str, ...]:
    """Parse a row's `hidden_fields`. If they are corrupt, the whole value is hidden."""
    if text is None:
        return ()
    names: list[object] | None = read_json(text, list)
    if names is None:
        return ("",)
    return tuple(map(str, names))


def row_to_attempt(row: Values, trace_id: str | None) -> Attempt:
    """Build a finished attempt from its row, falling back to the dispatch's `trace_id`."""
    row, _ = sanitize_row(attempts, row)
    copied = ("run_id", "number", "started_at", "ended_at", "worker", "actor", "span_id")
    origin = {"attempt": row["number"], "attempt_by": row["worker"], "attempted_at": row["started_at"]}
    error = read_error(row["error"])
    return Attempt(
        **{name: row[name] for name in copied},
        outcome=Outcome(row["outcome"]),
        error=ErrorInfo(**error, **origin) if error else None,
        trace_id=row["trace_id"] or trace_id,
    )


def current_attempt(run: Run) -> Attempt:
    """Build the current attempt of a running run, which has no attempt row yet."""
    return Attempt(
        run_id=run.id,
        number=run.attempt,
        outcome=Outcome.RUNNING,
        started_at=run.claimed_at,
        ended_at=None,
        worker=run.claimed_by,
        actor=None,
        error=None,
        trace_id=None,  # The attempt may have started a trace, which only its settlement records.
        span_id=None,
    )


_NOT_REPLAYED = {
    "id",
    "attempt",
    "expires_in",
    "partition_key",
    "costs",
    "batch",
    "is_intermediate",
    "idempotency_key",
    "work_key",
    "replay_of",
}
_REPLAYED = [name for name in Envelope.model_fields if name in runs.c and name not in _NOT_REPLAYED]


def row_to_envelope(row: RunRow) -> Envelope:
    """Build a new envelope that replays a run with its original dispatch options.

    Raises:
        EncryptionKeyMissing: The run cannot be decrypted.
        PayloadInvalid: The row is corrupt.
    """
    stored = row.to_values()
    run = row_to_run(stored)
    if run.missing_key is not None:
        raise missing_key_error(run.missing_key)
    if run.corruption is not None:
        raise PayloadInvalid(
            f"Run {run.id} is corrupt ({run.corruption}). Fix its row, or dispatch the job again and delete this run."
        )
    values = {name: getattr(run, name) if name in _RUN_FIELDS else stored[name] for name in _REPLAYED}
    values["constructor_args"] = dict(run.constructor_args)
    values["meta"] = dict(run.meta)
    values["retry"] = from_json(row.retry)
    values["timeout"] = row.timeout  # Only an override is replayed.
    values["expires_in"] = None  # Like a retry, a replay does not expire, even by `JobDefaults`.
    return Envelope(**values, replay_of=run.id, work_key=row.work_key or run.id)


def parse_envelope(stored: object) -> Envelope:
    """Validate the stored envelope of a callback or a schedule.

    Unknown fields are ignored like unknown columns, because the next release may have
    written them during a rolling upgrade.

    Raises:
        ValidationError: The envelope is corrupt.
    """
    if isinstance(stored, dict):
        stored = {name: value for name, value in cast("Values", stored).items() if name in Envelope.model_fields}
    return Envelope.model_validate(stored)


def row_to_summary(stored: SummaryRow) -> RunSummary:
    [row] = read_sanitized(SummaryRow, runs, [vars(stored)])
    return RunSummary(
        run_id=row.id,
        job=row.job,
        queue=row.queue,
        tenant=row.tenant or None,
        batch=row.batch,
        state=RunState(row.state),
        attempt=row.attempt,
        seq=row.seq,
        is_cancel_requested=row.is_cancel_requested,
    )
