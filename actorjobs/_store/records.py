"""Records that the store returns for workers, queues and lists of runs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, NamedTuple

from actorjobs._jobs import Rule
from actorjobs._model.run import Accepted, Envelope, ErrorInfo, Observation, Run, RunState


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerMetadata:
    """What a worker serves: jobs with the newest version it knows, and queues with their concurrency.

    `startup_errors` gives the reasons why it does not serve all of its application, as in `{"job reports:build": ...}`.
    `holds` gives for a queue the reason why the worker takes no runs of it. `problems` says what fails in the worker at
    present, by part. `measures`: the worker can report the metrics that one worker reports for all. `schedules` has
    those that its application declares, and `release` the digest of these, `time_zones` the release of its time zone
    data, `version` that of actorjobs, `connections` the number that it opens to the database server at most. By job,
    `hidden` has the fields of payloads and results that nobody may be shown, `titles` what people call a run, and
    `shows` the fields by which they know it. `limits` has the limits that its application declares, by key: see
    `Rule.to_json`."""

    jobs: Mapping[str, int] = field(default_factory=dict[str, int])
    queues: Mapping[str, int] = field(default_factory=dict[str, int])
    startup_errors: Mapping[str, str] = field(default_factory=dict[str, str])
    unavailable_queues: Mapping[str, str] = field(default_factory=dict[str, str])
    errors: Mapping[str, str] = field(default_factory=dict[str, str])
    reports_metrics: bool = False
    schedules: Sequence[str] = ()
    schedules_digest: str | None = None
    time_zones: str | None = None
    version: str | None = None
    connections: int = 0
    secret_fields: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    titles: Mapping[str, str] = field(default_factory=dict[str, str])
    display_fields: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])
    limits: Mapping[str, Mapping[str, Any]] = field(default_factory=dict[str, Mapping[str, Any]])
    partitions: Mapping[str, str] = field(default_factory=dict[str, str])
    """The layout of the partitions of each limited job and queue. See `Partitions.layouts`."""

    def has_job(self, job: str) -> bool:
        """Whether its application has this job, even if the worker cannot serve it."""
        return job in self.jobs or f"job {job}" in self.startup_errors


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerInfo:
    """The lease of one worker process: while the worker renews it, the runs that it claimed are its own. `loop_lag` is
    the longest delay of its event loop between the last two heartbeats, in seconds."""

    id: str
    host: str
    boot_id: str
    pid: int
    lock_path: str | None = None
    started_at: datetime | None = None
    last_heartbeat_at: datetime | None = None
    is_dead: bool = False
    blocking_run_id: str | None = None
    loop_lag: float = 0.0
    metadata: WorkerMetadata | None = None


def active_metadata(workers: Iterable[WorkerInfo], queue: str) -> list[WorkerMetadata]:
    """What the living workers of a queue serve."""
    return [one.metadata for one in workers if not one.is_dead and one.metadata and queue in one.metadata.queues]


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueInfo:
    """A queue, with the settings of the operators. When `concurrency` is None, the application's setting applies. Of
    the `waiting` runs `ready` are due, the first of them for `oldest_age` seconds; the others are not due yet."""

    name: str
    is_paused: bool = False
    concurrency: int | None = None
    reason: str | None = None
    waiting: int = 0
    ready: int = 0
    oldest_age: float = 0.0
    running: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueCounts:
    """The numbers of runs in a queue. `ready` runs are due, the first of them for `oldest_age` seconds; `scheduled` and
    `retrying` runs are not due yet. `again` of the ready ones have failed before."""

    ready: int = 0
    oldest_age: float = 0.0
    scheduled: int = 0
    retrying: int = 0
    running: int = 0
    dead_lettered: int = 0
    again: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Backlog:
    """What waits in a store, by queue."""

    queues: Mapping[str, QueueCounts] = field(default_factory=dict[str, QueueCounts])


@dataclass(slots=True, kw_only=True)
class AttemptStats:
    """How many attempts of a job on a queue ended in a minute or hour that began `at`. `dead_lettered` of the `failed`
    were the last ones of their run. `within` has the numbers by duration: see `DURATION_BUCKETS` of the schema."""

    at: datetime | None = None
    queue: str = ""
    job: str = ""
    succeeded: int = 0
    failed: int = 0
    dead_lettered: int = 0
    within: list[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class BacklogSample:
    """How many runs of a queue were due and waited in the minute that began `at`."""

    at: datetime
    queue: str
    waiting: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorGroup:
    """Runs that failed for one cause: how many are dead letters, and how many are tried again. `error` is the last one
    of the newest run, the `example`. `first_at` is when the oldest of the runs failed first."""

    id: str
    job: str
    error: ErrorInfo
    dead_lettered: int
    retrying: int
    first_at: datetime
    last_at: datetime
    example: str
    remedy: str = "replay"
    """What to do with the dead letters: "retry" if the example has steps, which a replay would do again."""

    @property
    def location(self) -> str | None:
        """Where the error comes from, as in "shop/mail.py:52"."""
        return self.error.location


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditEntry:
    """An entry of the audit trail. `by` did `act` to `target`, `via` the dashboard, api, cli or code. `runs` is the
    number of runs that it changed, and `tenant` is theirs, where that is known."""

    id: int
    at: datetime
    principal: str
    via: str
    action: str
    target: str
    runs: int | None
    reason: str | None
    tenant: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """A change of many runs. It has come to `processed` of `total` runs, which is 0 until it is known. At its end it has
    changed so many `runs`, and `skipped` had changed meanwhile. `failed` has the first few that could not be changed,
    with the reason. `problem` says why it ended early. `stopped_by` is who has asked for that."""

    id: int
    action: str
    target: str
    scope: str
    runs: int | None
    processed: int
    total: int
    skipped: int
    failed: Mapping[str, str]
    error: str | None
    stopped_by: str | None
    ended_at: datetime | None

    @property
    def is_finished(self) -> bool:
        """False while it goes on."""
        return self.ended_at is not None or self.error is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduleInfo:
    """A schedule and how it stands. `every` and `jitter` are seconds.

    `next_at` is its next tick; None while it is paused. `last_tick_at` is the nominal time of the last run, `missed`
    the number of ticks that made no run. `problem` says why the present tick cannot make its run.
    """

    name: str
    job: str
    queue: str
    tenant: str | None = None
    payload: Any = None
    cron: str | None = None
    tz: str = "UTC"
    every: float | None = None
    misfire: str = "one"
    overlap: str = "allow"
    jitter: float = 0.0
    next_at: datetime | None = None
    is_paused: bool = False
    reason: str | None = None
    is_declared: bool = False
    """True if an application declares it in its code. Then only workers of that application make its runs."""
    has_worker: bool = True
    """False if it is declared in code, but by no worker that lives: then it makes no runs."""
    last_tick_at: datetime | None = None
    last_run: str | None = None
    missed: int = 0
    last_error: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DueSchedules:
    """The schedules with a tick that is due, and whether they are declared in code. `next_due` is the number of seconds
    until the next tick of any other; None without one."""

    names: Mapping[str, bool]
    next_due: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TickResult:
    """What the ticks of schedules led to in one transaction: new runs with their answers, and runs canceled for them.

    `missed` has the number of ticks without a run, and `problems` what is newly wrong, by the name of the schedule.
    """

    runs: Sequence[Envelope] = ()
    results: Sequence[Accepted] = ()
    canceled: Sequence[RunSummary] = ()
    missed: Mapping[str, int] = field(default_factory=dict[str, int])
    errors: Mapping[str, str] = field(default_factory=dict[str, str])


SOON_SECONDS = 2.0
"""A run or a tick that is due later than this is found in time by the next look."""


@dataclass(slots=True, kw_only=True)
class PollResult:
    """What a worker reads every second, in one statement, so that a lost notification does no harm.

    `due` has the queues in which runs wait, and in how many seconds the first of them is due. Runs in lanes count
    as due when their limits may let them through, and their queues are in `limited`. `queues` and `limits` are what
    operators have set. `cancel` has the runs of this worker to cancel, with the reason given. `sweeps` names those that
    have something to do: "expiry", "dependencies", "schedules", "reconcile", and "rescue" if there are other workers.
    `is_dead`: others have declared this worker dead.
    """

    due: dict[str, float]
    limited: set[str]
    queues: dict[str, QueueInfo]
    limits: dict[str, Rule]
    cancel: dict[str, str | None]
    sweeps: set[str]
    is_dead: bool


class Notification(NamedTuple):
    """A notification. `queue` is None if anything may have happened, and "" if settings have changed. It is for the
    `workers` with these ids, of which the last one is named in case that another does not answer. If none is named, it
    is for all."""

    queue: str | None
    workers: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunPage:
    """One page of runs; `cursor` asks for the next one. Only a cursor of None means the end: where few runs match, a
    page may be short or empty and still have a cursor, so that no page takes long."""

    runs: Sequence[Run]
    cursor: str | None = None

    def __iter__(self) -> Iterator[Run]:
        return iter(self.runs)

    def __len__(self) -> int:
        return len(self.runs)

    def __getitem__(self, index: int) -> Run:
        return self.runs[index]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunCounts:
    """How many runs match, by state, queue, job and tenant, the largest number first. Runs without a tenant have none.
    `is_whole` is False if only the newest runs were counted."""

    states: Mapping[str, int]
    queues: Mapping[str, int]
    jobs: Mapping[str, int]
    tenants: Mapping[str, int]
    is_exact: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSummary:
    """The position of a run in short. When two marks of a run differ, something has happened to it in between."""

    run_id: str
    job: str
    queue: str
    tenant: str | None
    batch: str | None
    state: RunState
    attempt: int
    seq: int
    is_cancel_requested: bool


def to_observation(run: Run | RunSummary, event: str, at: datetime, detail: dict[str, Any]) -> Observation:
    """Describe a change to a run for observers."""
    return Observation(
        event=event,
        at=at,
        run_id=run.id if isinstance(run, Run) else run.run_id,
        job=run.job,
        queue=run.queue,
        tenant=run.tenant,
        batch=run.batch,
        state=run.state,
        attempt=run.attempt,
        detail=detail,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class PurgeResult:
    """What a purge did; `has_more` when another call may find more to delete."""

    deleted: int
    has_more: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class UnblockResult:
    """What a release of waiting runs did: how many may start now, by queue, which were canceled, and which new runs the
    callbacks of batches are. The `ended` batches, and those around them, `batches`, have to be looked after next.
    `has_more`: another call may release more."""

    queues: Mapping[str, int] = field(default_factory=dict[str, int])
    canceled: Sequence[RunSummary] = ()
    failed: Sequence[RunSummary] = ()
    """The runs that were dead-lettered because their input is missing."""
    called: Sequence[Envelope] = ()
    ended: Sequence[str] = ()
    batches: Sequence[str] = ()
    has_more: bool = False
    deferred: Sequence[str] = field(default=(), compare=False)
    """Runs that have to be looked after again: a handler waits for their end, but its run was locked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependency:
    """One thing that a run waits for: a run with its job and state, or a batch with its name and state. Both are None
    if it is gone."""

    run_id: str
    depends_on_id: str
    is_batch: bool
    name: str | None
    state: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchFlow:
    """The first runs of a batch in their order, each as its job and state, and the jobs of the callbacks that have not
    come yet, by `then`, `catch` and `finally`."""

    runs: Sequence[tuple[str, str]]
    callbacks: Mapping[str, Sequence[str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitSetting:
    """What an operator has set for a key, or for all keys of a name."""

    key: str
    rule: Rule
    reason: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitUsage:
    """How much of a limit is used: `running` runs with its key are at work, `waiting` ones are due. If `is_full`, no
    run starts before `available_at`, or, where that is None, before another one ends. `is_set`: an operator has changed
    it."""

    key: str
    rule: Rule
    is_full: bool
    available_at: datetime | None
    running: int
    waiting: int
    is_set: bool
    reason: str | None = None
