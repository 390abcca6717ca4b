"""Applies one operation to all runs that match: in groups, oldest first, so that any number of runs needs little memory
and no long transaction.

Runs that are dispatched after the start are not included. A run that changes meanwhile is skipped.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, TypeAlias

from actorjobs._admin.audit import Audit, describe_criteria, suppress_entries
from actorjobs._admin.filters import MIN_RATE, Criteria, has_criteria, resolve_filter
from actorjobs._engine.services import Services
from actorjobs._jobs.policy import Action
from actorjobs._model.run import Run, RunFilter, RunState
from actorjobs._store.search.terms import parse_words
from actorjobs._support.validation import check_integer, check_number
from actorjobs.errors import InvalidOption, PolicyDenied

GROUP_RUNS = 200
"""Runs in one transaction."""
FAILURES_KEPT = 100
HIGHEST_RATE, MOST_RUNS = 1e9, 10**15
PACE_SECONDS = 0.5
"""With a rate, a group has the runs of so many seconds."""
REST = 2.0
"""Where the database has one writer at a time, the pause after a group is so many times as long as the group took. So
other work goes on: see `benchmarks/scale/bulk.py`."""

ItemResult: TypeAlias = Exception | bool
"""What happened to a run: True if it was changed, False if there was nothing to do, or why it failed."""
BulkAction: TypeAlias = Callable[[Sequence[Run]], Awaitable[Sequence[ItemResult]]]
OnProgress: TypeAlias = Callable[[int, int], object]


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkResult:
    """The result of a bulk operation: `matched` runs, of which `done` were changed and `skipped` had changed meanwhile
    or were denied by the policy. The rest failed. `failed` has the first hundred, as (run id, reason)."""

    matched: int
    done: int = 0
    skipped: int = 0
    failed: tuple[tuple[str, str], ...] = ()


class BulkOptions(Criteria, total=False):
    """`rate` is runs per second, None for as fast as possible. `dry_run` only counts. `limit` stops after so many runs.
    `on_progress(processed, of)` is called after each group. `everything=True` is needed if there is no criterion."""

    everything: bool
    rate: float | None
    dry_run: bool
    limit: int | None
    on_progress: OnProgress | None


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The checked options of a bulk operation."""

    where: RunFilter
    rate: float | None = None
    dry_run: bool = False
    limit: int | None = None
    on_progress: OnProgress | None = None


def build_plan(
    where: RunFilter | None, options: BulkOptions, *, possible: Collection[RunState], default: Collection[RunState]
) -> Plan:
    """Check the options. `InvalidOption` without any criterion unless `everything` is True, and for states that never
    allow the operation."""
    own: dict[str, Any] = {name: options[name] for name in _OWN if name in options}  # type: ignore[literal-required]
    _check_own(own)
    where = resolve_filter(where, {name: value for name, value in options.items() if name not in _OWN})
    if not own.pop("everything", False) and not has_criteria(where):
        raise InvalidOption("this would be done to every run: give a criterion like job=, or everything=True")
    if where.search is not None and not parse_words(where.search):
        raise InvalidOption("search is empty, which every run would match: leave it out, or say what to look for")
    if where.state is None:
        where = replace(where, state=tuple(state for state in RunState if state in default))
    wrong = [state for state in where.state or () if state not in possible]
    if wrong:
        allowed = ", ".join(state for state in RunState if state in possible)
        raise InvalidOption(f"this cannot be done to {wrong[0]} runs: state is one of {allowed}")
    return Plan(where=where, **own)


def exclude_replayed(how: Plan) -> Plan:
    """Their work may have been done by the new run. The caller can still ask for them."""
    return replace(how, where=replace(how.where, replayed=bool(how.where.replayed)))


_OWN = tuple(BulkOptions.__annotations__.keys() - Criteria.__annotations__.keys())


def _check_own(own: Mapping[str, Any]) -> None:
    for name in ("everything", "dry_run"):
        if not isinstance(own.get(name, False), bool):
            raise InvalidOption(f"{name} is True or False")
    if own.get("on_progress") is not None and not callable(own["on_progress"]):
        raise InvalidOption("on_progress is a function, called with how many runs so far and of how many, or None")
    if own.get("rate") is not None:
        check_number(own["rate"], "rate", low=MIN_RATE, high=HIGHEST_RATE)
    if own.get("limit") is not None:
        check_integer(own["limit"], "limit", low=1, high=MOST_RUNS)


