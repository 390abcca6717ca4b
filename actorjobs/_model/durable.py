"""The journal of a durable run, and the messages in its inbox.

A journal maps names to outcomes. docs/jobs/durable-steps.md has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from hashlib import sha256
from typing import Any, NamedTuple, Protocol

import orjson

from actorjobs._model.batch_key import BatchKey
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import is_result_rejected
from actorjobs._model.run import NIL_ID, ErrorInfo, RunState, describe_state, is_run_id
from actorjobs._support.validation import normalize_name, normalize_tenant, set_fields
from actorjobs.errors import InvalidOption

MAX_MESSAGE_NAME_LENGTH = 100


GENERATED_KEY = "dispatch("
"""The prefix of idempotency keys that the library generates, which searches skip."""
EFFECT_KEY_PATTERN = f"{GENERATED_KEY}{'_' * len(NIL_ID)}:%"
"""The SQL pattern of the keys that steps generate. See `EffectKey`."""


class StepKind(StrEnum):
    """The kind of operation that a journal entry records.

    Attributes:
        STEP: A call of `ctx.step` or `ctx.now`.
        COMPENSATION: A call of `ctx.compensate`.
        DISPATCH: A call of `ctx.dispatch` with a name.
        SLEEP: A call of `ctx.sleep`.
        WAIT: A call of `ctx.wait_for` or `ctx.wait_any`.
    """

    STEP = "step"
    COMPENSATION = "compensation"
    DISPATCH = "dispatch"
    SLEEP = "sleep"
    WAIT = "wait"


class StepState(StrEnum):
    """The state of a journal entry. Every state except `PENDING` is final.

    Attributes:
        PENDING: The operation is sleeping, waiting, or due for another try.
        DONE: The operation returned. This includes a wait that timed out.
        FAILED: The step has no tries left, or the awaited run did not succeed.
        CANCELED: The operation raised `RunCanceled`.
    """

    PENDING = "pending"
    DONE = "done"
    FAILED = "failed"
    CANCELED = "canceled"


UNSUCCESSFUL = (StepState.FAILED.value, StepState.CANCELED.value)
STEP_KINDS = (StepKind.STEP, StepKind.COMPENSATION, StepKind.DISPATCH)
"""The kinds of operations that have effects."""


class Role(StrEnum):
    """The part that a journal entry plays in the failure of its run. Most entries have none.

    Attributes:
        RAISED: The entry's failure or timeout ended the handler, so a retry repeats it.
        AFTER_FAILURE: The entry follows such a failure, or cleans up after an error between
            steps, so a retry may never reach it.
        REJECTED: The entry would end a retry too. It is a step with an unusable result,
            such as an agent's invalid output, or a compensation that the handler bypassed.
        UNHANDLED: A cancellation interrupted the handling of the entry's failure, and no
            compensation followed. A retry lets that `except` or `finally` block finish.
    """

    RAISED = "raised"
    AFTER_FAILURE = "after_failure"
    REJECTED = "rejected"
    UNHANDLED = "unhandled"


class MessageState(StrEnum):
    """The state of a message in a run's inbox.

    Attributes:
        PENDING: No wait has received the message yet.
        RECEIVED: A wait has received the message.
        REJECTED: The message did not match the type that the handler expected.
    """

    PENDING = "pending"
    RECEIVED = "received"
    REJECTED = "rejected"


class Entry(NamedTuple):
    """A journal entry, as a handler's attempt reads and writes it.

    See `StepRecord` and `Role` for the fields. Here, JSON values remain text. The result
    of an awaited run is not stored with the entry, but is filled in when it is read.
    """

    name: str
    kind: str
    state: str = StepState.PENDING.value
    seq: int = 0
    branch: str = ""
    failures: int = 0
    error: str | None = None
    checkpoint: str | None = None
    hidden_fields: str | None = None
    source: str | None = None
    other_run: str | None = None
    due_at: datetime | None = None
    started_at: datetime | None = None
    role: str | None = None
    is_shielded: bool | None = None
    """`True` if a failed try was of a shielded step, which a cancellation would repeat instead of interrupting."""
    result: Encoded | None = None

    @property
    def is_compensation(self) -> bool:
        return self.kind == StepKind.COMPENSATION


class Wait(NamedTuple):
    """A request to complete a pending wait, or else to register it for a wake-up.

    Attributes:
        entry: The pending entry.
        messages: The names of the messages that complete the wait.
        runs: The IDs of the runs that complete the wait.
        is_new: Whether the entry has not been recorded yet.
        is_due: Whether the wait times out if nothing has arrived.
        is_cancelable: Whether the wait must stay pending if the run is being canceled.
        own_runs: The `runs` whose handles come from the handler's own dispatches.
    """

    entry: Entry
    messages: tuple[str, ...]
    runs: tuple[str, ...]
    is_new: bool
    is_due: bool
    is_cancelable: bool
    own_runs: tuple[str, ...] = ()


class WaitResult(NamedTuple):
    """The recorded entry of a `Wait`, and whether the run is being canceled."""

    entry: Entry
    is_cancel_requested: bool = False
    deadlock: str | None = None
    """The reason why none of the awaited runs can finish first, if that is so."""


class Snapshot(NamedTuple):
    """The stored state from which an attempt resumes.

    Attributes:
        entries: The journal.
        unchanged: The IDs of the awaited runs that are not known to have finished, by
            the name of the wait.
        is_cancel_requested: Whether the run is being canceled.
        changed_at: The time of the journal's latest change, unless it is empty.
        was_interrupted: Whether an attempt since that change may have cut off a step.
    """

    entries: list[Entry]
    unchanged: Mapping[str, list[str]]
    is_cancel_requested: bool = False
    changed_at: datetime | None = None
    was_interrupted: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class StepRecord:
    """One entry in the journal of a durable run: a step of any kind, a sleep, or a wait.

    Values are not redacted.

    Attributes:
        name: The name that identifies the entry within its run, including the prefixes
            of `ctx.scope`. Sleeps and waits are named like `sleep(pause)`,
            `wait_for(approval)`, and `wait_any(reply)`, and repeats end in `#2`, `#3`,
            and so on.
        kind: The kind of operation.
        state: The state of the operation.
        seq: The position of the entry's latest change in the journal.
        branch: The path of the `ctx.gather` branch, or `""` outside any branch.
        attempt: The attempt of the run that last changed the entry.
        failures: The number of the step's tries that failed.
        result: The step's result or the received message, as a JSON value. For a
            dispatch, it is `[run ID, whether the run already existed]`. For a wait for
            another run, it is `None`.
        error: The error of the step's latest failed try, or the reason that an awaited
            run did not succeed.
        checkpoint: The state that the pending step saved with `ctx.checkpoint`.
        hidden_fields: The secret fields of `result`. `""` stands for the whole value.
        awaited_messages: The names of the messages that a pending wait is waiting for.
        awaited_runs: The IDs of the runs that a pending wait is waiting for.
        source: The message name or run ID that completed the wait, or `None` if the
            wait is pending or has timed out.
        other_run: The ID of the run whose outcome completed the wait. It differs from
            `source` if the awaited run was replayed.
        due_at: The time at which the sleep ends, the wait times out, or the step is
            retried.
        started_at: The time at which the operation first started.
        at: The time of the entry's latest change.
        missing_key: The ID of an encryption key that this process lacks, or `None`.
            Values that are encrypted with it are omitted.
    """

    name: str
    kind: StepKind
    state: StepState
    seq: int = 0
    branch: str = ""
    attempt: int = 0
    failures: int = 0
    result: Any = None
    error: ErrorInfo | None = None
    checkpoint: Mapping[str, Any] | None = None
    hidden_fields: tuple[str, ...] = ()
    awaited_messages: tuple[str, ...] = ()
    awaited_runs: tuple[str, ...] = ()
    source: str | None = None
    other_run: str | None = None
    due_at: datetime | None = None
    started_at: datetime | None = None
    at: datetime | None = None
    missing_key: str | None = None

    @property
    def tries(self) -> int:
        """The number of the step's tries that succeeded or failed."""
        return self.failures + (self.state is StepState.DONE)


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageRecord:
    """A message in the inbox of a durable run. The value is not redacted.

    Attributes:
        id: The ID of the message.
        name: The name that the handler passes to `ctx.wait_for`.
        state: The state of the message.
        value: The content, as a JSON value.
        hidden_fields: The secret fields of `value`. `""` stands for the whole value.
        key: The idempotency key that the sender passed, if any.
        sender: The principal set with `acting_as`, `run ID` for a handler, or `None`.
        sent_at: The time at which the message was stored.
        received_by: The name of the journal entry that received the message.
        reason: The reason that the message was rejected.
        missing_key: The ID of an encryption key that this process lacks, or `None`. The
            value is then omitted.
    """

    id: str
    name: str
    state: MessageState
    value: Any = None
    hidden_fields: tuple[str, ...] = ()
    key: str | None = None
    sender: str | None = None
    sent_at: datetime
    received_by: str | None = None
    reason: str | None = None
    missing_key: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RunKey:
    """The address of a run by its business key, as returned by `job.key(...)`.

    Attributes:
        job: The job name.
        key: The `idempotency_key` that the run is dispatched with.
        tenant: The tenant of the run.
        queue: The job's default queue, which the runtime's `Policy` sees.
    """

    job: str
    key: str
    tenant: str | None = None
    queue: str = "default"

    def __post_init__(self) -> None:
        set_fields(self, job=normalize_name(self.job), key=normalize_name(self.key), queue=normalize_name(self.queue))
        if self.tenant is not None:
            set_fields(self, tenant=normalize_tenant(self.tenant))


