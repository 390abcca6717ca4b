"""Writes docs/reference/run-states.md from the table of transitions: `make docs`."""

from __future__ import annotations

from pathlib import Path

from actorjobs._model.lifecycle import (
    POISON_CANDIDATE_THRESHOLD,
    POISON_THRESHOLD,
    REOPENABLE,
    TABLE,
    TERMINAL,
    WAITING,
)
from actorjobs._model.run import RunState

PAGE = Path(__file__).with_name("lifecycle.md")


def lifecycle() -> str:
    """The table of transitions as a diagram and as rows."""
    lines = [
        "# The life of a run",
        "",
        "Generated from the table in `actorjobs/_model/lifecycle.py` by `make docs`; a test keeps it true.",
        "",
        "```mermaid",
        "stateDiagram-v2",
        "    [*] --> scheduled: dispatch, due later",
        "    [*] --> queued: dispatch, due now",
        *(f"    {state} --> {after}: {transition}" for (state, transition), after in TABLE.items()),
        *(f"    {state} --> [*]" for state in RunState if state in TERMINAL),
        "```",
        "",
        "| from | what happens | to |",
        "|---|---|---|",
        *(f"| {state} | {transition} | {after} |" for (state, transition), after in TABLE.items()),
        "",
        f"Waiting: {_listed(WAITING)}. Terminal: {_listed(TERMINAL)}. Only an operator's `retry` leads out of a "
        f"terminal state ({_listed(REOPENABLE)}); a succeeded run is never reopened.",
        "",
        "A run whose worker died is rescued. A loss counts for the run that can have caused it: the one that blocked "
        "the worker, or its only run. Of several runs it counts for those that have not ended in more than "
        f"{POISON_CANDIDATE_THRESHOLD} attempts. The first counted loss costs nothing, further ones back off, and "
        f"{POISON_THRESHOLD} in a row make it a dead letter with the reason `poison`. After "
        f"{POISON_CANDIDATE_THRESHOLD} losses it is a poison candidate: a process performs one of these at a time; "
        "when it dies, only the candidate is counted.",
        "",
    ]
    return "\n".join(lines)


def _listed(states: frozenset[RunState]) -> str:
    return ", ".join(f"`{state}`" for state in RunState if state in states)


if __name__ == "__main__":
    PAGE.write_text(lifecycle(), encoding="utf-8")
