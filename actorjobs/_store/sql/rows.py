"""Rows as values: what is read from the store. A column is read if `Claim` or `Run` has a field of its name.

A row may be damaged: it has values that the store would not have written, such as those of a careless UPDATE by hand.
It is read with a harmless value in the place of each bad one, and with a text that names these. So it can be shown and
deleted, and it never keeps the others from being read.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, fields
from datetime import datetime
from functools import cache
from typing import Any, NamedTuple, TypeAlias, TypedDict, cast

import orjson
from sqlalchemy import Boolean, Double, Integer, Table

from actorjobs._codec import MAX_DEPTH, decode, decode_frames, encode, encode_error, error_group
from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.partitions import parse_limit_keys
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Attempt, BatchState, Envelope, ErrorInfo, Outcome, Run, RunState, parse_trace_id
from actorjobs._store.records import RunSummary, WorkerMetadata
from actorjobs._store.schema.columns import EARLIEST, LATEST, JsonText, LongText, ShortText, UtcDateTime
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.sql.cipher import Cipher
from actorjobs.errors import PayloadInvalid

Row: TypeAlias = Mapping[Any, Any]
"""A row by the names of its columns."""

# --- damage ----------------------------------------------------------------------------------------------------------

MAX_INTEGER = 2**53
_WORDS: Mapping[tuple[str, str], tuple[Iterable[str], str]] = {
    ("actorjobs_runs", "state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_attempts", "outcome"): (Outcome, Outcome.FAILED),
    ("actorjobs_attempts", "next_state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_events", "state"): (RunState, RunState.DEAD_LETTERED),
    ("actorjobs_batches", "state"): (BatchState, BatchState.FAILED),
}
"""Columns that hold one of some words, with the word that stands for all others."""


class _Rule(NamedTuple):
    """What values of a column are sound."""

    may_be_none: bool
    kind: Any
    instead: Any
    """What is read in the place of other values, if the column may not be empty."""
    low: Any = None
    high: Any = None
    """Numbers and times lie between these."""
    syntax: frozenset[str] | None = None


@cache
def _rules(table: Table) -> Mapping[str, _Rule]:
    rules: dict[str, _Rule] = {}
    for column in table.columns:
        empty = bool(column.nullable)
        match column.type:
            case UtcDateTime():
                rule = _Rule(empty, datetime, LATEST, EARLIEST, LATEST)
            case ShortText() | LongText():
                words, instead = _WORDS.get((table.name, column.name), ((), ""))
                rule = _Rule(empty, str, instead, syntax=frozenset(map(str, words)) or None)
            case Double():
                rule = _Rule(empty, (float, int), 0.0, -math.inf, math.inf)
            case Boolean():
                rule = _Rule(empty, int, False, -MAX_INTEGER, MAX_INTEGER)
            case _:
                rule = _Rule(empty, int, 0, *((-1, 10) if column.name == "priority" else (-MAX_INTEGER, MAX_INTEGER)))
        rules[f"{column.name}"] = rule
    return rules


def sanitize_row(table: Table, row: Row) -> tuple[Row, list[str]]:
    """The row as it can be used, and what is wrong with it, for each bad value. Text that should be JSON is not looked
    at: see `read_json_column`."""
    rules, instead = _rules(table), dict[str, Any]()
    for name, value in row.items():
        rule = rules.get(name)
        if rule is not None and not (value is None and rule.may_be_none):
            is_sound = isinstance(value, rule.kind) and (rule.low is None or rule.low < value < rule.high)
            if not is_sound or (rule.syntax is not None and value not in rule.syntax):
                instead[name] = None if rule.may_be_none else rule.instead
    return ({**row, **instead}, [f"{name} cannot be read" for name in instead]) if instead else (row, [])


def read_json_column(row: Row, name: str, kind: type, corruption: list[str]) -> Any:
    """The value of a column with JSON text; None if it has none. If it cannot be read, or is not of this kind, that is
    added to `corruption`."""
    text = row[name]
    if text is None:
        return None
    try:
        value = orjson.loads(text)
    except ValueError:
        corruption.append(f"{name} is not JSON")
        return None
    if not isinstance(value, kind):
        corruption.append(f"{name} is no {kind.__name__}")
        return None
    if text.count("[") + text.count("{") > _DEEPEST and _is_too_deep(value):
        corruption.append(f"{name} is nested more than {_DEEPEST} levels deep")
        return None
    return value


_DEEPEST = 2 * MAX_DEPTH
"""Some columns have a payload inside of other values."""


def _is_too_deep(value: object) -> bool:
    level: list[Any] = [value]
    for _ in range(_DEEPEST):
        inner: list[Any] = [
            one.values() if hasattr(one, "values") else one for one in level if type(one) in (dict, list)
        ]
        level = [item for one in inner for item in one]
    return bool(level)


# --- claims ----------------------------------------------------------------------------------------------------------

_STORED_AS = {"run_id": "id", "owner": "claimed_by"}
CLAIMED = {field.name: _STORED_AS.get(field.name, field.name) for field in fields(Claim)}
"""The fields of `Claim`, with their columns."""
CLAIMED_SQL = ", ".join("nullif(tenant, '') AS tenant" if name == "tenant" else name for name in CLAIMED.values())
"""What a statement returns for `row_to_claim`."""
_TIMES = [name for name, column in CLAIMED.items() if isinstance(runs.c[column].type, UtcDateTime)]
_NUMBERS = [name for name, column in CLAIMED.items() if isinstance(runs.c[column].type, Integer)]


def row_to_claim(row: Sequence[Any]) -> Claim:
    """A claim from a row that begins with `CLAIMED_SQL`."""
    return Claim(**dict(zip(CLAIMED, row, strict=False)))


def waiting_row_to_claim(
    row: Sequence[Any], owner: str, now: datetime, to_datetime: Callable[[Any], datetime]
) -> Claim:
    """The same from a row that was read just before it was claimed. `to_datetime` reads the database's times.
    `TypeError` for a damaged row of SQLite, where a column of numbers may have text."""
    values = dict(zip(CLAIMED, row, strict=False))
    if not -MAX_INTEGER < sum([values[name] for name in _NUMBERS]) < MAX_INTEGER:
        raise TypeError("a number is too large")
    values |= {"owner": owner, "attempt": values["attempt"] + 1, "claimed_at": now}
    for name in _TIMES:
        if name != "claimed_at":
            values[name] = to_datetime(values[name])
    return Claim(**values)


def settled_row(settlement: Settlement, cipher: Cipher) -> dict[str, Any]:
    """What the end of an attempt changes, by the names that the statements of `Dialect.settle` use."""
    claim, decision, error = settlement.claim, settlement.decision, settlement.error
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
        "reason": decision.reason,
        "result": settlement.result,
        "error": None if error is None else encode_error(error),
        "actor": settlement.actor,
        "started_after": settlement.started_after,
        "span_id": settlement.span_id,
        "trace_id": settlement.trace_id,
        "error_group": None if error is None else error_group(claim.job, error),
        "ends_expiry": settlement.ends_expiry,
    }
    if cipher.keys is not None and (row["result"] or row["error"]):
        row |= {name: cipher.encrypt(claim.job, claim.run_id, row[name], name) for name in ("result", "error")}
    return row


class ProgressRow(TypedDict):
    """What a running attempt tells of itself, as JSON text. None leaves a column as it is."""

    run_id: str
    attempt: int
    owner: str
    progress: str | None
    checkpoint: str | None


class MessageRow(TypedDict):
    """A message as the result of the wait with this name."""

    run_id: str
    name: str
    result: str
    key: str | None
    at: datetime


class StepRow(TypedDict):
    """A step of a running attempt, by the names that the statements of `Dialect.save_steps` use."""

    run_id: str
    attempt: int
    owner: str
    name: str
    result: str | None
    error: str | None
    due_at: datetime | None


# --- runs ------------------------------------------------------------------------------------------------------------

_RUN_FIELDS = {field.name for field in fields(Run)}
_KINDS = {"payload": object, "result": object, "tags": list}
RUN_COLUMNS = [sys.intern(f"{column.name}") for column in runs.c]
"""Their names. SQLAlchemy's are of a subclass of `str`: as a keyword argument, each is compared with all parameters."""
_JSON = {name: _KINDS.get(name, dict) for name in RUN_COLUMNS if isinstance(runs.c[name].type, JsonText)}
_SAME = [name for name in RUN_COLUMNS if name in _RUN_FIELDS and name not in _JSON]
_ENDED_AT = {
    RunState.SUCCEEDED: "completed_at",
    RunState.DEAD_LETTERED: "failed_at",
    RunState.CANCELED: "canceled_at",
    RunState.EXPIRED: "expired_at",
}


