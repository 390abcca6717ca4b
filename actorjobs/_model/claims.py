"""What the store and the workers exchange: runs that are claimed for an attempt, and settled after it.

The attempt number is the fencing token. Every write of an attempt names its `Fence` and changes nothing if another
attempt owns the run by now.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field, replace
from datetime import datetime

from actorjobs._model.lifecycle import WAITING, AttemptCounters, AttemptResult, Decision, decide
from actorjobs._model.run import ErrorInfo, Outcome
from actorjobs._support.frozen import frozen


@frozen
class Fence:
    """Proves that a write comes from the attempt that owns the run."""

    run_id: str
    attempt: int
    owner: str
    job: str = field(default="", compare=False)
    """It decides whether what the attempt writes is encrypted."""


@frozen
class Claim(AttemptCounters):
    """A run that a worker has claimed for one attempt, with everything that the attempt needs. JSON columns stay text
    until they are used."""

    run_id: str
    seq: int
    owner: str
    job: str
    version: int
    queue: str
    tenant: str | None
    priority: int
    payload: str
    constructor_args: str | None
    attempt: int
    timeout: float | None
    retry: str | None
    checkpoint: str | None
    traceparent: str | None
    tracestate: str | None
    baggage: str | None
    parent: str | None
    batch: str | None
    deduplication_key: str | None
    meta: str | None
    inserted_at: datetime
    available_at: datetime
    claimed_at: datetime
    partition_key: str = ""
    replay_of: str | None = None

    @property
    def fence(self) -> Fence:
        return Fence(run_id=self.run_id, attempt=self.attempt, owner=self.owner, job=self.job)


@frozen
class ClaimRequest:
    """Asks for up to `limit` due runs of `queue`.

    `jobs` maps each job that this process knows to the newest version of its payloads. `poison_candidates` asks only
    for runs that were lost twice, of which a process performs one at a time. With `partitioned`, the limits and
    fair shares of the queue apply; without, only runs are claimed that have none. Without `include_next_due` the answer may
    leave out what comes next.
    """

    queue: str
    jobs: Mapping[str, int]
    limit: int
    poison_candidates: bool = False
    partitioned: bool = False
    include_next_due: bool = True

    @property
    def may_block(self) -> bool:
        """Whether the claim may wait for a lock, as it does for the keys of limits."""
        return self.partitioned


@frozen
class ClaimResult:
    """The claimed runs.

    `next_due` is the number of seconds until the next run of the queue is due, or None if none waits. After runs were
    claimed it is 0: start these, then ask again. `has_poison_candidates` is True if a due run was left out because it
    was lost twice.
    """

    claims: Sequence[Claim]
    next_due: float | None = None
    has_poison_candidates: bool = False


@frozen
class Settlement:
    """The end of an attempt, and what happens to its run. `result` is JSON text.

    `started_after` is the number of seconds between the claim and the handler's first line, `seconds` how long the
    attempt took. `trace_id` is set if the attempt has another trace than the run.
    """

    claim: Claim
    outcome: Outcome
    decision: Decision
    result: str | None = None
    error: ErrorInfo | None = None
    actor: str | None = None
    started_after: float = 0.0
    seconds: float | None = None
    span_id: str | None = None
    trace_id: str | None = None
    awaits: tuple[str, ...] = ()
    """The messages that the run waits for."""

    @property
    def fence(self) -> Fence:
        return self.claim.fence

    @property
    def ends_expiry(self) -> bool:
        """Whether the run waits again after its handler has begun. What has begun does not expire."""
        is_begun = self.outcome is not Outcome.INTERRUPTED or self.seconds is not None
        return is_begun and self.decision.state in WAITING


def release_claim(claim: Claim) -> Settlement:
    """The end of a claim whose run was not begun."""
    decision = decide(claim, AttemptResult(outcome=Outcome.INTERRUPTED))
    decision = replace(decision, lost_attempts=claim.lost_attempts)  # nothing was tried that could have cleared them
    return Settlement(claim=claim, outcome=Outcome.INTERRUPTED, decision=decision)
