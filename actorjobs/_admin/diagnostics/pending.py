"""Finds waiting and running runs that this code could not perform, before it is deployed."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from actorjobs._codec import encode
from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.registry import Registry
from actorjobs._jobs.steps.names import has_user_value
from actorjobs._jobs.steps.types import StepTypes
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Run, RunFilter, RunState, StepRecord
from actorjobs._store import Store
from actorjobs.errors import PayloadInvalid

PAGE_SIZE: Final = 200
EXAMPLES: Final = 3
MOST_GROUPS: Final = 1000
MOST_UNCHECKED: Final = 10
PENDING: Final = tuple(state for state in RunState if state not in TERMINAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class IncompatibleRuns:
    """Runs of one job and version that this code could not perform, for the same reason.

    `reason` names the wrong field and never shows its value. `examples` are the ids of the first few runs.
    """

    job: str
    version: int
    reason: str
    runs: int
    examples: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingReport:
    """How many runs were checked, and which do not fit. Without `incompatible`, this code can perform all of them.

    `unchecked` names by job some recorded steps and messages that were not found in the code: they were renamed or
    removed, or only the running handler knows their name or function."""

    checked: int
    incompatible: tuple[IncompatibleRuns, ...]
    unchecked: Mapping[str, Sequence[str]] = field(default_factory=dict[str, Sequence[str]])


@dataclass
class _Group:
    runs: int = 0
    examples: list[str] = field(default_factory=list[str])


async def check_pending(
    store: Store, registry: Registry, on_progress: Callable[[int], object] | None = None
) -> PendingReport:
    """Check all runs that wait or run, oldest first."""
    groups: dict[tuple[str, int, str], _Group] = {}
    checked, unchecked = 0, dict[str, list[str]]()

    @cache
    def types_of(job: str) -> StepTypes:
        definition = registry.jobs[job]
        return StepTypes(definition.handler, definition.messages)

    async for run, steps in _pending(store):
        reason = why_not(registry, run)
        for step in filter(has_user_value, steps if reason is None else ()):
            if step.result is not None and is_encrypted(step.result):
                reason = str(missing_key_error(parse_key_id(step.result)))
            reason = reason or types_of(run.job).find_incompatibility(step)
            if not types_of(run.job).of(step):
                unchecked[run.job] = sorted({*unchecked.get(run.job, ()), step.name.partition("#")[0]})[:MOST_UNCHECKED]
        checked += 1
        if on_progress is not None and checked % PAGE_SIZE == 0:
            on_progress(checked)
        if reason is None:
            continue
        key = (run.job, run.version, reason)
        if key not in groups and len(groups) >= MOST_GROUPS:
            key = (run.job, run.version, "and other reasons")
        group = groups.setdefault(key, _Group())
        group.runs += 1
        if len(group.examples) < EXAMPLES:
            group.examples.append(run.id)
    incompatible = [
        IncompatibleRuns(job=job, version=version, reason=reason, runs=group.runs, examples=tuple(group.examples))
        for (job, version, reason), group in sorted(groups.items())
    ]
    return PendingReport(checked=checked, incompatible=tuple(incompatible), unchecked=unchecked)


async def _pending(store: Store) -> AsyncIterator[tuple[Run, Sequence[StepRecord]]]:
    cursor, is_first = None, True
    while is_first or cursor is not None:
        page = await store.runs.list(RunFilter(state=PENDING), limit=PAGE_SIZE, cursor=cursor, oldest_first=True)
        cursor, is_first = page.cursor, False
        begun = [run.id for run in page if run.attempt]
        steps = dict(zip(begun, await store.steps.list_for_runs(begun) if begun else (), strict=True))
        for run in page:
            yield run, [*steps.get(run.id, {}).values()]


def why_not(registry: Registry, run: Run) -> str | None:
    """Why this code could not perform the run, without any value of its payload. None if it could."""
    if run.job not in registry.jobs:
        return "unknown job"
    definition = registry.jobs[run.job]
    if run.version > definition.version:
        return f"newer version: this code knows it up to {definition.version}"
    if run.missing_key is not None:
        return str(missing_key_error(run.missing_key))
    if run.is_blocked:
        return None  # its payload may be incomplete until then
    constructor_args = encode(dict(run.constructor_args)) if run.constructor_args else None
    try:
        definition.decode_payload(encode(run.payload), constructor_args, version=run.version)
    except PayloadInvalid as error:
        return str(error)
    except Exception as error:  # the application's own validator may raise anything, and quote the value
        return f"payload: validating it raised {type(error).__name__}"
    return None
