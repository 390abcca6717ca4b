"""How runs are delivered, small enough to try every order of events.

A run is a row in the store. Workers claim runs that are due, perform them and settle them; others rescue the runs of
dead workers. A notification only makes a worker look for due runs. What becomes of a run is decided by
`actorjobs._model.lifecycle`, as in the product.

There are no clocks: a run is due or not yet due, and time may pass at any moment. A statement is atomic, as it is in
the database.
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
    """The row."""

    state: RunState
    is_due: bool
    max_attempts: int = 2
    attempt: int = 0
    """Raised by each claim: the fencing token."""
    outcomes: int = 0
    """How many outcomes of attempts were recorded."""
    failures: int = 0
    lost_attempts: int = 0
    is_cancel_requested: bool = False
    """An operator canceled it while it ran."""


class Worker(NamedTuple):
    """A process that performs one run at a time."""

    run: int = NO_RUN
    attempt: int = 0
    is_waiting: bool = False
    """It found no run that was due, and waits for a notification or the next poll."""
    is_declared_dead: bool = False
    """It has lost its lease and goes on with its run. (Workers stop claiming before others may declare them dead.)"""


class State(NamedTuple):
    runs: tuple[Run | None, ...]
    """None: not dispatched yet."""
    workers: tuple[Worker, ...]
    notifications: int
    left: int
    """How many more faults and operators' actions there may be."""


class Step(NamedTuple):
    """Something that may happen next. Faults and operators' actions need not happen: they are not owed."""

    name: str
    after: State
    is_owed: bool = True


class Flaw(Enum):
    """Ways to get the protocol wrong, each of which a test must find."""

    NO_POLLS = auto()
    NO_RESCUE = auto()
    CLAIM_TAKES_RUNNING_RUNS = auto()
    CLAIM_TAKES_ENDED_RUNS = auto()
    CLAIM_IGNORES_DUE_TIME = auto()
    SETTLE_IS_NOT_FENCED = auto()
    SETTLE_IGNORES_CANCEL = auto()


@dataclass(frozen=True, kw_only=True)
class World:
    """What is explored. One run is dispatched for now and, with `runs=2`, one for later."""

    runs: int = 1
    left: int = 0
    loses_all_notifications: bool = False
    flaw: Flaw | None = None

    def start(self) -> State:
        return State(runs=(None,) * self.runs, workers=(Worker(),) * 2, notifications=0, left=self.left)


def steps(state: State, world: World) -> Iterator[Step]:
    """Everything that may happen next."""
    for number, run in enumerate(state.runs):
        yield from _in_store(state, number, run, world)
    for worker in dict.fromkeys(state.workers):
        yield from _by_worker(state, worker, world)
    if state.left:
        yield from _unowed(state._replace(left=state.left - 1), world)


def _in_store(state: State, number: int, run: Run | None, world: World) -> Iterator[Step]:
    if run is None:
        is_due = number == 0
        new = Run(state=RunState.QUEUED if is_due else RunState.SCHEDULED, is_due=is_due)
        yield Step(f"dispatch run {number}", _written(state, number, new, world))
    elif not run.is_due:
        yield Step(f"run {number} falls due", _written(state, number, run._replace(is_due=True), world))
    elif run.state is RunState.RUNNING and world.flaw is not Flaw.NO_RESCUE:
        holder = Worker(run=number, attempt=run.attempt)
        if holder not in state.workers:
            yield Step(f"rescue run {number}", _written(state, number, _settled(run, Outcome.LOST, world), world))


def _by_worker(state: State, worker: Worker, world: World) -> Iterator[Step]:
    if worker.is_declared_dead:
        yield Step("worker notices that its lease is lost", _with_worker(state, worker, Worker()))
    if worker.run != NO_RUN:
        yield from _settling(state, worker, world)
    elif worker.is_waiting:
        awake = _with_worker(state, worker, Worker())
        if state.notifications:
            yield Step("worker is notified", awake._replace(notifications=state.notifications - 1))
        if world.flaw is not Flaw.NO_POLLS:
            yield Step("worker polls", awake)
    else:
        yield from _claiming(state, worker, world)


