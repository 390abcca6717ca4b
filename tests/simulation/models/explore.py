"""Explore every order of events breadth first, so that a counterexample is minimal."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import RunState
from tests.simulation.models.protocol import Run, State, World, steps

STARTED_EARLY = "a run was started before it was due"
STARTED_TWICE = "a running run was started"
STARTED_AFTER_END = "a run was started after it finished"
TWO_OWNERS = "two workers with valid leases perform one run"
OUTCOMES = "an attempt has no outcome, or more than one"
CANCEL_IGNORED = "a run was requeued despite a cancel request"
STUCK = "a run never finishes, although the workers keep running"


@dataclass
class Report:
    """The number of states, and the first violation with the steps that lead to it."""

    states: int
    violation: str | None = None
    path: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "\n    ".join([f"{self.states} states: {self.violation or 'no violations'}", *self.path])


def explore(world: World) -> Report:
    """Explore all reachable states, stopping at the first violation."""
    start = world.start()
    came_from: dict[State, tuple[State, str] | None] = {start: None}
    predecessors: dict[State, list[State]] = defaultdict(list)
    todo = [start]
    for before in todo:  # The list grows during iteration.
        for name, after, is_required in steps(before, world):
            if after not in came_from:
                came_from[after] = (before, name)
                todo.append(after)
            if is_required:
                predecessors[after].append(before)
            if (violation := find_violation(before, after)) is not None:
                return Report(len(todo), violation, (*_path(came_from, before), name))
    finishable = _find_finishable(todo, predecessors)
    for state in todo:
        if state not in finishable:
            return Report(len(todo), STUCK, (*_path(came_from, state), str(state)))
    return Report(len(todo))


def _find_finishable(states: list[State], predecessors: dict[State, list[State]]) -> set[State]:
    """Return the states from which required steps alone can finish every run."""
    todo = [state for state in states if all(run is not None and run.state in TERMINAL for run in state.runs)]
    finishable = set(todo)
    for state in todo:  # The list grows during iteration.
        new = [before for before in predecessors[state] if before not in finishable]
        finishable.update(new)
        todo.extend(dict.fromkeys(new))
    return finishable


def _path(came_from: dict[State, tuple[State, str] | None], state: State) -> tuple[str, ...]:
    names: list[str] = []
    while (last := came_from[state]) is not None:
        state, name = last
        names.append(name)
    return tuple(reversed(names))


def find_violation(before: State, after: State) -> str | None:
    """Return the invariant that a step violates, or `None`."""
    held = [worker.run for worker in after.workers if worker.attempt and not worker.is_declared_dead]
    if len(held) > len(set(held)):
        return TWO_OWNERS
    changed = [(old, new) for old, new in zip(before.runs, after.runs, strict=True) if old and new and old != new]
    return next((violation for old, new in changed if (violation := _find_run_violation(old, new)) is not None), None)


def _find_run_violation(old: Run, new: Run) -> str | None:
    if new.attempt > old.attempt:
        if old.state in TERMINAL:
            return STARTED_AFTER_END
        if old.state is RunState.RUNNING:
            return STARTED_TWICE
        if not old.is_due:
            return STARTED_EARLY
    if new.outcomes != new.attempt - (new.state is RunState.RUNNING):
        return OUTCOMES
    if old.is_cancel_requested and old.state is RunState.RUNNING and new.state in WAITING:
        return CANCEL_IGNORED
    return None
