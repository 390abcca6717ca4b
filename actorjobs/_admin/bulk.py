"""Apply one operation to all runs that match a filter.

Runs are processed in groups, oldest first, which bounds memory use and transaction
length. Runs dispatched after the operation starts are excluded, and runs that change
concurrently are skipped.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any, NamedTuple, TypeAlias

from actorjobs._admin.audit import describe_criteria, suppress_entries
from actorjobs._admin.context import AdminContext
from actorjobs._admin.filters import (
    MIN_RATE,
    Criteria,
    authorize_batch,
    authorize_listing,
    build_filter,
    exclude_recovered,
    has_criteria,
)
from actorjobs._jobs.policy import Action
from actorjobs._model.lifecycle import CANCELABLE, REOPENABLE, TERMINAL, WAITING
from actorjobs._model.refusals import OUT_OF_ORDER, Refusal, find_refusal
from actorjobs._model.run import Run, RunFilter, RunState, only_name, parse_batch_id
from actorjobs._store.search.filters import Selection
from actorjobs._store.search.terms import StrictSearch, parse_search_terms
from actorjobs._support.sequences import batched
from actorjobs._support.text import plural
from actorjobs._support.validation import check_integer, check_number
from actorjobs.errors import InvalidOption, PolicyDenied, ValueRejected

GROUP_SIZE = 200
"""The maximum number of runs per transaction."""
MAX_EXAMPLE_IDS = 3
MAX_REASONS = 10
_OTHER_ERRORS = Refusal("It has an error that is not listed above.")
MAX_REPORTED_FAILURES = 100
MAX_RATE = 1e9
MAX_RUNS = 10**15
PACE_SECONDS = 0.5
"""The target interval between groups when the operation has a rate limit."""
PAUSE_FACTOR = 2.0
"""The pause after a group, as a multiple of the time that the group took.

The pause applies only to single-writer databases, where it lets other writes proceed.
"""
BUSY_PAUSE_FACTOR = 4.0
"""The same on any database, while this process has other transactions in flight.

They share the event loop with the operation. See `benchmarks/scale/bulk.py`.
"""
MAX_PAUSE_SECONDS = 1.0
"""The cap on both pauses. A slow group has mostly waited, and let other work proceed."""
MAX_HOLD_SECONDS = 3600.0
"""The time after which `hold_batch` expires, in case its process has died."""

ItemResult: TypeAlias = Exception | bool
"""The result for one run: `True` if changed, `False` if skipped, or the error."""
BulkAction: TypeAlias = Callable[[Sequence[str]], Awaitable[Mapping[str, ItemResult]]]
"""A function that changes the runs with these IDs, and returns the results by run ID.

A run without a result was skipped. The results can include further runs (`Plan.list_included`).
"""
OnProgress: TypeAlias = Callable[[int, int], object]
"""A progress callback, called with the number of processed runs and the total."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BulkResult:
    """The result of a bulk operation.

    Except in a dry run, `matched - done - skipped` is the number of failures.

    Attributes:
        matched: The number of runs that matched the filter, until `limit` was reached. For
            a retry, this also counts the children that were included with their parents.
        done: The number of runs that were changed. Always 0 in a dry run.
        skipped: The number of runs that needed no change, changed concurrently, were
            denied by the policy, were not deleted because another run needs them, or were
            left out so that a backfill repeats each effect once.
        failed: The first 100 failures, as `(run ID, error message)` pairs. They include
            the runs that a retry or replay has refused, such as obsolete runs.
        notes: Warnings for the operator, as sentences. They count all failures, and the
            skips of a backfill, by reason. A dry run of a cancellation also counts the dead
            letters, and a retry counts the dead-lettered children that it has left.
    """

    matched: int
    done: int = 0
    skipped: int = 0
    failed: tuple[tuple[str, str], ...] = ()
    notes: tuple[str, ...] = ()


