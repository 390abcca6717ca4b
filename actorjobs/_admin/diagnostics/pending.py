"""Check before a deploy that pending runs are compatible with the new code."""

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
MAX_EXAMPLES: Final = 3
MAX_GROUPS: Final = 1000
MAX_UNCHECKED: Final = 10
PENDING: Final = tuple(state for state in RunState if state not in TERMINAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class IncompatibleRuns:
    """A group of pending runs that this code cannot perform for the same reason.

    Attributes:
        job: The name of the job.
        version: The payload version of the runs.
        reason: The incompatibility. It may name a field but never includes its value.
        runs: The number of runs in the group.
        examples: The IDs of the oldest runs in the group, at most three.
    """

    job: str
    version: int
    reason: str
    runs: int
    examples: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class PendingReport:
    """The result of `Runtime.check_pending`.

    Attributes:
        checked: The number of waiting and running runs that were checked.
        incompatible: The runs that this code cannot perform, grouped by job, version,
            and reason. Empty if all runs are compatible.
        unchecked: The names of recorded steps and messages that were not found in the
            code, by job (at most 10 per job). They were renamed or removed, or their
            name or function is only determined at run time.
    """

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
    """Check all waiting and running runs against `registry`, oldest first."""
    groups: dict[tuple[str, int, str], _Group] = {}
    checked = 0
    unchecked: dict[str, list[str]] = {}

    @cache
    def get_step_types(job: str) -> StepTypes:
        definition = registry.jobs[job]
        return StepTypes(definition.handler, definition.messages)

    async for run, steps in _iter_pending(store):
        reason = _find_incompatibility(registry, run)
        for step in filter(has_user_value, steps if reason is None else ()):
            if step.result is not None and is_encrypted(step.result):
                reason = str(missing_key_error(parse_key_id(step.result)))
            reason = reason or get_step_types(run.job).find_incompatibility(step)
            if not get_step_types(run.job).find_codecs(step):
                names = {*unchecked.get(run.job, ()), step.name.partition("#")[0]}
                unchecked[run.job] = sorted(names)[:MAX_UNCHECKED]
        checked += 1
        if on_progress is not None and checked % PAGE_SIZE == 0:
            on_progress(checked)
        if reason is None:
            continue
        key = (run.job, run.version, reason)
        if key not in groups and len(groups) >= MAX_GROUPS:
            key = (run.job, run.version, "other reasons")
        group = groups.setdefault(key, _Group())
        group.runs += 1
        if len(group.examples) < MAX_EXAMPLES:
            group.examples.append(run.id)
    incompatible = [
        IncompatibleRuns(job=job, version=version, reason=reason, runs=group.runs, examples=tuple(group.examples))
        for (job, version, reason), group in sorted(groups.items())
    ]
    return PendingReport(checked=checked, incompatible=tuple(incompatible), unchecked=unchecked)


async def _iter_pending(store: Store) -> AsyncIterator[tuple[Run, Sequence[StepRecord]]]:
    cursor = None
    is_first = True
    while is_first or cursor is not None:
        page = await store.runs.list(RunFilter(state=PENDING), limit=PAGE_SIZE, cursor=cursor, oldest_first=True)
        cursor = page.cursor
        is_first = False
        started_ids = [run.id for run in page if run.attempt]
        steps = dict(zip(started_ids, await store.steps.list_for_runs(started_ids) if started_ids else (), strict=True))
        for run in page:
            yield run, list(steps.get(run.id, {}).values())


def _find_incompatibility(registry: Registry, run: Run) -> str | None:
    """Return the reason why this code cannot perform the run, or `None` if it can.

    The reason never includes a payload value.
    """
    if run.job not in registry.jobs:
        return "unknown job"
    definition = registry.jobs[run.job]
    if run.version > definition.version:
        return f"newer version: this code supports up to version {definition.version}"
    if run.missing_key is not None:
        return str(missing_key_error(run.missing_key))
    if run.is_blocked:
        return None  # The payload may be incomplete until the run is unblocked.
    constructor_args = encode(dict(run.constructor_args)) if run.constructor_args else None
    try:
        definition.decode_payload(encode(run.payload), constructor_args, version=run.version)
    except PayloadInvalid as error:
        return str(error)
    except Exception as error:  # A user-defined validator can raise anything and may quote the value.
        return f"payload: validation raised {type(error).__name__}"
    return None
