"""The values that the whole package uses: runs, attempts, envelopes. They are frozen and do no I/O."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import StrEnum
from random import Random
from typing import Any, Literal

from pydantic import AwareDatetime, BaseModel, ConfigDict, Field

from actorjobs._support.frozen import frozen

BLOCKED_UNTIL = datetime(9999, 1, 1, tzinfo=UTC)
"""The `available_at` of a run that waits for others: see `After`."""


class RunState(StrEnum):
    """The state of a run. `scheduled`, `queued` and `retrying` runs wait; the last four states are final."""

    SCHEDULED = "scheduled"
    QUEUED = "queued"
    RUNNING = "running"
    RETRYING = "retrying"
    SUCCEEDED = "succeeded"
    DEAD_LETTERED = "dead_lettered"
    CANCELED = "canceled"
    EXPIRED = "expired"


class Transition(StrEnum):
    """What can happen to a run."""

    CLAIM = "claim"
    SUCCEED = "succeed"
    RETRY = "retry"
    SNOOZE = "snooze"
    RELEASE = "release"
    RESCUE = "rescue"
    DEAD_LETTER = "dead_letter"
    CANCEL = "cancel"
    EXPIRE = "expire"
    RESCHEDULE = "reschedule"
    REPLACE = "replace"
    REOPEN = "reopen"


class Outcome(StrEnum):
    """How an attempt ended, or that it is running."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    TIMED_OUT = "timed_out"
    CANCELED = "canceled"
    INTERRUPTED = "interrupted"
    LOST = "lost"
    SNOOZED = "snoozed"
    SUSPENDED = "suspended"
    """The handler is waiting in `ctx.sleep` or `ctx.wait_for`, and will be resumed."""