class Preview(NamedTuple):
    """The runs that an operator is asked to confirm an action on.

    Attributes:
        ids: The IDs of the runs, in order, and of any batches that the action changes.
        matched: The number of runs, as in `BulkResult`.
        notes: Warnings for the operator.
    """

    ids: Sequence[str]
    matched: int
    notes: tuple[str, ...] = ()


def describe_newer_runs(count: int) -> tuple[str, ...]:
    """Return the note for the runs that match a confirmed action, but that its preview did not count."""
    if not count:
        return ()
    runs = plural(count, "newer matching run", "{:,}".format)
    return (f"Left {runs} unchanged, which the preview did not count. To include newer runs, repeat the action.",)


class RunChange(NamedTuple):
    """The result of an action on one run.

    Attributes:
        run: The run after the change.
        children: The children that a retry has included.
        notes: Warnings for the operator, as in `BulkResult`.
        summary: Sentences about the effect on the run's chain, or the lack of any effect. They are not logged.
    """

    run: Run
    children: Sequence[Run] = ()
    notes: tuple[str, ...] = ()
    summary: tuple[str, ...] = ()


class BulkOptions(Criteria, total=False):
    """The keyword arguments of bulk operations such as `Runs.cancel_many`.

    All keys of `Criteria` are accepted too.

    Attributes:
        everything: Must be `True` to run the operation without any criterion.
        rate: The maximum number of runs per second, at least 0.01. Unlimited by
            default.
        dry_run: Count the matching runs without changing them.
        limit: The maximum number of runs to process, not counting failures. Unlimited
            by default. A retry can exceed it to keep a run together with its failed children.
        on_progress: Called as `on_progress(processed, total)` after each group of up to
            200 runs.
    """

    everything: bool
    rate: float | None
    dry_run: bool
    limit: int | None
    on_progress: OnProgress | None


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The validated options of a bulk operation."""

    where: RunFilter
    rate: float | None = None
    dry_run: bool = False
    limit: int | None = None
    on_progress: OnProgress | None = None
    apply_in_order: BulkAction | None = None
    """The action for runs with an `Ordered` key, which then go first, sorted by position."""
    run_ids: Sequence[str] | None = None
    """The only runs to process, in this order. Of `where`, only `eligibility` then applies."""
    has_filter: bool = True
    """Whether the caller has selected the runs with `where`, even if a preview has since listed them."""
    on_counted: Callable[[Sequence[str]], object] | None = None
    """A function that a dry run calls with each group of IDs, in the order that `run_ids` needs."""
    target: str | None = None
    """The description of the runs in the audit log. Defaults to the criteria."""
    command: str | None = None
    """The command to suggest with an override, if the caller's own has no such flag."""
    revisits_skipped: bool = False
    """Whether to try skipped runs again at the end, because a later group may free them."""
    list_included: Callable[[Sequence[str]], Awaitable[Mapping[str, str]]] | None = None
    """A function that maps each further run that the action changes to the selected run that includes it."""

    @property
    def selection(self) -> Selection:
        """The IDs of the selected runs if the caller listed them, or else the filter."""
        return self.where if self.run_ids is None else set(self.run_ids)

    @property
    def eligibility(self) -> RunFilter:
        """The criteria that a listed run must still meet, because they decide whether the action is safe."""
        return RunFilter(state=self.where.state, replayed=self.where.replayed, has_journal=self.where.has_journal)


