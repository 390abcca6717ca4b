"""A model of run delivery that is small enough to explore exhaustively.

A run is a row in the store. Workers claim due runs, perform them and settle them, and
rescue the runs of dead workers. A notification only makes a worker poll. As in the real
runtime, `actorjobs._model.lifecycle` decides each run's next state.

There is no clock. A run is either due or not, and it can become due at any step. Every
statement is atomic, as it is in the database.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING, AttemptCounters, AttemptResult, advance, decide
from actorjobs._model.run import Outcome, RunState, Transition

NO_RUN = -1


class Run(NamedTuple):
    """A run's row."""

    state: RunState
    is_due: bool
    max_attempts: int = 2
    attempt: int = 0
    """The fencing token, which each claim increments."""
    outcomes: int = 0
    """The number of recorded attempt outcomes."""
    failures: int = 0
    lost_attempts: int = 0
    is_cancel_requested: bool = False
    """An operator canceled the run while it was running."""


class Worker(NamedTuple):
    """A process that performs one run at a time."""

    run: int = NO_RUN
    attempt: int = 0
    is_waiting: bool = False
    """The worker found no due run and is waiting for a notification or the next poll."""
    is_declared_dead: bool = False
    """The worker lost its lease but continues its run.

    Workers stop claiming before they can be declared dead.
    """


class State(NamedTuple):
    runs: tuple[Run | None, ...]
    """`None` marks a run that has not been dispatched yet."""
    workers: tuple[Worker, ...]
    notifications: int
    faults: int
    """The remaining number of faults and operator actions."""


class Step(NamedTuple):
    """A possible next event. Faults and operator actions are not required to happen."""

    name: str
    after: State
    is_required: bool = True


class Flaw(Enum):
    """Deliberate protocol bugs, each of which a test must detect."""

    NO_POLLS = auto()
    NO_RESCUE = auto()
    CLAIM_TAKES_RUNNING_RUNS = auto()
    CLAIM_TAKES_FINISHED_RUNS = auto()
    CLAIM_IGNORES_DUE_TIME = auto()
    SETTLE_IS_NOT_FENCED = auto()
    SETTLE_IGNORES_CANCEL = auto()


@dataclass(frozen=True, kw_only=True)
class World:
    """The scenario to explore. The first run is due immediately, and a second is delayed."""

    runs: int = 1
    faults: int = 0
    loses_all_notifications: bool = False
    flaw: Flaw | None = None

    def start(self) -> State:
        return State(runs=(None,) * self.runs, workers=(Worker(),) * 2, notifications=0, faults=self.faults)


def steps(state: State, world: World) -> Iterator[Step]:
    """Yield every possible next step."""
    for number, run in enumerate(state.runs):
        yield from _store_steps(state, number, run, world)
    for worker in dict.fromkeys(state.workers):
        yield from _worker_steps(state, worker, world)
    if state.faults:
        yield from _optional_steps(state._replace(faults=state.faults - 1), world)


def _store_steps(state: State, number: int, run: Run | None, world: World) -> Iterator[Step]:
    if run is None:
        is_due = number == 0
        new = Run(state=RunState.QUEUED if is_due else RunState.SCHEDULED, is_due=is_due)
        yield Step(f"dispatch run {number}", _commit(state, number, new, world))
    elif not run.is_due:
        yield Step(f"run {number} falls due", _commit(state, number, run._replace(is_due=True), world))
    elif run.state is RunState.RUNNING and world.flaw is not Flaw.NO_RESCUE:
        holder = Worker(run=number, attempt=run.attempt)
        if holder not in state.workers:
            yield Step(f"rescue run {number}", _commit(state, number, _settle(run, Outcome.LOST, world), world))


def _worker_steps(state: State, worker: Worker, world: World) -> Iterator[Step]:
    if worker.is_declared_dead:
        yield Step("worker notices that its lease is lost", _with_worker(state, worker, Worker()))
    if worker.run != NO_RUN:
        yield from _settle_steps(state, worker, world)
    elif worker.is_waiting:
        awake = _with_worker(state, worker, Worker())
        if state.notifications:
            yield Step("worker is notified", awake._replace(notifications=state.notifications - 1))
        if world.flaw is not Flaw.NO_POLLS:
            yield Step("worker polls", awake)
    else:
        yield from _claim_steps(state, worker, world)


