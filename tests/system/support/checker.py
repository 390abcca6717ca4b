"""Check the store's history of each run against the effects that its handler logged."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import actorjobs as aj
from actorjobs._model.poison import POISON_THRESHOLD

TERMINAL = {aj.RunState.SUCCEEDED, aj.RunState.DEAD_LETTERED, aj.RunState.CANCELED, aj.RunState.EXPIRED}
CLOCK_SLACK_SECONDS = 0.05
"""The maximum time between a commit and the next read of the wall clock."""


@dataclass
class Effects:
    """The effects that one attempt's handler logged.

    `started` and `last` are readings of this host's monotonic clock.
    """

    started: list[float] = field(default_factory=list)
    walls: list[float] = field(default_factory=list)
    last: float = 0.0
    pids: set[int] = field(default_factory=set)
    ended: bool = False
    canceled: bool = False


def read_effects(directory: Path) -> dict[str, dict[int, Effects]]:
    """Return the effects by run ID and attempt, skipping lines truncated by SIGKILL."""
    effects: dict[str, dict[int, Effects]] = defaultdict(dict)
    for path in directory.glob("*.jsonl"):
        for line in path.read_bytes().splitlines():
            try:
                entry = json.loads(line)
            except ValueError:
                continue
            effect = effects[entry["run"]].setdefault(entry["attempt"], Effects())
            effect.last = max(effect.last, entry["mono"])
            effect.pids.add(entry["pid"])
            effect.ended |= entry["event"] == "end"
            effect.canceled |= entry["event"] == "canceled"
            if entry["event"] == "start":
                effect.started.append(entry["mono"])
                effect.walls.append(entry["wall"])
    return effects


@dataclass(frozen=True)
class DispatchRecord:
    """The client's record of an accepted run.

    `canceled_waiting` is true if the store confirmed a cancellation before the first
    attempt.
    """

    kind: str
    canceled_waiting: bool = False


def find_violations(
    dispatched: dict[str, DispatchRecord],
    runs: dict[str, aj.types.Run],
    attempts: dict[str, Sequence[aj.types.Attempt]],
    effects: dict[str, dict[int, Effects]],
) -> list[str]:
    """Return a description of each violated guarantee."""
    errors: list[str] = []
    for run_id, dispatch in dispatched.items():
        if run_id not in runs:
            errors.append(f"{run_id}: accepted, but missing from the store")
            continue
        run_effects = effects.get(run_id, {})
        errors += _check_run(runs[run_id], attempts[run_id], run_effects, dispatch)
    errors += [f"{run_id}: performed, but never dispatched" for run_id in effects if run_id not in dispatched]
    return errors


def _lost_attempts(attempts: Sequence[aj.types.Attempt]) -> list[aj.types.Attempt]:
    return [attempt for attempt in attempts if attempt.outcome is aj.types.Outcome.LOST]


def _check_run(
    run: aj.types.Run, attempts: Sequence[aj.types.Attempt], run_effects: dict[int, Effects], dispatch: DispatchRecord
) -> Iterable[str]:
    if run.state not in TERMINAL:
        yield f"{run.id}: {run.state} at the end ({run.lost_attempts} lost attempts)"
        return
    numbers = [attempt.number for attempt in attempts]
    if numbers != list(range(1, len(numbers) + 1)) or run.attempt != len(numbers):
        yield f"{run.id}: attempts {numbers}, but the run has {run.attempt}"
    yield from _check_effects(run, run_effects)
    yield from _check_outcomes(run, attempts, run_effects, dispatch)


def _check_effects(run: aj.types.Run, run_effects: dict[int, Effects]) -> Iterable[str]:
    assert run.finished_at is not None
    finished = run.finished_at.timestamp()
    due = run.available_at.timestamp()
    previous: Effects | None = None
    for number in sorted(run_effects):
        effect = run_effects[number]
        if len(effect.started) > 1 or len(effect.pids) > 1:
            yield f"{run.id}: attempt {number} was performed {len(effect.started)} times by {effect.pids}"
        if number > run.attempt:
            yield f"{run.id}: attempt {number} was performed, but the store has only {run.attempt}"
        if any(wall > finished + CLOCK_SLACK_SECONDS for wall in effect.walls):
            yield f"{run.id}: attempt {number} started after the run had finished"
        if number == run.attempt and any(wall < due - CLOCK_SLACK_SECONDS for wall in effect.walls):
            yield f"{run.id}: attempt {number} started {due - min(effect.walls):.3f} s before it was due"
        if previous is not None and effect.started and previous.last > effect.started[0]:
            yield f"{run.id}: attempt {number} started before attempt {number - 1} had stopped"
        previous = effect


def _check_outcomes(
    run: aj.types.Run, attempts: Sequence[aj.types.Attempt], run_effects: dict[int, Effects], dispatch: DispatchRecord
) -> Iterable[str]:
    succeeded = [attempt.number for attempt in attempts if attempt.outcome is aj.types.Outcome.SUCCEEDED]
    if (run.state is aj.RunState.SUCCEEDED) != (len(succeeded) == 1):
        yield f"{run.id}: {run.state} with succeeded attempts {succeeded}"
    if succeeded and (run.result != f"{run.id}/{succeeded[0]}" or not run_effects.get(succeeded[0], Effects()).ended):
        yield f"{run.id}: result {run.result!r} is not what attempt {succeeded[0]} returned"
    if run.reason == "poison" and len(_lost_attempts(attempts)) < POISON_THRESHOLD:
        yield f"{run.id}: dead-lettered as poison after {[a.outcome for a in attempts]}"
    if dispatch.kind == "killer" and (run.state, run.reason) != (aj.RunState.DEAD_LETTERED, "poison"):
        yield f"{run.id}: a killer ended as {run.state} ({run.reason})"
    if dispatch.kind == "plain" and run.state is not aj.RunState.SUCCEEDED:
        yield f"{run.id}: {run.state} ({run.reason}), should have succeeded: {[a.outcome for a in attempts]}"
    if dispatch.canceled_waiting and run_effects:
        yield f"{run.id}: canceled while waiting, but started anyway"


def summarize(runs: dict[str, aj.types.Run], attempts: dict[str, Sequence[aj.types.Attempt]]) -> dict[str, Any]:
    """Return counts of runs and attempts for the test log."""
    outcomes: dict[str, int] = defaultdict(int)
    states: dict[str, int] = defaultdict(int)
    for run in runs.values():
        states[run.state.value] += 1
        for attempt in attempts[run.id]:
            outcomes[attempt.outcome.value] += 1
    return {"runs": len(runs), "states": dict(states), "attempts": dict(outcomes)}
