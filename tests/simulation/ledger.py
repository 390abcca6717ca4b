"""The record of requests, and of the calls that an external service received."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal, NamedTuple

from tests.simulation.features import AWAITED, BUDGET, UNIQUE
from tests.support.fleet import Host

Scope = tuple[Literal["job", "queue", "tenant"], str]


class Violation(NamedTuple):
    invariant: str
    kind: str
    detail: str

    @property
    def name(self) -> str:
        return f"{self.invariant}/{self.kind}"


@dataclass(eq=False)
class Request:
    """Something that a client asked for, and what operators have asked for since."""

    number: int
    kind: str
    account: int
    at: float
    turn: int
    delay: float
    version: int
    key: str
    """The idempotency key, which requests of other kinds and tenants use too."""
    calls: list[Call] = field(default_factory=list)
    run_id: str | None = None
    """The run that the dispatch returned, which duplicates share."""
    batch_id: str | None = None
    bounds: tuple[datetime, datetime] | None = None
    """The start and end of its schedule."""
    asked: set[str] = field(default_factory=set)
    """The verbs that were applied to any of its runs."""
    withdrawn: set[str] = field(default_factory=set)
    """The jobs that an operator no longer wants to be performed."""
    resent_in: list[int] = field(default_factory=list)
    """The turns in which a repeated dispatch created a new run, because the key's run had failed."""
    restored_in: list[int] = field(default_factory=list)
    """The turns in which one of its runs was retried or replayed."""

    @property
    def email(self) -> str:
        return f"user{self.number}@example.org"

    @property
    def tenant(self) -> str:
        return f"tenant{self.account}"

    @property
    def tokens(self) -> int:
        return (BUDGET - self.number) % (BUDGET + 1)

    @property
    def schedule_name(self) -> str:
        return f"request-{self.number}"

    @property
    def overlap(self) -> Literal["allow", "queue"]:
        return "queue" if self.number % 2 else "allow"

    @property
    def effects(self) -> Counter[str]:
        return Counter(call.effect for call in self.calls if call.outcome == "applied")


@dataclass(eq=False)
class Call:
    """A call from a handler to the external service."""

    effect: str
    key: object
    request: Request
    cents: int
    job: str
    queue: str
    tenant: str | None
    run_id: str
    attempt: int
    host: Host
    at: float
    turn: int
    is_step: bool
    start: Call = field(init=False)
    """The first call of the same attempt or chunk."""
    outcome: Literal["applied", "duplicate", "failed", "busy"] = "applied"
    ended_at: float | None = None
    is_answered: bool = False
    is_in_doubt: bool = False
    """Whether its worker had a fault before it could record the answer."""

    @property
    def scopes(self) -> list[Scope]:
        return [("job", self.job), ("queue", self.queue), ("tenant", self.tenant or "")]

    @property
    def is_at_start(self) -> bool:
        """Whether its attempt has just started, as opposed to having made another call or waited for other runs."""
        return self.start is self and self.job not in AWAITED

    @property
    def is_confirmed(self) -> bool:
        return self.outcome in ("applied", "duplicate") and self.is_answered and not self.is_in_doubt

    def __str__(self) -> str:
        attempt = f"run {self.run_id[-4:]}/{self.attempt}"
        notes = ", cut off" * (not self.is_answered) + ", in doubt" * self.is_in_doubt
        return f"{self.at:.3f} s: request {self.request.number}, {attempt}: {self.effect} {self.outcome}{notes}"


class Handler(NamedTuple):
    """A handler that has started and has not exited, even if its attempt has ended."""

    job: str
    concurrency: int
    """The concurrency of its pool when an actor took its run."""


@dataclass
class Ledger:
    """Everything that the invariants may refer to."""

    turn: int = 0
    """The number of the current event."""
    version: int = 1
    """The payload version of the latest release."""
    requests: dict[int, Request] = field(default_factory=dict)
    calls: list[Call] = field(default_factory=list)
    started: defaultdict[tuple[str, str], set[str]] = field(default_factory=lambda: defaultdict(set))
    """The IDs of the runs that an actor has taken, by job and tenant, even if they have made no call."""
    paused: set[Scope] = field(default_factory=set)
    limited: dict[Scope, int] = field(default_factory=dict)
    """The turn in which an operator limited each scope to one run at a time."""
    stopped: dict[str, str] = field(default_factory=dict)
    """The runs that must start no more effects, each with the run that was canceled or deleted."""
    canceled: set[str] = field(default_factory=set)
    """The runs whose cancellation was requested, even if their workers cannot know it yet."""
    rescheduled: dict[str, float] = field(default_factory=dict)
    """The time to which an operator has moved each run."""
    reports: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The idempotency keys of the `on_failure` callbacks that were performed, by failed run."""
    violations: list[Violation] = field(default_factory=list)
    trace: list[object] = field(default_factory=list)
    """The events, commands, and calls, for a person to read."""

    def next_key(self, kind: str, account: int) -> str:
        """Return an idempotency key that is new only within this kind and tenant."""
        earlier = [request for request in self.requests.values() if (request.kind, request.account) == (kind, account)]
        return f"order:{len(earlier) + 1}"

    def peers(self, request: Request) -> list[Request]:
        """Return the requests with the same kind and account as this one, including itself."""
        key = request.kind, request.account
        return [other for other in self.requests.values() if (other.kind, other.account) == key]

    def served_with(self, request: Request, run_id: str | None = None) -> list[Request]:
        """Return the requests that rely on this one's run, or on its replay `run_id`, including itself."""
        if request.kind not in UNIQUE:
            return [request]
        run_ids = {request.run_id, run_id or request.run_id}
        return [peer for peer in self.peers(request) if peer.run_id in run_ids]

    def doubt(self, host: Host) -> None:
        """Mark the calls whose answers a failing worker may not have recorded."""
        for call in self.calls:
            call.is_in_doubt |= call.host is host and call.ended_at in (None, host.clock.monotonic())
