"""Preview a bulk action, and limit its confirmation to the runs that the preview counted.

A preview is a list of run IDs. A timestamp would not do, because an older run can come to
match, and a transaction can commit an older run after the preview.
"""

# `BulkCommand` and `Runs` share members that applications must not use.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from actorjobs._admin.bulk import BulkResult, OnProgress, Plan, Preview, check_options, describe_newer_runs, plan_action
from actorjobs._admin.cancellations import DeadLetters
from actorjobs._admin.operators.bulk_operations import ACTIONS
from actorjobs._admin.runs import Runs
from actorjobs._model.run import RunFilter, RunState
from actorjobs._support.text import plural
from actorjobs.errors import InvalidOption


@dataclass(frozen=True)
class BulkCommand:
    """An action on a selection of runs, with the keyword arguments of its `apply_to_plan`."""

    runs: Runs
    action: str
    plan: Plan
    options: Mapping[str, Any]

    @classmethod
    def for_filter(cls, runs: Runs, action: str, selection: Any, options: Mapping[str, Any]) -> Self:
        """Create a command for the runs that `selection`, a `BulkOptions`, matches."""
        flags = {name: options[name] for name in ("again", "keep_time") if name in options}
        return cls(runs, action, plan_action(action, selection, **flags), options)

    @classmethod
    async def for_ids(
        cls, runs: Runs, action: str, run_ids: Sequence[str], states: Sequence[RunState], options: Mapping[str, Any]
    ) -> Self:
        """Create a command for those of the listed runs that are in one of `states`."""
        store = runs._store
        ordered = await store.runs.sort_by_position(list(dict.fromkeys(run_ids)))
        found = await store.runs.get_existing(ordered, omit_large=True)
        # These criteria select nothing. The policy authorizes them, and the audit log records the tenant.
        tenants = {run.tenant for run in found}
        where = RunFilter(
            state=tuple(states),
            job=tuple({run.job for run in found}),
            queue=tuple({run.queue for run in found}),
            tenant=tenants.pop() if len(tenants) == 1 else None,
        )
        target = f"run {ordered[0]}" if len(ordered) == 1 else plural(len(ordered), "selected run")
        plan = Plan(where=where, run_ids=[run.id for run in found], has_filter=False, target=target)
        return cls(runs, action, plan, options)

    def with_rate(self, rate: float | None) -> Self:
        """Return this command with a limit on the runs per second.

        Raises:
            InvalidOption: The rate is out of range.
        """
        check_options({"rate": rate})
        return replace(self, plan=replace(self.plan, rate=rate))

    def limit_to(self, run_ids: Sequence[str]) -> Self:
        """Return this command for only the runs of an earlier preview."""
        return replace(self, plan=replace(self.plan, run_ids=run_ids))

    async def apply(self, **changes: Any) -> BulkResult:
        """Apply the action to the runs that match now. `changes` replaces fields of the plan."""
        command = ACTIONS[self.action].get_command(self.runs)
        return await command.apply_to_plan(replace(self.plan, **changes), **self.options)

    async def preview(self, *, max_runs: int | None = None) -> Preview:
        """Count and list the runs that match now.

        Returns:
            The preview, whose IDs `confirm` takes.

        Raises:
            InvalidOption: More than `max_runs` runs match.
        """
        run_ids: dict[str, None] = {}

        def collect(group: Sequence[str]) -> None:
            run_ids.update(dict.fromkeys(group))
            if max_runs is not None and len(run_ids) > max_runs:
                raise InvalidOption(
                    f"More than {max_runs:,} runs match, which is too many for one confirmation. Narrow the search, "
                    f"for example with until:, or use `actorjobs runs {self.action}`."
                )

        # The rate would only make the groups smaller.
        result = await self.apply(dry_run=True, rate=None, on_counted=collect)
        return Preview(ids=list(run_ids), matched=result.matched, notes=result.notes)

    async def confirm(self, run_ids: Sequence[str], on_progress: OnProgress | None = None) -> BulkResult:
        """Apply the action to the previewed runs that are still eligible, and report the newer matches."""
        # The newer matches are listed first, because the action may create runs that match. They are counted
        # afterward, because it may also reach some of them as the children or dependents of previewed runs.
        newer_ids = await self._list_newer(run_ids)
        result = await self.limit_to(run_ids).apply(on_progress=on_progress)
        left = await self.runs._store.runs.filter_ids(RunFilter(state=self.plan.where.state), newer_ids)
        return replace(result, notes=(*result.notes, *describe_newer_runs(len(left))))

    async def _list_newer(self, run_ids: Sequence[str]) -> Sequence[str]:
        if self.plan.limit is not None:  # The operator has asked for only some of the matches.
            return ()
        return list(set((await self.preview()).ids).difference(run_ids))

    async def has_durable_runs(self) -> bool:
        """Return whether any matching run has a journal."""
        where = replace(self.plan.where, has_journal=True)
        return (await self.apply(where=where, limit=1, dry_run=True)).matched > 0

    async def count_dead_letters(self) -> DeadLetters:
        """Count the dead letters that a cancellation selects."""
        return await self.runs._cancellations.count_dead_letters(self.plan)