def _claim_steps(state: State, worker: Worker, world: World) -> Iterator[Step]:
    due = [(number, run) for number, run in enumerate(state.runs) if run is not None and _is_claimable(run, world.flaw)]
    for number, run in due:
        claimed = run._replace(state=RunState.RUNNING, attempt=run.attempt + 1, is_due=True)
        claiming = _with_worker(state, worker, Worker(run=number, attempt=claimed.attempt))
        yield Step(f"worker claims run {number}", _commit(claiming, number, claimed, world))
    if not due:
        yield Step("worker finds nothing", _with_worker(state, worker, Worker(is_waiting=True)))


def _is_claimable(run: Run, flaw: Flaw | None) -> bool:
    if flaw is Flaw.CLAIM_TAKES_RUNNING_RUNS and run.state is RunState.RUNNING:
        return True
    if flaw is Flaw.CLAIM_TAKES_FINISHED_RUNS and run.state in TERMINAL:
        return True
    return run.state in WAITING and (run.is_due or flaw is Flaw.CLAIM_IGNORES_DUE_TIME)


def _settle_steps(state: State, worker: Worker, world: World) -> Iterator[Step]:
    """Yield the possible settlements. Fencing rejects the outcome of a stale attempt."""
    run = state.runs[worker.run]
    idle = _with_worker(state, worker, Worker())
    assert run is not None
    is_held = run.state is RunState.RUNNING and run.attempt == worker.attempt
    if not is_held and world.flaw is not Flaw.SETTLE_IS_NOT_FENCED:
        yield Step("settlement is rejected", idle)
        return
    for outcome in (Outcome.SUCCEEDED, Outcome.FAILED, *([Outcome.CANCELED] if run.is_cancel_requested else [])):
        settled = _settle(run, outcome, world)
        yield Step(f"worker settles run {worker.run}: {outcome}", _commit(idle, worker.run, settled, world))


def _settle(run: Run, outcome: Outcome, world: World) -> Run:
    counters = AttemptCounters(failures=run.failures, max_attempts=run.max_attempts, lost_attempts=run.lost_attempts)
    decision = decide(counters, AttemptResult(outcome=outcome, delay=1.0))
    is_canceled = run.is_cancel_requested and world.flaw is not Flaw.SETTLE_IGNORES_CANCEL
    return run._replace(
        state=RunState.CANCELED if is_canceled and outcome is not Outcome.SUCCEEDED else decision.state,
        is_due=decision.state in TERMINAL or not decision.delay,
        outcomes=run.outcomes + 1,
        failures=decision.failures,
        lost_attempts=decision.lost_attempts,
    )


def _optional_steps(state: State, world: World) -> Iterator[Step]:
    """Yield faults and operator actions."""
    if state.notifications:
        yield Step("FAULT: notification lost", state._replace(notifications=state.notifications - 1), is_required=False)
        yield Step("FAULT: notification duplicated", _notify(state, world), is_required=False)
    for worker in dict.fromkeys(state.workers):
        yield Step("FAULT: worker dies", _with_worker(state, worker, Worker()), is_required=False)
        if worker.run != NO_RUN and not worker.is_declared_dead:
            zombie = worker._replace(is_declared_dead=True)
            yield Step("FAULT: worker loses its lease", _with_worker(state, worker, zombie), is_required=False)
    for number, run in enumerate(state.runs):
        if run is None:
            continue
        if run.state is RunState.RUNNING:
            requested = run._replace(is_cancel_requested=True)
            yield Step(f"cancel running run {number}", _commit(state, number, requested, world), is_required=False)
        elif run.state in WAITING:
            canceled = run._replace(state=advance(run.state, Transition.CANCEL), is_due=True)
            yield Step(f"cancel run {number}", _commit(state, number, canceled, world), is_required=False)
        elif run.state in REOPENABLE:
            yield Step(f"retry run {number}", _commit(state, number, _reopen(run), world), is_required=False)


def _reopen(run: Run) -> Run:
    queued = advance(run.state, Transition.REOPEN)
    return run._replace(state=queued, max_attempts=run.failures + 1, lost_attempts=0, is_cancel_requested=False)


def _commit(state: State, number: int, run: Run, world: World) -> State:
    """Commit the row, and notify workers if the run can be claimed."""
    after = state._replace(runs=(*state.runs[:number], run, *state.runs[number + 1 :]))
    return _notify(after, world) if run.state in WAITING and run.is_due else after


def _notify(state: State, world: World) -> State:
    """Add a notification, up to one per worker, because more would have no effect."""
    if world.loses_all_notifications:
        return state
    return state._replace(notifications=min(state.notifications + 1, len(state.workers)))


def _with_worker(state: State, worker: Worker, replacement: Worker) -> State:
    """Replace a worker. Workers are interchangeable, so sorting them merges equal states."""
    others = list(state.workers)
    others.remove(worker)
    return state._replace(workers=tuple(sorted((*others, replacement))))
