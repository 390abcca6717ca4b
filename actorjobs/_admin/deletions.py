"""Delete runs on request."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from actorjobs._admin.audit import describe_override
from actorjobs._admin.bulk import BulkResult, ItemResult, Plan
from actorjobs._admin.command import Command
from actorjobs._admin.filters import authorize_listing, check_string
from actorjobs._model.run import Run
from actorjobs._support.text import plural
from actorjobs.errors import ValueRejected


class Deletions(Command):
    """The command behind `Runs.delete` and `Runs.delete_many`."""

    async def apply_to_one(self, run_id: str, *, reason: str | None = None, force: bool = False) -> None:
        """Delete a run. With `force`, its batch may succeed without it."""
        override = describe_override(force=force)
        reason = check_string(reason, "reason")
        run = await self._resolve_for("delete", run_id)
        await self._delete([run], reason, single=True, force=force)
        await self._audit.record_for_run(run, "delete", override, reason=reason)

    async def apply_to_plan(self, plan: Plan, reason: str | None) -> BulkResult:
        """Delete the matching runs, except those that are running or needed."""
        reason = check_string(reason, "reason")
        endangered: set[str] = set()

        async def apply(group: Sequence[Run]) -> Sequence[ItemResult]:
            endangered.update(await self._store.batches.find_endangered([run.id for run in group]))
            return await self._delete(group, reason)

        plan = replace(plan, revisits_skipped=True)
        result = await self._bulk.run("delete", plan, self._bulk.with_runs(plan, apply), reason=reason)
        count = 0
        if endangered:
            count = await self._store.batches.count_lost(endangered)
        elif plan.dry_run and result.matched:
            where = await authorize_listing(self._guard, plan.where)
            with suppress(ValueRejected):  # The filter has read a corrupt payload.
                count = await self._store.runs.count_viable_batches(where, plan.run_ids)
        return replace(result, notes=(*result.notes, *describe_lost_batches(count, dry_run=plan.dry_run)))

    async def _delete(
        self, runs: Sequence[Run], reason: str | None, *, single: bool = False, force: bool = False
    ) -> Sequence[bool]:
        deleted = await self._store.deletions.delete_many([run.id for run in runs], single=single, force=force)
        for run, is_deleted in zip(runs, deleted, strict=True):
            if is_deleted:
                self._events.run_changed("deleted", run, reason=reason)
        return deleted


def describe_lost_batches(count: int, *, dry_run: bool) -> tuple[str, ...]:
    """Return the note for a bulk deletion that keeps this many batches from succeeding."""
    if not count:
        return ()
    batches = plural(count, "batch")
    if dry_run:
        return (
            f"Deleting these runs can keep {batches} from ever succeeding. To continue a batch without a run, "
            "delete that run by ID with force=True, or --force.",
        )
    return (f"The deletion keeps {batches} from ever succeeding, which cancels any runs that wait for that success.",)
