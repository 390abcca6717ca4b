"""Find lost, duplicated, overlapping, interrupted and late jobs in the evidence, without I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from benchmarks.faults.evidence import LONG, POISON, WARMUP, Event

LATE_SECONDS = 5.0
POISON_QUIET_SECONDS = 60.0
"""The time without a crash after which a poison job counts as stopped."""
_RUNNING_SECONDS = 2.0
"""An execution with evidence this close to the end of the observation was still running."""


@dataclass(slots=True)
class Execution:
    """One call of a handler."""

    host: str
    started_at: float
    last_seen_at: float
    has_ended: bool = False
    is_canceled: bool = False

    def is_running(self, now: float) -> bool:
        return not self.has_ended and not self.is_canceled and now - self.last_seen_at < _RUNNING_SECONDS


@dataclass(slots=True)
class Job:
    """The evidence about one dispatched job."""

    name: str
    sent_at: float = 0.0
    returned_at: float | None = None
    """The time at which the dispatch returned or raised."""
    is_accepted: bool = False
    by_id: dict[str, Execution] = field(default_factory=dict)

    @property
    def executions(self) -> list[Execution]:
        return sorted(self.by_id.values(), key=lambda execution: execution.started_at)

    @property
    def completions(self) -> list[Execution]:
        return [execution for execution in self.executions if execution.has_ended]

    @property
    def is_settled(self) -> bool:
        """Whether the dispatch has failed, or has succeeded and the job has finished."""
        return self.returned_at is not None and (bool(self.completions) or not self.is_accepted)

    @property
    def has_overlap(self) -> bool:
        return any(earlier.last_seen_at > later.started_at for earlier, later in pairwise(self.executions))

    def count_interruptions(self, now: float) -> int:
        return sum(not execution.has_ended and not execution.is_running(now) for execution in self.executions)


class History:
    """The evidence, grouped by job."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self.jobs: dict[str, Job] = {}
        self.producer_starts = 0
        for event in events:
            self.add(event)

    def add(self, event: Event) -> None:
        if event.kind == "ready":
            self.producer_starts += 1
            return
        job = self.jobs.setdefault(event.job, Job(event.job))
        if event.kind == "send":
            job.sent_at = event.at
        elif event.kind in ("accept", "reject"):
            job.returned_at = event.at
            job.is_accepted = event.kind == "accept"
        else:
            execution = job.by_id.setdefault(event.execution, Execution(event.host, event.at, event.at))
            execution.last_seen_at = event.at
            execution.has_ended = event.kind == "end"
            execution.is_canceled = event.kind == "cancel"

    def executions(self, name: str) -> list[Execution]:
        return self.jobs[name].executions if name in self.jobs else []

    @property
    def healthy(self) -> list[Job]:
        """The jobs that are expected to finish."""
        return [job for name, job in self.jobs.items() if name != POISON and not name.startswith(WARMUP)]

    def is_complete(self, now: float) -> bool:
        """Return whether all dispatches have returned, and all accepted jobs have finished."""
        return all(
            job.is_settled and not any(execution.is_running(now) for execution in job.executions)
            for job in self.healthy
        )

    def is_poison_active(self, now: float) -> bool:
        return any(now - execution.started_at < POISON_QUIET_SECONDS for execution in self.executions(POISON))


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The effect of a fault on one system. Counts are of jobs unless stated otherwise."""

    accepted: int
    failed_dispatches: int
    """Dispatches that raised an error or never returned."""
    longest_dispatch_seconds: float | None
    lost: int
    """Accepted, but not finished by the end of the observation."""
    duplicated: int
    """Finished more than once."""
    overlapping: int
    """Started again before an earlier execution's last evidence."""
    interrupted: int
    """Canceled or killed at least once."""
    max_interruptions: int
    late: int
    """Short jobs whose first finished execution started over `LATE_SECONDS` after the dispatch."""
    max_delay_seconds: float | None
    resume_seconds: float | None
    """The time until the last long job started again, or `None` unless all did."""
    latest_start_seconds: float | None
    """The time until the last first start of a job that was waiting, or `None` if none was."""
    poison_crashes: int
    is_poison_active: bool


def analyze(history: History, *, since: float, until: float, long_jobs: Sequence[str] = ()) -> Outcome:
    """Summarize the evidence.

    Args:
        history: The evidence.
        since: The time from which recovery is measured. This is the moment of a worker's
            fault, or the end of a server's outage.
        until: The end of the observation.
        long_jobs: The jobs that were running on the victim when the fault began.
    """
    jobs = history.healthy
    accepted = [job for job in jobs if job.is_accepted]
    interruptions = [job.count_interruptions(until) for job in jobs]
    # A long job's delay includes the time before the fault, so only its resume time counts.
    short = [job for job in accepted if not job.name.startswith(LONG)]
    delays = [job.completions[0].started_at - job.sent_at for job in short if job.completions]
    first_starts = [job.executions[0].started_at for job in accepted if job.executions and job.sent_at < since]
    return Outcome(
        accepted=len(accepted),
        failed_dispatches=len(jobs) - len(accepted),
        longest_dispatch_seconds=_longest((job.returned_at or until) - job.sent_at for job in jobs),
        lost=sum(not job.completions for job in accepted),
        duplicated=sum(len(job.completions) > 1 for job in jobs),
        overlapping=sum(job.has_overlap for job in jobs),
        interrupted=sum(count > 0 for count in interruptions),
        max_interruptions=max(interruptions, default=0),
        late=sum(delay > LATE_SECONDS for delay in delays),
        max_delay_seconds=_longest(delays),
        resume_seconds=find_resume_seconds(history, long_jobs, since),
        latest_start_seconds=_longest(start - since for start in first_starts if start > since),
        poison_crashes=len(history.executions(POISON)),
        is_poison_active=history.is_poison_active(until),
    )


def find_resume_seconds(history: History, jobs: Sequence[str], since: float) -> float | None:
    """Return the time until the last of the jobs started a second time, or `None` unless all did."""
    executions = [history.executions(job) for job in jobs]
    if any(len(of_job) < 2 for of_job in executions):
        return None
    return _longest(of_job[1].started_at - since for of_job in executions)


def _longest(durations: Iterable[float]) -> float | None:
    return max((round(seconds, 2) for seconds in durations), default=None)