def check_run_id(run_id: object) -> str:
    """Return a caller's run ID as a string, raising `InvalidOption` for a `RunKey`."""
    if isinstance(run_id, RunKey):
        raise InvalidOption(
            "Expected a run ID, got the address from job.key(), which only runs.send() accepts. "
            f"Find the run with runs.list(job={run_id.job!r}, idempotency_key=...), and pass its ID."
        )
    return str(run_id)


class Position(Protocol):
    """The place of an entry in its journal."""

    @property
    def seq(self) -> int: ...

    @property
    def branch(self) -> str: ...


def branch_path(parent: str, fork: int, index: int) -> str:
    """Return the path of branch number `index` in the parent's fork number `fork`."""
    return f"{parent}{fork}.{index}/"


def without_forks(branch: str) -> str:
    """Return a branch path without its fork numbers."""
    return "/".join(segment.partition(".")[2] for segment in branch.split("/"))


def are_concurrent(first: str, second: str) -> bool:
    """Return `True` if two branch paths descend from different branches of one fork."""
    for left, right in zip(first.split("/"), second.split("/"), strict=False):
        if left != right:
            return left.partition(".")[0] == right.partition(".")[0]
    return False


def iter_forks(branch: str) -> Iterator[tuple[str, str]]:
    """Yield each ancestor's path and the fork taken there, then the branch and `""`."""
    parent = ""
    for segment in branch.split("/"):
        yield parent, segment.partition(".")[0]
        parent += f"{segment}/"


