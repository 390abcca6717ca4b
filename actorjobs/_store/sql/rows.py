"""Conversion between database rows and model objects.

A column is read if `Claim` or `Run` has a field of the same name.

A row is corrupt if it has values that the store would not have written, for example
after a manual `UPDATE`. Each invalid value is replaced with a safe default and
described in a message. A corrupt row can therefore be displayed and deleted, and it
never prevents other rows from being read.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, fields, replace
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple, TypeAlias, TypedDict, TypeVar, cast

import orjson
from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Boolean, Double, Integer, Table

from actorjobs._codec import MAX_DEPTH, decode, decode_frames, encode, encode_error, error_group
from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.partition_key import PartitionKey
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.journal import Entry, MessageState, StepKind, StepState
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import (
    Attempt,
    BatchState,
    Envelope,
    ErrorInfo,
    Outcome,
    Run,
    RunState,
    parse_trace_id,
)
from actorjobs._model.timing import ScheduleState
from actorjobs._store.records import RunSummary, WorkerMetadata
from actorjobs._store.schema.columns import (
    EARLIEST,
    LATEST,
    HexBytes,
    JsonText,
    LongText,
    ShortText,
    UtcDateTime,
    to_bytes,
)
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.sql.cipher import Cipher
from actorjobs.errors import PayloadInvalid

T = TypeVar("T")

Row: TypeAlias = Mapping[Any, Any]
"""A row, keyed by column name."""


@cache
def binary_columns(table: Table) -> Sequence[str]:
    return [sys.intern(f"{column.name}") for column in table.columns if isinstance(column.type, HexBytes)]


def pack_row(table: Table, row: dict[str, Any], pack: Callable[[str], Any] = to_bytes) -> dict[str, Any]:
    """Convert a row's valid IDs and trace context with `pack` in place, and return it.

    Raw SQL needs this on databases without a UUID type.
    """
    for name in binary_columns(table):
        if text := row.get(name):
            row[name] = pack(text)
    return row


def max_bytes(values: Iterable[object]) -> int:
    """Return an upper bound for the UTF-8 size of the strings, without encoding them."""
    return sum([len(value) * (1 if value.isascii() else 4) for value in values if isinstance(value, str)])


def split_by_size(items: Iterable[T], size: Callable[[T], int], limit: int) -> Iterator[list[T]]:
    """Split items into chunks of at most `limit`. A larger item gets a chunk of its own."""
    chunk: list[T] = []
    total = 0
    for item in items:
        item_size = size(item)
        if chunk and total + item_size > limit:
            yield chunk
            chunk = []
            total = 0
        chunk.append(item)
        total += item_size
    if chunk:
        yield chunk


# --- corruption ------------------------------------------------------------------------------------------------------

MAX_INTEGER = 2**53
_ENUM_COLUMNS: Mapping[tuple[str, str], tuple[Iterable[str], str]] = {
    ("actorjobs_runs", "state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_attempts", "outcome"): (Outcome, Outcome.FAILED),
    ("actorjobs_attempts", "next_state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_steps", "kind"): (StepKind, StepKind.STEP),
    ("actorjobs_steps", "state"): (StepState, StepState.FAILED),
    ("actorjobs_messages", "state"): (MessageState, MessageState.REJECTED),
    ("actorjobs_events", "state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_batches", "state"): (BatchState, BatchState.FAILED),
    ("actorjobs_schedules", "state"): (ScheduleState, ScheduleState.ACTIVE),
}
"""The valid values of each enum column, and the fallback for any other value."""


class _Rule(NamedTuple):
    """The validation rule for the values of a column."""

    nullable: bool
    kind: Any
    fallback: Any
    """The replacement for invalid values if the column is not nullable."""
    low: Any = None
    """The exclusive lower bound for numbers and timestamps."""
    high: Any = None
    """The exclusive upper bound for numbers and timestamps."""
    choices: frozenset[str] | None = None


@cache
def _build_rules(table: Table) -> Mapping[str, _Rule]:
    rules: dict[str, _Rule] = {}
    for column in table.columns:
        nullable = bool(column.nullable)
        match column.type:
            case UtcDateTime():
                rule = _Rule(nullable, datetime, LATEST, EARLIEST, LATEST)
            case ShortText() | LongText() | HexBytes():
                choices, fallback = _ENUM_COLUMNS.get((table.name, column.name), ((), ""))
                rule = _Rule(nullable, str, fallback, choices=frozenset(map(str, choices)) or None)
            case Double():
                rule = _Rule(nullable, (float, int), 0.0, -math.inf, math.inf)
            case Boolean():
                rule = _Rule(nullable, int, False, -MAX_INTEGER, MAX_INTEGER)
            case _:
                low, high = (-1, 10) if column.name == "priority" else (-MAX_INTEGER, MAX_INTEGER)
                rule = _Rule(nullable, int, 0, low, high)
        rules[f"{column.name}"] = rule
    return rules


def sanitize_row(table: Table, row: Row) -> tuple[Row, list[str]]:
    """Return the row with invalid values replaced, and a message for each of them.

    JSON columns are not parsed here. Use `read_json_column` for them.
    """
    rules = _build_rules(table)
    replacements: dict[str, Any] = {}
    for name, value in row.items():
        rule = rules.get(name)
        if rule is not None and not (value is None and rule.nullable):
            is_valid = isinstance(value, rule.kind) and (rule.low is None or rule.low < value < rule.high)
            if not is_valid or (rule.choices is not None and value not in rule.choices):
                replacements[name] = None if rule.nullable else rule.fallback
    if not replacements:
        return row, []
    return {**row, **replacements}, [f"{name} cannot be read" for name in replacements]


def read_json_column(row: Row, name: str, kind: type, corruption: list[str]) -> Any:
    """Parse a JSON column, or return `None` if it is null or invalid.

    If the value is invalid or not of type `kind`, a message is appended to
    `corruption`.
    """
    text = row[name]
    if text is None:
        return None
    try:
        value = orjson.loads(text)
    except ValueError:
        corruption.append(f"{name} is not JSON")
        return None
    if not isinstance(value, kind):
        corruption.append(f"{name} is not a {kind.__name__}")
        return None
    if text.count("[") + text.count("{") > _MAX_STORED_DEPTH and _is_too_deep(value):
        corruption.append(f"{name} is nested more than {_MAX_STORED_DEPTH} levels deep")
        return None
    return value


_MAX_STORED_DEPTH = 2 * MAX_DEPTH
"""Twice the payload limit, because some columns nest a payload inside other values."""


def _is_too_deep(value: object) -> bool:
    level: list[Any] = [value]
    for _ in range(_MAX_STORED_DEPTH):
        containers: list[Any] = [
            node.values() if hasattr(node, "values") else node for node in level if type(node) in (dict, list)
        ]
        level = [item for container in containers for item in container]
    return bool(level)


# --- claims ----------------------------------------------------------------------------------------------------------

_STORED_AS = {"run_id": "id", "owner": "claimed_by"}
CLAIM_COLUMNS = {
    field.name: _STORED_AS.get(field.name, field.name) for field in fields(Claim) if field.name != "followers"
}
"""The column for each stored field of `Claim`."""
CLAIMED_SQL = ", ".join("nullif(tenant, '') AS tenant" if name == "tenant" else name for name in CLAIM_COLUMNS.values())
"""The select list that `row_to_claim` expects."""
_TIMESTAMP_FIELDS = [name for name, column in CLAIM_COLUMNS.items() if isinstance(runs.c[column].type, UtcDateTime)]
_INTEGER_FIELDS = [name for name, column in CLAIM_COLUMNS.items() if isinstance(runs.c[column].type, Integer)]
_BINARY_FIELDS = [
    (name, kind.read) for name, column in CLAIM_COLUMNS.items() if isinstance(kind := runs.c[column].type, HexBytes)
]


def row_to_claim(row: Sequence[Any]) -> Claim:
    """Build a claim from a raw SQL row that begins with the columns of `CLAIMED_SQL`."""
    return Claim(**_read_claim(row))


def _read_claim(row: Sequence[Any]) -> dict[str, Any]:
    values = dict(zip(CLAIM_COLUMNS, row, strict=False))
    for name, read in _BINARY_FIELDS:
        if values[name] is not None:
            values[name] = read(values[name])
    return values


def waiting_row_to_claim(
    row: Sequence[Any], owner: str, now: datetime, to_datetime: Callable[[Any], datetime]
) -> Claim:
    """Build a claim from a row that was read just before it was claimed.

    `to_datetime` converts the database's timestamps.

    Raises:
        TypeError: The row is corrupt. For example, SQLite allows text in an integer
            column.
    """
    values = _read_claim(row)
    if not -MAX_INTEGER < sum([values[name] for name in _INTEGER_FIELDS]) < MAX_INTEGER:
        raise TypeError("An integer column of the run is out of range.")
    values |= {"owner": owner, "attempt": values["attempt"] + 1, "claimed_at": now}
    for name in _TIMESTAMP_FIELDS:
        if name != "claimed_at":
            values[name] = to_datetime(values[name])
    return Claim(**values)


def settled_row(settlement: Settlement, cipher: Cipher) -> dict[str, Any]:
    """Build the parameters of the `Dialect.settle` statements for one settlement."""
    claim = settlement.claim
    decision = settlement.decision
    error = settlement.error
    root_traceparent = settlement.root_traceparent
    row: dict[str, Any] = {
        "run_id": claim.run_id,
        "attempt": claim.attempt,
        "owner": claim.owner,
        "outcome": settlement.outcome.value,
        "state": decision.state.value,
        "is_finished": decision.state in TERMINAL,
        "delay": decision.delay,
        "failures": decision.failures,
        "lost_attempts": decision.lost_attempts,
        "max_attempts": claim.max_attempts,
        "attempt_timeout": settlement.timeout,
        "reason": decision.reason,
        "result": settlement.result,
        "error": None if error is None else encode_error(error),
        "log": settlement.log,
        "actor": settlement.actor,
        "started_after": settlement.started_after,
        "span_id": settlement.span_id,
        "trace_id": None if root_traceparent is None else settlement.trace_id,  # See `row_to_attempt`.
        "root_traceparent": root_traceparent,
        "error_group": None if error is None else error_group(claim.job, error),
        "ends_expiry": settlement.ends_expiry,
    }
    if cipher.keys is not None and (row["result"] or row["error"] or row["log"]):
        row |= {name: cipher.encrypt(claim.job, claim.run_id, row[name], name) for name in ("result", "error", "log")}
    return row


NO_FIRST_SUCCESS: Mapping[str, None] = dict.fromkeys(("actor", "span_id", "trace_id"))
"""The values in a run's row if its attempts have rows of their own."""