class CancelReason(StrEnum):
    """Why a handler is being canceled."""

    CANCELED = "canceled"
    TIMEOUT = "timeout"
    SHUTDOWN = "shutdown"
    LOST = "lost"
    SLEEPING = "sleeping"
    """The run goes on later: `ctx.sleep` or `ctx.wait_for`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    """A place in the code of the application that an error came through. `file` is as in "shop/mail.py". `code` has the
    lines around `line`, the `first` of them with this number. It is empty where the source is not at hand."""

    file: str
    line: int
    function: str
    first_line: int
    code: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorInfo:
    """The error of a failed attempt. `attempt` counts from 1. `frames` has the last places in the code of the
    application, without those in libraries."""

    name: str
    message: str
    stack: str = ""
    frames: tuple[Frame, ...] = ()
    attempt: int = 0
    attempt_by: str | None = None
    attempted_at: datetime | None = None

    @property
    def location(self) -> str | None:
        """The last place in the code of the application, as in "shop/mail.py:52". None if it was not there."""
        return f"{self.frames[-1].file}:{self.frames[-1].line}" if self.frames else None

    @property
    def path(self) -> str:
        """Where its class is, as in "shop.errors.Declined"."""
        # The class has its module only in the last line of the traceback, and only if it is none of Python's.
        found = re.findall(rf"^([\w.]+\.{re.escape(self.name)})(?::|$)", self.stack, re.MULTILINE)
        return found[-1] if found else f"builtins.{self.name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One attempt at a run."""

    run_id: str
    number: int
    outcome: Outcome
    started_at: datetime | None
    ended_at: datetime | None
    worker: str | None
    actor: str | None
    error: ErrorInfo | None
    trace_id: str | None
    span_id: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class StepRecord:
    """A step that a run has done, or something that it waits for: that has neither `result` nor `error`. Both are JSON
    text. `due_at` is when a sleep or a wait is over, `at` when the step was recorded."""

    name: str
    result: str | None = None
    error: str | None = None
    due_at: datetime | None = None
    at: datetime | None = None

    @property
    def is_finished(self) -> bool:
        """Whether it was done, or has come."""
        return self.result is not None or self.error is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryEntry:
    """One entry in the history of a run. If an operator acted, `detail` has the reason and the name."""

    at: datetime
    event: str
    state: RunState
    attempt: int
    detail: Mapping[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """Something that has happened, for observers.

    `event` is one of: `accepted`, `existing` or `replaced` for a dispatch (not reported for dispatches with `tx=`);
    `started`; the outcome of an attempt (`succeeded`, `failed`, `timed_out`, `canceled`, `interrupted`, `lost`,
    `snoozed`), or `stale` if another worker owned the run by then; `expired`; `dead_lettered` for a run whose input
    is missing; what an operator did (`cancel_requested`, `canceled`, `reopened`, `rescheduled`, `deleted`);
    `queue_paused`, `queue_resumed`, `queue_scaled`, `limit_changed`.
    `state` is the run's state afterwards. `seconds` is how long an attempt took.
    """

    event: str
    at: datetime
    run_id: str | None = None
    job: str | None = None
    queue: str | None = None
    tenant: str | None = None
    batch: str | None = None
    state: RunState | None = None
    attempt: int = 0
    error: str | None = None
    seconds: float | None = None
    detail: Mapping[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """A run as read from the store. Times are the database's, aware, in UTC. Durations are seconds."""

    id: str
    namespace: str
    job: str
    version: int
    queue: str
    state: RunState
    tenant: str | None = None
    priority: int
    payload: Any
    constructor_args: Mapping[str, Any]
    result: Any = None
    progress: Mapping[str, Any] | None = None
    progress_at: datetime | None = None
    """When a handler last saved its progress or a checkpoint."""
    checkpoint: Mapping[str, Any] | None = None
    errors: tuple[ErrorInfo, ...] = ()
    attempt: int = 0
    failures: int = 0
    lost_attempts: int = 0
    max_attempts: int
    timeout: float | None = None
    inserted_at: datetime
    available_at: datetime
    expires_at: datetime | None = None
    claimed_at: datetime | None = None
    attempted_at: datetime | None = None
    completed_at: datetime | None = None
    failed_at: datetime | None = None
    canceled_at: datetime | None = None
    expired_at: datetime | None = None
    claimed_by: str | None = None
    cancel_requested_at: datetime | None = None
    reason: str | None = None
    script: str | None = None
    unique_digest: str | None = None
    uniqueness_config: Mapping[str, Any] | None = None
    idempotency_key: str | None = None
    traceparent: str | None = None
    trace_id: str | None = None
    replay_of: str | None = None
    replayed_as: str | None = None
    """The run that does its work now: its replay, the next one with its key, or a newer unique one."""
    parent: str | None = None
    batch: str | None = None
    limits: tuple[str, ...] = ()
    """The keys of the limits that it waits for or counts for, as in "crm-api" or "customer_id=42"."""
    tags: tuple[str, ...]
    meta: Mapping[str, Any]
    corruption: str | None = None
    """What cannot be read of its row, because somebody has changed it by hand. These fields then have another value.
    Such a run can be deleted."""
    missing_key: str | None = None
    """The id of a key that this process lacks. What is encrypted with it is left out. Payload and result then say so
    in a field `$encrypted`, beside the readable fields."""

    @property
    def is_blocked(self) -> bool:
        """Whether it was dispatched with `after=` and may not start yet."""
        return self.available_at >= BLOCKED_UNTIL and self.finished_at is None

    @property
    def finished_at(self) -> datetime | None:
        """When the run reached its final state."""
        return self.completed_at or self.failed_at or self.canceled_at or self.expired_at


class After(BaseModel):
    """What a run waits for: the id of a run or of a batch. It starts when that has succeeded.

    `input_fields` names the fields of the payload that come from the result of that run; an empty tuple takes the whole
    payload, None takes nothing. A string is the one field that gets the whole result.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    id: str
    input_fields: tuple[str, ...] | str | None = None


class Envelope(BaseModel):
    """A run that is built and validated, but not accepted yet. Dispatching the same envelope twice creates one run.

    `delay`, `timeout`, `expires_in`, `key_expires_in` and `retention` are seconds. `delay` counts from acceptance.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    v: int = 1
    id: str = Field(default_factory=lambda: new_id())
    job: str
    version: int = 1
    queue: str
    payload: Any = None
    constructor_args: dict[str, Any] = Field(default_factory=dict)
    tenant: str | None = None
    traceparent: str | None = None
    tracestate: str | None = None
    baggage: str | None = None
    attempt: int = 0
    max_attempts: int = 5
    retry: dict[str, Any] | None = None
    timeout: float | None = None
    unique: dict[str, Any] | None = None
    retention: float | None = None
    parent: str | None = None
    batch: str | None = None
    after: tuple[After, ...] = ()
    replay_of: str | None = None
    replay_if: RunState | None = None
    """The replay is refused unless the old run is in this state, and was not replayed by another."""
    deduplication_key: str | None = None
    replay_from: str | None = None
    """The step of the old run with which the replay begins. It gets the records of the steps before."""
    delay: float | None = None
    run_at: AwareDatetime | None = None
    expires_in: float | None = None
    priority: int = 4
    idempotency_key: str | None = None
    key_expires_in: float | None = None
    on_failed_key: Literal["new", "return"] = "new"
    tags: tuple[str, ...] = ()
    meta: dict[str, Any] = Field(default_factory=dict)
    script: str | None = None
    partition_key: str = ""
    """Derived from the job's limits when the run is accepted."""

    @property
    def trace_id(self) -> str | None:
        """The 32 hex digits of the run's trace."""
        return parse_trace_id(self.traceparent)


@frozen
class Accepted:
    """The answer to a dispatch. `existing`: the run was there before. `replaced`: it now does what this dispatch asks
    for."""

    run_id: str
    existing: bool
    replaced: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFilter:
    """Which runs to list or count. None leaves a criterion out. `job` may end with `*`: "mail*" stands for all jobs
    that begin with "mail". `search` has words, each of which is in the job, payload, key, tags or last error. `since`
    and `until` limit `inserted_at`, and `ended_since` limits `finished_at`. `error` has the ids of error groups,
    `worker` is who performs the run or has performed it, `payload` maps paths to texts: {"order.id": "1042"}. `jobs`
    has names, of which the run's job is one; `queues` and `tenants` are alike."""

    state: tuple[RunState, ...] | None = None
    job: str | None = None
    jobs: tuple[str, ...] | None = None
    queue: str | None = None
    queues: tuple[str, ...] | None = None
    tenant: str | None = None
    tenants: tuple[str, ...] | None = None
    tag: str | None = None
    since: datetime | None = None
    until: datetime | None = None
    ended_since: datetime | None = None
    search: str | None = None
    parent: str | None = None
    batch: str | None = None
    replayed: bool | None = None
    error: tuple[str, ...] | None = None
    worker: str | None = None
    idempotency_key: str | None = None
    payload: Mapping[str, str] | None = None


class BatchState(StrEnum):
    """An open batch is being filled. A running one is sealed, and ends when all of it is over."""

    OPEN = "open"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchInfo:
    """A batch and its progress. Of `total` runs, `done` have succeeded, and `failed` have ended in another way. A batch
    inside this one counts as one run. `parent` is the batch around this one. The `key` identifies it for its tenant."""

    id: str
    name: str
    key: str | None = None
    tenant: str | None = None
    state: BatchState
    done: int = 0
    failed: int = 0
    total: int = 0
    parent: str | None = None
    created_at: datetime
    sealed_at: datetime | None = None
    ended_at: datetime | None = None
    corruption: str | None = None
    """What cannot be read of its row: see `Run.corruption`."""


def has_exclusive_key(envelope: Envelope) -> bool:
    """Return whether inserting the envelope may wait for a transaction with the same key."""
    return envelope.idempotency_key is not None or envelope.unique is not None


def parse_batch_id(batch: str) -> str:
    """The id in `Run.batch`. The callbacks of a batch have a word before it, as in `then:ID`."""
    return batch[-36:]


def parse_trace_id(traceparent: str | None) -> str | None:
    """The trace id in a W3C `traceparent`. None without one."""
    return traceparent[3:35] if traceparent and len(traceparent) >= 55 else None


def in_trace(envelope: Envelope, traceparent: str) -> Envelope:
    """The envelope in a trace that a span of the dispatch may replace. Only a `traceparent` that the user set is in
    `model_fields_set`."""
    traced = envelope.model_copy(update={"traceparent": traceparent})
    traced.model_fields_set.discard("traceparent")
    return traced


def new_traceparent(parent: str | None = None) -> str:
    """The W3C `traceparent` of a new span: in the trace of `parent` with its flags, or in a new, sampled trace."""
    span = _random_bits(64) or 1  # zero is invalid
    if parent is not None and len(parent) >= 55:
        return f"{parent[:36]}{span:016x}{parent[52:55]}"
    return f"00-{_random_bits(128) or 1:032x}-{span:016x}-01"


_random = Random()  # seeded by the system: asking it for each id would take ten times as long
os.register_at_fork(after_in_child=_random.seed)
_random_bits = _random.getrandbits

_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def is_run_id(text: str) -> bool:
    """Whether the text can be the id of a run."""
    return _ID.fullmatch(text) is not None


def accepted_at(run_id: str) -> datetime:
    """The time in the id of a run, to a millisecond."""
    return datetime.fromtimestamp(int(run_id[:8] + run_id[9:13], 16) / 1000, UTC)


def new_id() -> str:
    """A UUID version 7 (RFC 9562, method 3): ordered by time to a quarter of a microsecond, 62 random bits."""
    milliseconds, rest = divmod(time.time_ns(), 1_000_000)
    fraction, random = (rest << 12) // 1_000_000, _random_bits(62)
    return "%08x-%04x-%04x-%04x-%012x" % (  # noqa: UP031  # an f-string takes twice as long
        milliseconds >> 16,
        milliseconds & 0xFFFF,
        0x7000 | fraction,
        0x8000 | random >> 48,
        random & 0xFFFF_FFFF_FFFF,
    )