def follows(later: Position, earlier: Position) -> bool:
    """Return `True` if `later` may depend on the outcome of `earlier`."""
    return later.seq > earlier.seq and not are_concurrent(later.branch, earlier.branch)


def is_followed(entry: Position, journal: Iterable[Position]) -> bool:
    """Return `True` if the handler has recorded anything after this entry's outcome."""
    return any(follows(other, entry) for other in journal)


class EffectKey(NamedTuple):
    """The key that a step generates for a dispatch, a message, or a batch.

    Attributes:
        owner: The ID of the step's run.
        step: The `step_digest` of the step.
        digest: The `effect_digest` of the content.
        number: The number of this effect among the step's equal effects.
        checkpoint: The `effect_digest` of the checkpoint that the effect follows, if any.
    """

    owner: str
    step: str = ""
    digest: str = ""
    number: str = ""
    checkpoint: str = ""

    @classmethod
    def parse(cls, key: str | None) -> EffectKey:
        """Split the key of a run, message, or batch. Parts that it lacks are empty."""
        return cls(*(key or "").removeprefix(GENERATED_KEY).split(":", 4))

    def __str__(self) -> str:
        return GENERATED_KEY + self.batch_key

    @property
    def batch_key(self) -> str:
        """The form for a batch, whose key must start with the ID of its owner."""
        suffix = f"{self.step}:{self.digest}:{self.number}"
        if self.checkpoint:
            suffix += f":{self.checkpoint}"
        return str(BatchKey(self.owner, suffix))

    @property
    def step_prefix(self) -> str:
        """The prefix that the keys of all the step's dispatches share."""
        return f"{GENERATED_KEY}{self.owner}:{self.step}:"

    @property
    def position(self) -> tuple[str, str]:
        """The parts that distinguish the step's equal effects."""
        return self.number, self.checkpoint

    def without_checkpoint(self) -> EffectKey:
        return self._replace(checkpoint="")


def effect_digest(content: object) -> str:
    """Hash the content of a dispatch, message, or batch for its generated key."""
    return sha256(orjson.dumps(content, default=repr, option=orjson.OPT_SORT_KEYS)).hexdigest()[:24]


def step_digest(idempotency_key: str, step: str) -> str:
    """Return the part of a generated key that identifies the step that made it.

    `idempotency_key` is the run's `ctx.idempotency_key`, which differs by generation.
    """
    return sha256(f"{idempotency_key}/{step}".encode()).hexdigest()[:24]


def with_outcome(
    entry: Entry, *, run_id: str, state: str, reason: str | None, result: Encoded, cause: str | None
) -> Entry:
    """Complete a wait with the outcome of a finished run."""
    entry = entry._replace(other_run=run_id if is_run_id(run_id) else NIL_ID)
    if state != RunState.SUCCEEDED:
        message = f"Run {run_id} {describe_state(state)}" + (f": {cause}" if cause else ".")
        error = {"name": "RunFailed", "message": message}
    elif is_result_rejected(state, reason):
        message = f"Run {run_id} succeeded, but its result could not be stored. See its error."
        error = {"name": "ResultInvalid", "message": message}
    else:
        return entry._replace(state=StepState.DONE.value, result=result)
    return entry._replace(state=StepState.FAILED.value, error=orjson.dumps(error | {"state": state}).decode())
