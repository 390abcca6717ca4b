"""Change when waiting runs are due."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime

from actorjobs._admin.audit import describe_override
from actorjobs._admin.bulk import BulkResult, ItemResult, Plan, RunChange
from actorjobs._admin.command import Command
from actorjobs._admin.filters import check_string, to_utc
from actorjobs._admin.notes import CommandNotes
from actorjobs._jobs.dispatch.signature import check_start
from actorjobs._model.lifecycle import WAITING
from actorjobs._model.principal import principal_name
from actorjobs._model.retry import find_deadline_start
from actorjobs._model.run import Run
from actorjobs.errors import InvalidOption, RunNotFound, RunStateConflict

_WHICH_RUNS_MOVE = (
    "A waiting run moves only if the application has its job and no longer declares its queue, and no worker consumes "
    "that queue. To change a due time, pass --at or --now."
)


class Reschedules(Command):
    """The command behind `Runs.reschedule` and `Runs.reschedule_many`."""

    async def apply_to_one(
        self,
        run_id: str,
        run_at: datetime | None,
        *,
        reason: str | None = None,
        force: bool = False,
        keep_time: bool = False,
    ) -> RunChange:
        """Reschedule a run. With `force`, it loses its dependencies. With `keep_time`, only its queue changes."""
        if keep_time:
            return await self._move_one(run_id, reason)
        due = to_utc("run_at", run_at)
        if due is None:
            raise InvalidOption(
                "run_at must be a datetime, got None. Pass a time such as datetime.now(UTC) + timedelta(hours=1)."
            )
        override = describe_override(force=force)
        reason = check_string(reason, "reason")
        before = await self._resolve_for("reschedule", run_id)
        notes = CommandNotes(self._services)
        [run] = await self._reschedule([before], due, reason, notes, single=True, force=force)
        if isinstance(run, Exception):
            raise run
        assert run is not None, "The store skips no single run."
        await self._audit.record_for_run(run, "reschedule", f" to {due.isoformat()}{override}", reason=reason)
        return RunChange(run, notes=await notes.describe())

    async def apply_to_plan(
        self, plan: Plan, run_at: datetime | None, reason: str | None, *, keep_time: bool = False
    ) -> BulkResult:
        """Reschedule the matching runs, except those that are blocked. For `keep_time`, see `apply_to_one`."""
        reason = check_string(reason, "reason")
        notes = CommandNotes(self._services)

        async def move(run_ids: Sequence[str]) -> Mapping[str, ItemResult]:
            return dict.fromkeys(await self._move(run_ids, reason, notes), True)

        async def apply(group: Sequence[Run]) -> Sequence[ItemResult]:
            results = await self._reschedule(group, run_at, reason, notes)
            return [result if isinstance(result, Exception) else result is not None for result in results]

        action = move if keep_time else self._bulk.with_runs(plan, apply)
        result = await self._bulk.run("reschedule", plan, action, reason=reason)
        skips = [_WHICH_RUNS_MOVE] if keep_time and result.skipped else []
        return replace(result, notes=(*result.notes, *skips, *await notes.describe()))

    async def _move_one(self, run_id: str, reason: str | None) -> RunChange:
        before = await self._resolve_for("reschedule", run_id)
        notes = CommandNotes(self._services)
        run = (await self._move([before.id], reason, notes)).get(before.id)
        if run is None:
            raise RunStateConflict(f"Run {before.id} stays in queue {before.queue!r}. {_WHICH_RUNS_MOVE}")
        await self._audit.record_for_run(run, "reschedule", f" to queue {run.queue}", reason=reason)
        return RunChange(run, summary=(f"It has moved to queue {run.queue!r}.",), notes=await notes.describe())

    async def _move(self, run_ids: Sequence[str], reason: str | None, notes: CommandNotes) -> Mapping[str, Run]:
        moved = await self._store.reschedules.move_many(run_ids, self._registry.resolve_queue, principal_name(), reason)
        for run in moved.values():
            self._events.run_changed("rescheduled", run, reason=reason, by=principal_name())
        notes.record_queues(run.queue for run in moved.values())
        return moved

    async def _reschedule(
        self,
        runs: Sequence[Run],
        due: datetime | None,
        reason: str | None,
        notes: CommandNotes,
        *,
        single: bool = False,
        force: bool = False,
    ) -> Sequence[Run | Exception | None]:
        """Return each run after the change, the error that prevents it, or `None` if it was skipped."""
        results: dict[str, Run | Exception | None] = {}
        for run in runs:
            try:
                await self._check_deadline(run, due)
            except (InvalidOption, RunNotFound) as error:
                results[run.id] = error
        allowed = [run for run in runs if run.id not in results]
        changed = await self._store.reschedules.reschedule_many(
            [run.id for run in allowed], due, principal_name(), reason, single=single, force=force
        )
        for run, result in zip(allowed, changed, strict=True):
            results[run.id] = result
            if isinstance(result, Run):
                self._events.run_changed("rescheduled", result, reason=reason, by=principal_name())
                if self._is_postponed(run, due):
                    notes.record_postponed(run.job)
        return [results[run.id] for run in runs]

    def _is_postponed(self, run: Run, due: datetime | None) -> bool:
        """Return `True` if `due` is in the future, and later than the run's due time, if it has one."""
        if due is None or due <= self._services.clock.now():
            return False
        return run.is_blocked or due > run.available_at

    async def _check_deadline(self, run: Run, due: datetime | None) -> None:
        """Raise `InvalidOption` if `due` would postpone a waiting run beyond its deadline."""
        job = self._registry.jobs.get(run.job)
        if job and job.deadline is not None and run.state in WAITING and due and due > self._services.clock.now():
            [retries] = await self._store.earlier_attempts.list_manual_retries([run.id])
            start = find_deadline_start(retries, run.inserted_at, job.deadline)
            check_start(job, (due - start).total_seconds())