def build_plan(options: BulkOptions, *, possible: Collection[RunState], default: Collection[RunState]) -> Plan:
    """Validate the options of a bulk operation.

    `possible` contains the states that the operation applies to. `default` contains the
    states to select if the caller gives none.

    Raises:
        InvalidOption: An option is invalid, a state is not in `possible`, or there is
            no criterion and `everything` is not `True`.
    """
    settings: dict[str, Any] = {name: options[name] for name in _OPTION_NAMES if name in options}  # type: ignore[literal-required]
    check_options(settings)
    where = build_filter({name: value for name, value in options.items() if name not in _OPTION_NAMES})
    if not settings.pop("everything", False) and not has_criteria(where):
        raise InvalidOption(
            "This operation would apply to every run. Pass a criterion such as job=, or confirm with everything=True."
        )
    if where.search is not None:
        where = replace(where, search=StrictSearch(where.search))
    if where.search is not None and not parse_search_terms(where.search):
        raise InvalidOption("search is empty and would match every run. Provide a search term, or omit search.")
    if where.state is None:
        default = exclude_recovered(default, where.error)
        where = replace(where, state=tuple(state for state in RunState if state in default))
    invalid = [state for state in where.state or () if state not in possible]
    if invalid:
        allowed = ", ".join(state for state in RunState if state in possible)
        raise InvalidOption(
            f"This operation does not apply to {invalid[0]} runs. Expected one of these states: {allowed}."
        )
    return Plan(where=where, **settings)


def exclude_replayed(plan: Plan) -> Plan:
    """Exclude replayed runs, unless the caller explicitly selected them."""
    # Their replays may already have done the work.
    return replace(plan, where=replace(plan.where, replayed=bool(plan.where.replayed)))


def plan_action(action: str, options: BulkOptions, *, again: bool = False, keep_time: bool = False) -> Plan:
    """Build the plan of a `Runs.*_many` method, with the action's default states."""
    match action:
        case "cancel":
            return exclude_replayed(build_plan(options, possible=CANCELABLE, default=CANCELABLE))
        case "retry":
            return exclude_replayed(build_plan(options, possible=REOPENABLE, default={RunState.DEAD_LETTERED}))
        case "replay":
            default = RunState.SUCCEEDED if again else RunState.DEAD_LETTERED
            return build_plan(options, possible=TERMINAL, default={default})
        case "reschedule":
            return build_plan(options, possible=WAITING, default=WAITING if keep_time else {RunState.RETRYING})
        case _:
            return build_plan(options, possible=WAITING | TERMINAL, default=TERMINAL)


_OPTION_NAMES = tuple(BulkOptions.__annotations__.keys() - Criteria.__annotations__.keys())


def check_options(settings: Mapping[str, Any]) -> None:
    """Raise `InvalidOption` if an option of `BulkOptions`, other than a criterion, is invalid."""
    for name in ("everything", "dry_run"):
        if not isinstance(settings.get(name, False), bool):
            raise InvalidOption(f"{name} must be True or False, got {type(settings[name]).__name__}.")
    if settings.get("on_progress") is not None and not callable(settings["on_progress"]):
        raise InvalidOption(
            f"on_progress must be a function of (processed, total), got {type(settings['on_progress']).__name__}."
        )
    if settings.get("rate") is not None:
        check_number(settings["rate"], "rate", low=MIN_RATE, high=MAX_RATE)
    if settings.get("limit") is not None:
        check_integer(settings["limit"], "limit", low=1, high=MAX_RUNS)


@dataclass
class _RefusedRuns:
    """The runs that a bulk operation has left unchanged for one reason."""

    refusal: Refusal
    first_message: str
    count: int = 0
    example_ids: list[str] = field(default_factory=list[str])

    def add(self, run_id: str) -> None:
        self.count += 1
        if len(self.example_ids) < MAX_EXAMPLE_IDS:
            self.example_ids.append(run_id)

    def describe(self, command: str | None) -> str:
        first_id = self.example_ids[0]
        if self.count == 1:  # Its own message has the most specific advice.
            if self.first_message.startswith(f"Run {first_id} "):
                return self.first_message
            return f"{self._summarize(f'run {first_id}')}: {self.first_message}"
        summary = self._summarize(f"{self.count:,} runs")
        examples = ", ".join(self.example_ids)
        if self.count > len(self.example_ids):
            examples = f"such as {examples}"
        sentences = [f"{summary} ({examples}), each for this reason: {self.refusal.reason}"]
        if self.first_message != self.refusal.reason:
            sentences.append(f"See `runs explain {first_id}`.")
        flag = self.refusal.override
        if flag is not None:
            advice = f"use `{command} --{flag}`" if command else f"repeat the command with --{flag}, or {flag}=True"
            sentences.append(f"If you have verified that the work is needed, {advice}.")
        return " ".join(sentences)

    def _summarize(self, runs: str) -> str:
        return f"Skipped {runs}" if self.refusal.is_skip else f"Left {runs} unchanged"