def row_to_run(row: Row, ended: Sequence[Attempt] = ()) -> Run:
    """A run from its row and the attempts that ended. See `Run.corruption`."""
    row, corruption = sanitize_row(runs, row)
    values = {name: row[name] for name in _SAME}
    for name, kind in _JSON.items():
        value = None if row[name] is None else read_json_column(row, name, kind, corruption)
        if type(value) is dict and is_encrypted(row[name]):
            values["missing_key"] = parse_key_id(row[name])
            note = f"this process lacks the key {values['missing_key']}"
            value = {**cast("Row", value), "$encrypted": note} if name in ("payload", "result") else None
        if name in _RUN_FIELDS:
            values[name] = value
    state = values["state"] = RunState(row["state"])
    if state in _ENDED_AT:
        values[_ENDED_AT[state]] = row["finished_at"]
    elif state is RunState.RUNNING:
        values["attempted_at"] = row["claimed_at"]
    values["tenant"] = row["tenant"] or None
    values["constructor_args"] = values["constructor_args"] or {}
    values["meta"] = values["meta"] or {}
    values["tags"] = tuple([tag for tag in values["tags"] or () if isinstance(tag, str)])
    return Run(
        **values,
        errors=tuple([attempt.error for attempt in ended if attempt.error is not None]),
        trace_id=parse_trace_id(row["traceparent"]),
        limits=parse_limit_keys(row["partition_key"]),
        corruption="; ".join(corruption) or None,
    )