def is_first_success(row: Row) -> bool:
    """Check whether a run's row or a `settled_row` shows a first attempt that succeeded."""
    return bool(row["attempt"] == 1 and row["state"] == "succeeded")


def needs_attempt_row(settled: Row) -> bool:
    """Evaluate the negation of `IN_RUN_ROW_SQL` for a `settled_row`."""
    return not is_first_success(settled) or settled["error"] is not None or settled["log"] is not None


def first_success_row(run: Row) -> Row:
    """Build the row of `attempts` that a run's first success would have had."""
    return {name: run[name] for name in NO_FIRST_SUCCESS} | {
        "run_id": run["id"],
        "number": 1,
        "outcome": Outcome.SUCCEEDED.value,
        "next_state": RunState.SUCCEEDED.value,
        "started_at": run["attempted_at"],
        "ended_at": run["finished_at"],
        "worker": run["claimed_by"],
        "error": None,
    }


STEP_COLUMNS = (*Entry._fields, "attempt")
"""The columns of a journal entry that an attempt supplies, besides `run_id`."""
UPSERT_STEP_SQL = f"""ON CONFLICT (run_id, name) DO UPDATE
SET {", ".join(f"{name} = excluded.{name}" for name in (*STEP_COLUMNS, "at") if name != "name")}
WHERE (actorjobs_steps.state = 'pending' AND actorjobs_steps.attempt <= excluded.attempt)
  OR (actorjobs_steps.attempt = excluded.attempt AND actorjobs_steps.seq = excluded.seq)"""