def _claiming(state: State, worker: Worker, world: World) -> Iterator[Step]:
    due = [(number, run) for number, run in enumerate(state.runs) if run is not None and _is_claimable(run, world.flaw)]
    for number, run in due:
        claimed = run._replace(state=RunState.RUNNING, attempt=run.attempt + 1, is_due=True)
        claiming = _with_worker(state, worker, Worker(run=number, attempt=claimed.attempt))
        yield Step(f"worker claims run {number}", _written(claiming, number, claimed, world))
    if not due:
        yield Step("worker finds nothing", _with_worker(state, worker, Worker(is_waiting=True)))


def _is_claimable(run: Run, flaw: Flaw | None) -> bool:
    if flaw is Flaw.CLAIM_TAKES_RUNNING_RUNS and run.state is RunState.RUNNING:
        return True
    if flaw is Flaw.CLAIM_TAKES_ENDED_RUNS and run.state in TERMINAL:
        return True
    return run.state in WAITING and (run.is_due or flaw is Flaw.CLAIM_IGNORES_DUE_TIME)


def _settling(state: State, worker: Worker, world: World) -> Iterator[Step]:
    """The fence refuses an outcome when the run is no longer running under this attempt."""
    run, idle = state.runs[worker.run], _with_worker(state, worker, Worker())
    assert run is not None
    is_held = run.state is RunState.RUNNING and run.attempt == worker.attempt
    if not is_held and world.flaw is not Flaw.SETTLE_IS_NOT_FENCED:
        yield Step("worker settles in vain", idle)
        return
    for outcome in (Outcome.SUCCEEDED, Outcome.FAILED, *([Outcome.CANCELED] if run.is_cancel_requested else [])):
        settled = _settled(run, outcome, world)
        yield Step(f"worker settles run {worker.run}: {outcome}", _written(idle, worker.run, settled, world))


def _settled(run: Run, outcome: Outcome, world: World) -> Run:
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


def _unowed(state: State, world: World) -> Iterator[Step]:
    """Faults, and what operators do."""
    if state.notifications:
        yield Step("FAULT: notification lost", state._replace(notifications=state.notifications - 1), is_owed=False)
        yield Step("FAULT: notification doubled", _notified(state, world), is_owed=False)
    for worker in dict.fromkeys(state.workers):
        yield Step("FAULT: worker dies", _with_worker(state, worker, Worker()), is_owed=False)
        if worker.run != NO_RUN and not worker.is_declared_dead:
            undead = worker._replace(is_declared_dead=True)
            yield Step("FAULT: worker loses its lease", _with_worker(state, worker, undead), is_owed=False)
    for number, run in enumerate(state.runs):
        if run is None:
            continue
        if run.state is RunState.RUNNING:
            asked = run._replace(is_cancel_requested=True)
            yield Step(f"cancel running run {number}", _written(state, number, asked, world), is_owed=False)
        elif run.state in WAITING:
            canceled = run._replace(state=advance(run.state, Transition.CANCEL), is_due=True)
            yield Step(f"cancel run {number}", _written(state, number, canceled, world), is_owed=False)
        elif run.state in REOPENABLE:
            yield Step(f"retry run {number}", _written(state, number, _reopened(run), world), is_owed=False)


def _reopened(run: Run) -> Run:
    queued = advance(run.state, Transition.REOPEN)
    return run._replace(state=queued, max_attempts=run.failures + 1, lost_attempts=0, is_cancel_requested=False)


def _written(state: State, number: int, run: Run, world: World) -> State:
    """The row is committed, and workers are notified if the run can be claimed."""
    after = state._replace(runs=(*state.runs[:number], run, *state.runs[number + 1 :]))
    return _notified(after, world) if run.state in WAITING and run.is_due else after


def _notified(state: State, world: World) -> State:
    """As many notifications as there are workers tell all there is to tell."""
    if world.loses_all_notifications:
        return state
    return state._replace(notifications=min(state.notifications + 1, len(state.workers)))


def _with_worker(state: State, worker: Worker, becomes: Worker) -> State:
    """Workers are sorted: which of them is which makes no difference."""
    others = list(state.workers)
    others.remove(worker)
    return state._replace(workers=tuple(sorted((*others, becomes))))