def from_json(text: str | None) -> Any:
    return None if text is None else decode(text)


def read_error(row: Row) -> dict[str, Any]:
    """The name, message, stack and frames of an attempt's error, as the row of the attempt has them. Empty without
    one."""
    if row["error"] is None:
        return {}
    corruption: list[str] = []
    kept: Mapping[str, Any] = read_json_column(row, "error", dict, corruption) or {}
    stated = {name: str(kept.get(name, "")) for name in ("name", "message", "stack")}
    if not stated["name"]:
        return {"name": "Damaged", "message": "this error cannot be read"}
    if is_encrypted(row["error"]):
        stated["message"] = str(missing_key_error(parse_key_id(row["error"])))
    return {**stated, "frames": decode_frames(kept.get("frames"))}


def row_to_attempt(row: Row, trace_id: str | None) -> Attempt:
    """An ended attempt from its row; `trace_id` is its run's."""
    row, _ = sanitize_row(attempts, row)
    same = ("run_id", "number", "started_at", "ended_at", "worker", "actor", "span_id")
    by = {"attempt": row["number"], "attempt_by": row["worker"], "attempted_at": row["started_at"]}
    return Attempt(
        **{name: row[name] for name in same},
        outcome=Outcome(row["outcome"]),
        error=ErrorInfo(**told, **by) if (told := read_error(row)) else None,
        trace_id=row["trace_id"] or trace_id,
    )


def current_attempt(run: Run) -> Attempt:
    """The attempt that a running run is in: it has no row yet, the run's row tells all of it."""
    return Attempt(
        run_id=run.id,
        number=run.attempt,
        outcome=Outcome.RUNNING,
        started_at=run.claimed_at,
        ended_at=None,
        worker=run.claimed_by,
        actor=None,
        error=None,
        trace_id=run.trace_id,
        span_id=None,
    )


_OF_ONE_RUN = {"id", "attempt", "partition_key", "batch", "idempotency_key", "deduplication_key", "replay_of"}
_REPLAYED = [name for name in Envelope.model_fields if name in runs.c and name not in _OF_ONE_RUN]


def row_to_envelope(row: Row) -> Envelope:
    """What was asked for when the run was dispatched, as a new envelope that names it. `PayloadInvalid` if that cannot
    be read any more, `EncryptionKeyMissing` if it cannot be decrypted."""
    run = row_to_run(row)
    if run.missing_key is not None:
        raise missing_key_error(run.missing_key)
    if run.corruption is not None:
        raise PayloadInvalid(
            f"run {run.id} is damaged ({run.corruption}): mend its row, or dispatch it anew and delete it"
        )
    asked = {name: getattr(run, name) if name in _RUN_FIELDS else row[name] for name in _REPLAYED}
    asked |= {"constructor_args": dict(run.constructor_args), "meta": dict(run.meta), "retry": from_json(row["retry"])}
    return Envelope(**asked, replay_of=run.id, deduplication_key=row["deduplication_key"] or run.id)


MOST_SERVED_BYTES = 16 << 20
"""An application may declare many thousand schedules."""


def metadata_to_row(metadata: WorkerMetadata) -> dict[str, str | None]:
    """Return the columns that store a worker's metadata."""
    return {
        "metadata": encode(asdict(metadata), what="what the worker serves", limit=MOST_SERVED_BYTES),
        "schedules": metadata.schedules_digest,
        "queues": f" {' '.join(metadata.queues)} ",
    }


_DEFAULTS: Mapping[str, Any] = asdict(WorkerMetadata())


def parse_worker_metadata(text: str | None) -> WorkerMetadata | None:
    """What a worker serves, from the text in its row. None if that cannot be read."""
    told = read_json_column({"metadata": text}, "metadata", dict, [])
    if told is None:
        return None
    # A newer worker may have more to say.
    known: dict[str, Any] = {name: value for name, value in told.items() if name in WorkerMetadata.__dataclass_fields__}
    known["schedules"] = tuple(told.get("schedules", ()))
    return WorkerMetadata(**{name: value for name, value in known.items() if _has_its_type(name, value)})


def _has_its_type(name: str, value: Any) -> bool:
    return _DEFAULTS[name] is None or isinstance(value, type(_DEFAULTS[name]))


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
