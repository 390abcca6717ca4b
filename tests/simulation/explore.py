"""Tries every order of events, breadth first: the first way found to break something is a shortest one."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import RunState
from tests.simulation.protocol import Run, State, World, steps

STARTED_EARLY = "a run was started before it was due"
STARTED_TWICE = "a running run was started"
STARTED_AFTER_END = "a run was started after its end"
TWO_OWNERS = "two workers with valid leases perform one run"
OUTCOMES = "an attempt has no outcome, or more than one"
CANCEL_IGNORED = "a run was canceled while it ran, and waits again"
STUCK = "a run never ends, although the workers go on"


@dataclass
class Findings:
    """How many states there are, and the first thing that goes wrong with the steps to it."""

    states: int
    broken: str | None = None
    path: tuple[str, ...] = ()

    def __str__(self) -> str:
        return "\n    ".join([f"{self.states} states: {self.broken or 'all is well'}", *self.path])


def explore(world: World) -> Findings:
    """Everything that can happen in this world, or as much as it takes to break something."""
    start = world.start()
    came_from: dict[State, tuple[State, str] | None] = {start: None}
    owed_by: dict[State, list[State]] = defaultdict(list)
    todo = [start]
    for before in todo:  # grows meanwhile
        for name, after, is_owed in steps(before, world):
            if after not in came_from:
                came_from[after] = (before, name)
                todo.append(after)
            if is_owed:
                owed_by[after].append(before)
            if (broken := broken_by(before, after)) is not None:
                return Findings(len(todo), broken, (*_path(came_from, before), name))
    ending = _ending(todo, owed_by)
    for state in todo:
        if state not in ending:
            return Findings(len(todo), STUCK, (*_path(came_from, state), str(state)))
    return Findings(len(todo))


def _ending(states: list[State], owed_by: dict[State, list[State]]) -> set[State]:
    """From where owed steps alone bring every run to its end."""
    todo = [state for state in states if all(run is not None and run.state in TERMINAL for run in state.runs)]
    found = set(todo)
    for state in todo:  # grows meanwhile
        new = [before for before in owed_by[state] if before not in found]
        found.update(new)
        todo.extend(dict.fromkeys(new))
    return found


def _path(came_from: dict[State, tuple[State, str] | None], state: State) -> tuple[str, ...]:
    names: list[str] = []
    while (last := came_from[state]) is not None:
        state, name = last
        names.append(name)
    return tuple(reversed(names))


def broken_by(before: State, after: State) -> str | None:
    """What the step has broken; None when all is well."""
    held = [worker.run for worker in after.workers if worker.attempt and not worker.is_declared_dead]
    if len(held) > len(set(held)):
        return TWO_OWNERS
    changed = [(old, new) for old, new in zip(before.runs, after.runs, strict=True) if old and new and old != new]
    return next((broken for old, new in changed if (broken := _of_run(old, new)) is not None), None)


def _of_run(old: Run, new: Run) -> str | None:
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