"""The conflict clause of `Dialect.save_steps` for PostgreSQL and SQLite."""


class ProgressRow(TypedDict):
    """The progress and checkpoint of a running attempt, as JSON text.

    A value of `None` leaves its column unchanged.
    """

    run_id: str
    attempt: int
    owner: str
    progress: str | None
    checkpoint: str | None


# --- runs ------------------------------------------------------------------------------------------------------------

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


def row_to_run(row: Row, finished_attempts: Sequence[Attempt] = (), script: str | None = None) -> Run:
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
            value = {**cast("Row", value), "$encrypted": notice} if name in ("payload", "result") else None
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


def follow_links(rows: Mapping[str, Row], run: Row | None, link: str) -> dict[str, Row]:
    """Return a run and the runs in `rows` that its `link` column leads to, by ID."""
    found: dict[str, Row] = {}
    while run is not None and run["id"] not in found:
        found[run["id"]] = run
        run = rows.get(run[link])
    return found


def from_json(text: str | None) -> Any:
    return None if text is None else decode(text)


def read_error(row: Row) -> dict[str, Any]:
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


def read_names(row: Row) -> tuple[str, ...]:
    """Return a row's `hidden_fields`. If they are corrupt, the whole value is hidden."""
    corruption: list[str] = []
    names: list[object] = read_json_column(row, "hidden_fields", list, corruption) or []
    return ("",) if corruption else tuple(map(str, names))


