"""Counts what happens to runs."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager
from typing import Any

from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Accepted, Envelope, Outcome, RunState, Transition
from actorjobs.telemetry._conventions import PROCESS, SEND, Destination
from actorjobs.telemetry._metrics import catalog as metrics
from actorjobs.telemetry._metrics.instruments import Meters
from actorjobs.telemetry._tracing.tracer import FAILURES

SETTLE = "settle"

PER_JOB = (
    metrics.RETRIES,
    metrics.DEAD_LETTERS,
    metrics.LEASES_LOST,
    metrics.DEDUPLICATED,
    metrics.STALE_SETTLES,
)


class RunMetrics:
    """Call each method once for each event. They take microseconds."""

    def __init__(self, meters: Meters, *, destination: Destination, tenants: Collection[str] = ()) -> None:
        """`destination` is the one that spans name. `tenants` are the tenants that appear by name."""
        self._meters = meters
        self._destination = destination
        self._tenants = frozenset(tenants)

    def begin(self, queue: str, job: str) -> None:
        """Start the counters of a job at 0. Prometheus cannot see an increase in a series that begins with the first
        dead letter."""
        for metric in PER_JOB:
            self._meters.count(metric, (queue, job), 0)
        for state in RunState:
            if state in TERMINAL:
                self._meters.count(metrics.RUNS, (queue, job, None, state.value), 0)

    # dispatches

    @contextmanager
    def sending(self, envelopes: Sequence[Envelope]) -> Generator[list[Accepted]]:
        """Measure the block as one dispatch. Put the answers into the list that it yields."""
        began = time.perf_counter()
        answers: list[Accepted] = []
        try:
            yield answers
        except BaseException as error:
            self.not_sent(envelopes, error, time.perf_counter() - began)
            raise
        self.sent(envelopes, answers, time.perf_counter() - began)

    def sent(self, envelopes: Sequence[Envelope], answers: Sequence[Accepted], seconds: float) -> None:
        """A dispatch was committed. Runs that existed before are not counted as sent."""
        new = Counter[str]()
        for envelope, answer in zip(envelopes, answers, strict=True):
            if answer.existing:
                self._meters.count(metrics.DEDUPLICATED, (envelope.queue, envelope.job))
            else:
                new[envelope.queue] += 1
        for queue, count in new.items():
            self._meters.count(metrics.SENT, self._of_client(SEND, queue), count)
        self._operation(SEND, _only_queue(envelopes), None, seconds)

    def not_sent(self, envelopes: Sequence[Envelope], error: BaseException, seconds: float) -> None:
        kind = type(error).__name__
        for queue, count in Counter(envelope.queue for envelope in envelopes).items():
            self._meters.count(metrics.SENT, self._of_client(SEND, queue, kind), count)
        self._operation(SEND, _only_queue(envelopes), kind, seconds)

    # attempts

    def started(self, claim: Claim) -> None:
        self._meters.count(metrics.CONSUMED, self._of_client(PROCESS, claim.queue))
        waited = (claim.claimed_at - claim.available_at).total_seconds()
        self._meters.record(metrics.QUEUE_WAIT, max(waited, 0.0), self._run(claim.queue, claim.job, claim.tenant))

    def recorded(self, queue: str, seconds: float, error: BaseException | None) -> None:
        """The result of an attempt was committed, or cannot be recorded."""
        self._operation(SETTLE, queue, None if error is None else type(error).__name__, seconds)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        """An attempt has ended. `state` is the run's state now, or None if another worker owned the run by then."""
        claim = settlement.claim
        queue, job = claim.queue, claim.job
        if state is None:
            self._meters.count(metrics.STALE_SETTLES, (queue, job))
            return
        run = self._run(queue, job, claim.tenant)
        if settlement.seconds is not None:
            failure = settlement.error if settlement.outcome in FAILURES else None
            error = None if failure is None else failure.name
            self._meters.record(metrics.ATTEMPT_DURATION, settlement.seconds, (*run, settlement.outcome.value, error))
            self._meters.record(metrics.PROCESS_DURATION, settlement.seconds, self._of_client(PROCESS, queue, error))
        if settlement.outcome is Outcome.LOST:
            self._meters.count(metrics.LEASES_LOST, (queue, job))
        if state is RunState.RETRYING and settlement.decision.transition is Transition.RETRY:
            self._meters.count(metrics.RETRIES, (queue, job))
        if state in TERMINAL:
            self._ended(run, state)
            if settlement.seconds is not None:
                waited = max((claim.claimed_at - claim.inserted_at).total_seconds(), 0.0)
                self._meters.record(metrics.RUN_DURATION, waited + settlement.seconds, (*run, state.value))

    def ended(self, queue: str, job: str, tenant: str | None, state: RunState) -> None:
        """A waiting run ended without another attempt: canceled or expired."""
        self._ended(self._run(queue, job, tenant), state)

    def _ended(self, run: tuple[str, str, str | None], state: RunState) -> None:
        self._meters.count(metrics.RUNS, (*run, state.value))
        if state is RunState.DEAD_LETTERED:
            self._meters.count(metrics.DEAD_LETTERS, run[:2])

    def _run(self, queue: str, job: str, tenant: str | None) -> tuple[str, str, str | None]:
        if tenant is not None and tenant not in self._tenants:
            tenant = metrics.OTHER if self._tenants else None
        return queue, job, tenant

    def _operation(self, operation: str, queue: str | None, error: str | None, seconds: float) -> None:
        self._meters.record(metrics.OPERATION_DURATION, seconds, (*self._of_client(operation, queue, error), operation))

    def _of_client(self, operation: str, queue: str | None, error: str | None = None) -> tuple[Any, ...]:
        """The attributes of the semantic conventions, in the order of the metrics."""
        to = self._destination
        return to.system, operation, None if queue is None else to.name(queue), to.host, to.port, error


def _only_queue(envelopes: Sequence[Envelope]) -> str | None:
    """The queue, if all envelopes have the same one."""
    queues = {envelope.queue for envelope in envelopes}
    return queues.pop() if len(queues) == 1 else None