@dataclass
class _Tally:
    matched: int = 0
    done: int = 0
    skipped: int = 0
    failed: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])

    def count(self, run: Run, fate: ItemResult) -> None:
        if isinstance(fate, Exception):
            if len(self.failed) < FAILURES_KEPT:
                self.failed.append((run.id, str(fate)))
        elif fate:
            self.done += 1
        else:
            self.skipped += 1

    def result(self) -> BulkResult:
        return BulkResult(matched=self.matched, done=self.done, skipped=self.skipped, failed=tuple(self.failed))


class Bulk:
    """Goes through the runs and calls a function for each group."""

    def __init__(self, core: Services, audit: Audit) -> None:
        self._audit = audit
        self._store = core.store
        self._guard = core.guard
        self._clock = core.clock

    async def run(
        self, action: Action, plan: Plan, act: BulkAction, *, reason: str | None = None, by: str | None = None
    ) -> BulkResult:
        """Do it. `PolicyDenied` unless these runs may be listed. Runs for which the policy denies `action` are
        skipped. The audit trail gets its beginning, as the process may die, and its end with the number of runs."""
        where, tally = plan.where, _Tally()
        await self._guard.runs(tenant=where.tenant, job=where.job, queue=where.queue)
        if plan.dry_run:
            return await self._run(action, plan, act, tally)
        target, early = describe_criteria(where), "it ended early"
        await self._audit.record_start(action, target, reason=reason, by=by, tenant=where.tenant)
        try:
            with suppress_entries():
                result = await self._run(action, plan, act, tally)
            early = ""
            return result
        finally:
            ended: dict[str, Any] = {"runs": tally.done, "reason": early or None, "by": by, "tenant": where.tenant}
            await self._audit.record_done(f"{action} ended", target, **ended)

    async def _run(self, action: Action, plan: Plan, act: BulkAction, tally: _Tally) -> BulkResult:
        where = plan.where
        newest = await self._store.runs.list(RunFilter(), limit=1, cursor=None)
        if not newest.runs:
            return BulkResult(matched=0)
        # By the store's time, and by the ids where time stands still: this operation may create new runs itself.
        last_id, now = newest[0].id, await self._store.now()
        until = min(where.until or now + _INSTANT, now + _INSTANT)
        bounded = replace(plan, where=replace(where, until=until))
        if plan.dry_run and not self._guard.is_on:
            return BulkResult(matched=await self._count(bounded))
        return await self._through(action, bounded, act, last_id, tally)

    async def _count(self, plan: Plan) -> int:
        counted = sum((await self._store.runs.count_by_state(plan.where)).values())
        return counted if plan.limit is None else min(counted, plan.limit)

    async def _through(self, action: Action, plan: Plan, act: BulkAction, last_id: str, tally: _Tally) -> BulkResult:
        cursor, began = None, self._clock.monotonic()
        total = 0 if plan.on_progress is None else await self._count(plan)
        while True:
            group_began = self._clock.monotonic()
            page = await self._store.runs.list(
                plan.where, limit=_group_size(plan, tally.matched), cursor=cursor, oldest_first=True
            )
            group = [run for run in page if run.id <= last_id]
            tally.matched += len(group)
            await self._do(action, plan, act, group, tally)
            if plan.on_progress is not None:
                plan.on_progress(tally.matched, max(total, tally.matched))
            cursor = page.cursor
            if cursor is None or cursor > last_id or tally.matched == plan.limit:
                break
            await self._keep_pace(plan, tally.matched, began, group_began)
        return tally.result()

    async def _do(self, action: Action, plan: Plan, act: BulkAction, group: Sequence[Run], tally: _Tally) -> None:
        allowed = [run for run in group if await self._may(action, run)]
        tally.skipped += len(group) - len(allowed)
        if allowed and not plan.dry_run:
            for run, fate in zip(allowed, await act(allowed), strict=True):
                tally.count(run, fate)

    async def _may(self, action: Action, run: Run) -> bool:
        try:
            await self._guard.run(action, run)
        except PolicyDenied:
            return False
        return True

    async def _keep_pace(self, plan: Plan, matched: int, began: float, group_began: float) -> None:
        if plan.dry_run:
            return
        now = self._clock.monotonic()
        pause = 0.0 if plan.rate is None else began + matched / plan.rate - now
        if self._store.has_one_writer:
            pause = max(pause, REST * (now - group_began))
        if pause > 0:
            await self._clock.sleep(pause)


_INSTANT = timedelta(microseconds=1)


def _group_size(plan: Plan, matched: int) -> int:
    size = GROUP_RUNS if plan.rate is None else min(GROUP_RUNS, max(1, int(plan.rate * PACE_SECONDS)))
    return size if plan.limit is None else min(size, plan.limit - matched)