def row_to_attempt(row: Row, trace_id: str | None) -> Attempt:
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


def row_to_envelope(row: Row) -> Envelope:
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
        stored = {name: value for name, value in cast("Row", stored).items() if name in Envelope.model_fields}
    return Envelope.model_validate(stored)


MAX_METADATA_BYTES = 16 << 20
"""The size limit for worker metadata, which may list many thousands of schedules."""


def metadata_to_row(metadata: WorkerMetadata) -> dict[str, str | None]:
    """Return the columns that store a worker's metadata."""
    return {
        "metadata": encode(asdict(metadata), what="the worker's metadata", limit=MAX_METADATA_BYTES),
        "schedules": metadata.schedules_digest,
        "queues": f" {' '.join(metadata.queues)} ",
    }


@cache
def _metadata_adapter() -> TypeAdapter[WorkerMetadata]:
    return TypeAdapter(WorkerMetadata)


def parse_worker_metadata(text: str | None) -> WorkerMetadata | None:
    """Parse stored worker metadata, or return `None` if it is missing or invalid."""
    stored = read_json_column({"metadata": text}, "metadata", dict, [])
    if stored is None:
        return None
    validate = _metadata_adapter().validate_python
    try:
        metadata = validate(stored)  # This ignores unknown fields, which a newer worker may have written.
    except ValidationError as error:
        invalid = {detail["loc"][0] for detail in error.errors()}
        metadata = validate({name: value for name, value in stored.items() if name not in invalid})
    return replace(metadata, schedules=tuple(metadata.schedules))


SUMMARY_COLUMNS = ("id", "job", "queue", "tenant", "batch", "state", "attempt", "seq", "cancel_requested_at")


def row_to_summary(row: Row) -> RunSummary:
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
