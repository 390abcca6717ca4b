"""Convert stored rows to runs, attempts, and envelopes.

A column is read if `Run` has a field of the same name.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import fields
from typing import Any, cast

from actorjobs._codec import decode_frames
from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.partition_key import PartitionKey
from actorjobs._model.run import (
    Attempt,
    Envelope,
    ErrorInfo,
    Outcome,
    Run,
    RunState,
    parse_trace_id,
)
from actorjobs._store.records import RunSummary
from actorjobs._store.schema.columns import (
    JsonText,
    Values,
)
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.sql.attempt_rows import (
    NO_FIRST_SUCCESS,
)
from actorjobs._store.sql.corruption import from_json, read_json_column, sanitize_row
from actorjobs.errors import PayloadInvalid

_RUN_FIELDS = {field.name for field in fields(Run)} - NO_FIRST_SUCCESS.keys()
_JSON_TYPES = {"payload": object, "first_payload": object, "result": object, "tags": list}
RUN_COLUMNS = [sys.intern(f"{column.name}") for column in runs.c]
"""The column names of the runs table, as interned strings.

SQLAlchemy uses a subclass of `str` for names. Such names are slow as keyword arguments,
because Python compares each of them with every parameter name.
"""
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


def follow_links(rows: Mapping[str, Values], run: Values | None, link: str) -> dict[str, Values]:
    """Return a run and the runs in `rows` that its `link` column leads to, by ID."""
    found: dict[str, Values] = {}
    while run is not None and run["id"] not in found:
        found[run["id"]] = run
        run = rows.get(run[link])
    return found


def read_error(row: Values) -> dict[str, Any]:
    """Return the name, message, stack, and frames of an attempt's or a step's error.

    The result is empty if the row has no error.
    """
    if row["error"] is None:
        return {}
    corruption: list[str] = []
    stored: Mapping[str, Any] = read_json_column(row, "error", dict, corruption) or {}
    details = {name: str(stored.get(name, "")) for name in ("name", "message", "stack")}
    if not details["name"]:
        return {"name": "Corrupt", "message": "The stored error cannot be read."}
    if is_encrypted(row["error"]):
        details["message"] = str(missing_key_error(parse_key_id(row["error"])))
    return {**details, "frames": decode_frames(stored.get("frames"))}


def read_names(row: Values) -> tuple[str, ...]:
    """Return a row's `hidden_fields`. If they are corrupt, the whole value is hidden."""
    corruption: list[str] = []
    names: list[object] = read_json_column(row, "hidden_fields", list, corruption) or []
    return ("",) if corruption else tuple(map(str, names))


def row_to_attempt(row: Values, trace_id: str | None) -> Attempt:
    """Build a finished attempt from its row, falling back to the dispatch's `trace_id`."""
    row, _ = sanitize_row(attempts, row)
    copied = ("run_id", "number", "started_at", "ended_at", "worker", "actor", "span_id")
    origin = {"attempt": row["number"], "attempt_by": row["worker"], "attempted_at": row["started_at"]}
    error = read_error(row)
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
    "deduplication_key",
    "replay_of",
}
_REPLAYED = [name for name in Envelope.model_fields if name in runs.c and name not in _NOT_REPLAYED]


def row_to_envelope(row: Values) -> Envelope:
    """Build a new envelope that replays a run with its original dispatch options.

    Raises:
        EncryptionKeyMissing: The run cannot be decrypted.
        PayloadInvalid: The row is corrupt.
    """
    run = row_to_run(row)
    if run.missing_key is not None:
        raise missing_key_error(run.missing_key)
    if run.corruption is not None:
        raise PayloadInvalid(
            f"Run {run.id} is corrupt ({run.corruption}). Fix its row, or dispatch the job again and delete this run."
        )
    values = {name: getattr(run, name) if name in _RUN_FIELDS else row[name] for name in _REPLAYED}
    values |= {"constructor_args": dict(run.constructor_args), "meta": dict(run.meta), "retry": from_json(row["retry"])}
    values["timeout"] = row["timeout"]  # Only an override is replayed.
    return Envelope(**values, replay_of=run.id, deduplication_key=row["deduplication_key"] or run.id)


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


SUMMARY_COLUMNS = ("id", "job", "queue", "tenant", "batch", "state", "attempt", "seq", "cancel_requested_at")


def row_to_summary(row: Values) -> RunSummary:
    row, _ = sanitize_row(runs, row)
    return RunSummary(
        run_id=row["id"],
        job=row["job"],
        queue=row["queue"],
        tenant=row["tenant"] or None,
        batch=row["batch"],
        state=RunState(row["state"]),
        attempt=row["attempt"],
        seq=row["seq"],
        is_cancel_requested=row["cancel_requested_at"] is not None,
    )