@dataclass
class _Tally:
    """The action of a bulk operation, and its results so far."""

    action: Action
    apply: BulkAction
    reason: str | None = None
    matched: int = 0
    done: int = 0
    skipped: int = 0
    refused: dict[Refusal, _RefusedRuns] = field(default_factory=dict[Refusal, _RefusedRuns])
    refused_count: int = 0
    failed: list[tuple[str, str]] = field(default_factory=list[tuple[str, str]])
    to_revisit: list[str] = field(default_factory=list[str])
    out_of_turn: set[str] = field(default_factory=set[str])
    """The IDs of the runs that are processed before the scan by ID reaches them."""

    @property
    def processed(self) -> int:
        """The number of runs that count toward the limit. Refused runs would fill it again in every repetition."""
        return self.matched - self.refused_count

    def count(self, run_id: str, result: ItemResult) -> None:
        if isinstance(result, Exception):
            self._count_error(run_id, result)
        elif result:
            self.done += 1
        else:
            self.skipped += 1

    def skip(self, run_ids: Collection[str]) -> None:
        """Count listed runs that are no longer eligible."""
        self.matched += len(run_ids)
        self.skipped += len(run_ids)

    def _count_error(self, run_id: str, error: Exception) -> None:
        self.refused_count += 1
        refusal = find_refusal(error) or Refusal(str(error))
        if refusal.is_skip:
            self.skipped += 1
        elif len(self.failed) < MAX_REPORTED_FAILURES:
            self.failed.append((run_id, str(error)))
        if refusal not in self.refused and find_refusal(error) is None and len(self.refused) >= MAX_REASONS:
            refusal = _OTHER_ERRORS  # Messages that name their runs never repeat.
        self.refused.setdefault(refusal, _RefusedRuns(refusal, str(error))).add(run_id)

    def result(self, plan: Plan) -> BulkResult:
        # Unlike most refused runs, these have work that nothing else has done, so they come first.
        groups = sorted(self.refused.values(), key=lambda runs: runs.refusal != OUT_OF_ORDER)
        notes = tuple(runs.describe(plan.command) for runs in groups)
        return BulkResult(
            matched=self.matched, done=self.done, skipped=self.skipped, failed=tuple(self.failed), notes=notes
        )


class Bulk:
    """An executor that applies a function to the matching runs, group by group."""

    def __init__(self, context: AdminContext) -> None:
        self._resolver = context.resolver
        self._audit = context.audit
        self._store = context.services.store
        self._guard = context.services.guard
        self._clock = context.services.clock
        self._held_batches: set[str] = set()

    @asynccontextmanager
    async def hold_batch(self, batch: str | None) -> AsyncGenerator[None]:
        """Keep a batch from finishing or dispatching callbacks during the block.

        Retrying the runs of a batch can take many transactions, and the batch must not
        react to the intermediate states. If the process dies, the hold expires after
        one hour.
        """
        batch_id = None if batch is None else parse_batch_id(batch)
        if batch_id is None or batch_id in self._held_batches:
            yield
            return
        await authorize_batch(self._guard, self._store, batch_id)
        self._held_batches.add(batch_id)
        try:
            await self._store.batches.hold(batch_id, MAX_HOLD_SECONDS)
            yield
        finally:
            self._held_batches.discard(batch_id)
            await self._store.batches.hold(batch_id, 0)
            self._resolver.schedule_check(batch_ids=[batch_id])

    async def run(
        self, action: Action, plan: Plan, apply: BulkAction, *, reason: str | None = None, override: str = ""
    ) -> BulkResult:
        """Execute the plan, skipping runs for which the policy denies `action`.

        Two audit entries are written. The first precedes any change, because the
        process may die. The second records the number of changed runs. `override` is
        appended to their target. Each group also gets a detail entry that names its runs.

        Raises:
            PolicyDenied: The policy does not allow listing these runs.
        """
        where = await authorize_listing(self._guard, plan.where, is_search=plan.has_filter)
        plan = replace(plan, where=where)
        tally = _Tally(action, apply, reason)
        if plan.dry_run:
            return await self._run(plan, tally)
        await self._resolver.merge_for(where)
        target = (plan.target or describe_criteria(where)) + override
        tenant = only_name(where.tenant)
        await self._audit.record_start(action, target, reason=reason, tenant=tenant)
        try:
            with suppress_entries():
                result = await self._run(plan, tally)
        except BaseException:
            await self._audit.record_interruption(f"{action} finished", target, runs=tally.done, tenant=tenant)
            raise
        await self._audit.record_done(f"{action} finished", target, runs=tally.done, tenant=tenant)
        return result

    async def count(self, action: Action, plan: Plan) -> int:
        """Return the number of runs that a dry run of the plan matches."""
        plan = replace(plan, dry_run=True, on_progress=None, on_counted=None)
        return (await self.run(action, plan, _change_nothing)).matched

    async def list_ids(self, action: Action, plan: Plan) -> Sequence[str]:
        """Return the IDs of the runs that a dry run of the plan matches."""
        run_ids: list[str] = []
        plan = replace(plan, dry_run=True, on_progress=None, on_counted=run_ids.extend)
        await self.run(action, plan, _change_nothing)
        return run_ids

    def with_runs(self, plan: Plan, function: Callable[[Sequence[Run]], Awaitable[Sequence[ItemResult]]]) -> BulkAction:
        """Adapt an action that needs the runs themselves. Fetching them costs as much as most changes."""

        async def apply(run_ids: Sequence[str]) -> Mapping[str, ItemResult]:
            group = await self._fetch(plan, run_ids)
            return dict(zip(group, await function(list(group.values())), strict=True))

        return apply

    async def _run(self, plan: Plan, tally: _Tally) -> BulkResult:
        where = plan.where
        newest = await self._store.runs.list(RunFilter(), limit=1, cursor=None, omit_large=True)
        if not newest.runs:
            return BulkResult(matched=0)
        # The operation may create runs itself, so exclude runs created after it
        # started. Compare IDs as well as timestamps, in case the clock is frozen.
        last_id = newest[0].id
        now = await self._store.now()
        until = min(where.until or now + _MICROSECOND, now + _MICROSECOND)
        bounded = replace(plan, where=replace(where, until=until))
        needs_only_count = plan.dry_run and plan.on_counted is None and not self._guard.is_enabled
        if needs_only_count and not await self._may_include_runs(bounded):
            return BulkResult(matched=await self._count(bounded))
        return await self._process_all(bounded, last_id, tally)

    async def _may_include_runs(self, plan: Plan) -> bool:
        """Return `False` if no matching run can include others, which takes a journal."""
        if plan.list_included is None:
            return False
        return await self._count(replace(plan, where=replace(plan.where, has_journal=True))) > 0

    async def _count(self, plan: Plan) -> int:
        if plan.run_ids is None:
            count = sum((await self._store.runs.count_by_state(plan.where)).values())
        else:
            count = len(await self._store.runs.filter_ids(plan.eligibility, plan.run_ids))
        return count if plan.limit is None else min(count, plan.limit)

    async def _process_all(self, plan: Plan, last_id: str, tally: _Tally) -> BulkResult:
        started = self._clock.monotonic()
        total = len(plan.run_ids or ())
        if plan.on_progress is not None and plan.run_ids is None:
            total = await self._count(plan)
        group_started = started

        async def process(run_ids: Sequence[str], function: BulkAction) -> None:
            nonlocal group_started
            for number, part in enumerate(await self._split(plan, tally, run_ids)):
                group = [run_id for run_id in part if run_id not in tally.out_of_turn]
                if number > 0 and (not group or _is_full(plan, tally)):
                    continue
                if number > 0:
                    await self._throttle(plan, tally.matched, started, group_started)
                    group_started = self._clock.monotonic()
                tally.matched += len(group)
                await self._process_group(plan, function, group, tally)
                if plan.on_progress is not None:
                    plan.on_progress(tally.matched, max(total, tally.matched))

        ordered = await self._list_ordered(plan) if plan.run_ids is None else plan.run_ids
        position = 0
        while position < len(ordered):
            group_started = self._clock.monotonic()
            ids = ordered[position : position + _group_size(plan, tally.processed)]
            position += len(ids)
            eligible = await self._store.runs.filter_ids(plan.eligibility, ids)
            if plan.run_ids is not None and not plan.dry_run:
                tally.skip(set(ids) - set(eligible) - tally.out_of_turn)
            await process(eligible, await self._choose_action(plan, tally, eligible))
            tally.out_of_turn.update(ids)
            if _is_full(plan, tally):
                break
            if position < len(ordered):
                await self._throttle(plan, tally.matched, started, group_started)
        cursor = None
        while plan.run_ids is None and not _is_full(plan, tally):
            group_started = self._clock.monotonic()
            ids, cursor = await self._store.runs.list_ids(
                plan.where, limit=_group_size(plan, tally.processed), cursor=cursor
            )
            await process([run_id for run_id in ids if run_id <= last_id], tally.apply)
            if cursor is None or cursor > last_id or _is_full(plan, tally):
                break
            await self._throttle(plan, tally.matched, started, group_started)
        await self._revisit(plan, tally)
        return tally.result(plan)

    async def _choose_action(self, plan: Plan, tally: _Tally, run_ids: Sequence[str]) -> BulkAction:
        """Return `apply_in_order` only if the group needs it, because it can be much slower."""
        if plan.apply_in_order is None or plan.dry_run or not await self._store.runs.has_ordered(run_ids):
            return tally.apply
        return plan.apply_in_order

    async def _split(self, plan: Plan, tally: _Tally, run_ids: Sequence[str]) -> Sequence[Sequence[str]]:
        """Split a group that the included runs would make too large."""
        if plan.list_included is None:
            return [run_ids]
        included = defaultdict[str, list[str]](list)
        for other_id, run_id in (await plan.list_included(run_ids)).items():
            included[run_id].append(other_id)
        size = _group_size(plan, tally.processed)
        is_bounded = plan.rate is not None or plan.limit is not None
        weights: dict[str, int] = {}
        for run_id in run_ids:
            weight = 1 + len(included[run_id])
            if is_bounded and weight > size and await self._select_allowed(plan, tally, [run_id]):
                # A run stays with the runs that it includes, unless they alone would exceed the rate or the limit.
                # Backward, the deepest level comes first, and each level is in the order of its positions.
                weights |= dict.fromkeys(reversed(included[run_id]), 1)
                weight = 1
            weights[run_id] = weight
        return _pack(weights, size)

    async def _revisit(self, plan: Plan, tally: _Tally) -> None:
        """Process the skipped runs again until a round changes nothing."""
        size = _group_size(plan, 0)
        done = 0
        while tally.done > done:
            done = tally.done
            run_ids = tally.to_revisit
            tally.to_revisit = []
            started = self._clock.monotonic()
            for page in batched(run_ids, size):
                group_started = self._clock.monotonic()
                group = list(await self._fetch(plan, page))
                tally.skipped -= len(group)
                await self._process_group(plan, tally.apply, group, tally)
                await self._throttle(plan, tally.done - done, started, group_started)

    async def _fetch(self, plan: Plan, run_ids: Sequence[str]) -> Mapping[str, Run]:
        """Fetch the runs that are still in one of the plan's states, by ID."""
        # Only a policy reads the contents.
        found = await self._store.runs.get_existing(run_ids, omit_large=not self._guard.has_policy)
        return {run.id: run for run in found if run.state in (plan.where.state or ())}

    async def _list_ordered(self, plan: Plan) -> Sequence[str]:
        """List the runs for `apply_in_order`. IDs do not give the order of replays or delayed runs."""
        if plan.apply_in_order is None:
            return ()
        try:
            return await self._store.runs.list_ordered(plan.where)
        except ValueRejected:  # The filter has read a corrupt payload, which only paging can skip.
            return ()

    async def _process_group(self, plan: Plan, apply: BulkAction, group: Sequence[str], tally: _Tally) -> None:
        allowed = await self._select_allowed(plan, tally, group)
        tally.skipped += len(group) - len(allowed)
        if plan.dry_run:
            await self._count_group(plan, group, allowed, tally)
            return
        if not allowed:
            return
        results = dict.fromkeys(allowed, False) | dict(await apply(allowed))
        for run_id, result in results.items():
            tally.count(run_id, result)
            if result is False and plan.revisits_skipped:
                tally.to_revisit.append(run_id)
        tally.matched += len(results) - len(allowed)
        tally.out_of_turn.update(results.keys() - set(allowed))
        if changed := [run_id for run_id, result in results.items() if result is True]:
            await self._audit.record_details(
                tally.action, changed, reason=tally.reason, tenant=only_name(plan.where.tenant)
            )

    async def _count_group(self, plan: Plan, group: Sequence[str], allowed: Sequence[str], tally: _Tally) -> None:
        """Count the runs that a group of a dry run includes, and report its IDs."""
        included = list(await plan.list_included(allowed)) if plan.list_included and allowed else []
        tally.matched += len(set(included) - tally.out_of_turn)
        tally.out_of_turn.update(included)
        if plan.on_counted is not None:
            # An included run that is not selected must change only together with the run that includes it.
            selected = await self._store.runs.filter_ids(plan.selection, included) if included else ()
            plan.on_counted([*group, *selected])

    async def _select_allowed(self, plan: Plan, tally: _Tally, run_ids: Sequence[str]) -> Sequence[str]:
        if not self._guard.is_enabled:
            return run_ids
        runs = await self._fetch(plan, run_ids)
        return [run.id for run in runs.values() if await self.is_allowed(tally.action, run)]

    async def is_allowed(self, action: Action, run: Run) -> bool:
        """Return `True` unless the policy denies the action on the run."""
        try:
            await self._guard.require_on(action, run)
        except PolicyDenied:
            return False
        return True

    async def _throttle(self, plan: Plan, matched: int, started: float, group_started: float) -> None:
        if plan.dry_run:
            return
        now = self._clock.monotonic()
        pause = 0.0 if plan.rate is None else started + matched / plan.rate - now
        if not self._store.is_idle or self._store.has_one_writer:
            factor = PAUSE_FACTOR if self._store.is_idle else BUSY_PAUSE_FACTOR
            pause = max(pause, min(factor * (now - group_started), MAX_PAUSE_SECONDS))
        if pause > 0:
            await self._clock.sleep(pause)


_MICROSECOND = timedelta(microseconds=1)


async def _change_nothing(_: Sequence[str]) -> Mapping[str, ItemResult]:
    return {}


def _pack(weights: Mapping[str, int], size: int) -> Sequence[Sequence[str]]:
    """Divide run IDs, in order, into groups whose total weight exceeds `size` only for a single run."""
    groups: list[list[str]] = [[]]
    total = 0
    for run_id, weight in weights.items():
        if groups[-1] and total + weight > size:
            groups.append([])
            total = 0
        groups[-1].append(run_id)
        total += weight
    return groups


def _is_full(plan: Plan, tally: _Tally) -> bool:
    return plan.limit is not None and tally.processed >= plan.limit


def _group_size(plan: Plan, processed: int) -> int:
    size = GROUP_SIZE if plan.rate is None else min(GROUP_SIZE, max(1, int(plan.rate * PACE_SECONDS)))
    return size if plan.limit is None else min(size, plan.limit - processed)
