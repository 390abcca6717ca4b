"""Replay finished runs as new runs."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

from pydantic import BaseModel

from actorjobs._admin.audit import describe_override
from actorjobs._admin.bulk import BulkResult, ItemResult, Plan
from actorjobs._admin.chains import Chains
from actorjobs._admin.command import Command
from actorjobs._admin.filters import check_string
from actorjobs._admin.notes import CommandNotes
from actorjobs._admin.retries import RefusedTicks, Retries
from actorjobs._codec import LIMITS, clip
from actorjobs._jobs.dispatch.routing import require_step
from actorjobs._model.refusals import Refusal
from actorjobs._model.run import (
    After,
    KeyReused,
    Run,
    RunState,
    get_unset_fields,
    new_traceparent,
    with_inherited_trace,
)
from actorjobs._model.tracestate import Member, with_member
from actorjobs._store.dependencies.links import CanceledLinks
from actorjobs._store.recovery.replays import ReplayRefused
from actorjobs._store.recovery.retries import RetryScope
from actorjobs._store.recovery.ticks import ScheduleBusy, get_schedule_name
from actorjobs._store.search.filters import Selection
from actorjobs._store.store import Store
from actorjobs._support.clock import seconds
from actorjobs._support.sequences import batched
from actorjobs.errors import ActorJobsError, PolicyDenied, RunNotFound, RunStateConflict, StoreUnavailable

MAX_CONCURRENT_REPLAYS = 50


class Replay(NamedTuple):
    """The new run that replays one run, and the warnings for the operator."""

    run_id: str
    job: str
    notes: tuple[str, ...]


class Replays(Command):
    """The command behind `Runs.replay` and `Runs.replay_many`."""

    async def apply_to_one(self, run_id: str, **options: Any) -> Replay:
        """Replay a run with the options of `_dispatch`."""
        run = await self._resolve(run_id, merge=True)
        notes = CommandNotes(self._services)
        new_id = await self._dispatch(run.id, notes=notes, **options)
        notes.record_batches([run.batch])
        return Replay(new_id, run.job, await notes.describe())

    async def apply_to_plan(
        self,
        plan: Plan,
        reason: str | None,
        *,
        delay: float | timedelta | None = None,
        again: bool = False,
        force: bool = False,
    ) -> BulkResult:
        """Replay the matching runs."""
        seconds(0.0 if delay is None else delay, "delay")
        reason = check_string(reason, "reason")
        override = describe_override(again=again, force=force)
        where = replace(plan.where, replayed=None, is_replay=plan.where.replayed or None)
        # A backfill's skips also depend on matching runs that are not replayed now, so a preview's IDs would not do.
        selection = where if plan.has_filter else plan.selection
        plan = replace(plan, where=replace(where, replayed=False))
        notes = CommandNotes(self._services)
        dispatch = partial(self._dispatch, notes=notes, delay=delay, reason=reason, force=force)
        replays = _BulkReplay(self._store, dispatch, selection, notes, again=again)
        plan = replace(plan, apply_in_order=self._bulk.with_runs(plan, replays.apply_in_order))
        async with self._bulk.hold_batch(plan.where.batch):
            apply = self._bulk.with_runs(plan, replays.apply)
            result = await self._bulk.run("replay", plan, apply, reason=reason, override=override)
        return replace(result, notes=(*result.notes, *await notes.describe()))

    async def _dispatch(
        self,
        run_id: str,
        *,
        notes: CommandNotes,
        delay: float | timedelta | None = None,
        reason: str | None = None,
        payload: Any = None,
        again: bool = False,
        force: bool = False,
        is_edit: bool = False,
        only_if: RunState | None = None,
        in_bulk: bool = False,
    ) -> str:
        """Dispatch the new run of a replay, add the warnings to `notes`, and return its ID.

        With `is_edit`, a model in `payload` was decoded from edited JSON.
        With `only_if`, the run must be in that state and not have been replayed before.
        With `in_bulk`, the rules of `replay_many` apply.
        """
        require_step("Replaying a run")
        override = describe_override(again=again, force=force)
        original = await self._store.runs.envelope(run_id)
        queue = self._registry.resolve_queue(original.job, original.queue)
        changes: dict[str, Any] = {"replay_if": only_if, "is_bulk_replay": in_bulk, "queue": queue}
        changes |= {"replay_again": again, "replay_force": force}
        if original.traceparent is not None:
            changes["tracestate"] = with_member(
                original.tracestate, Member("link", {"replay_of": original.traceparent})
            )
        reason = check_string(reason, "reason")
        if delay is not None:
            changes |= {"delay": seconds(delay, "delay"), "run_at": None}
        if payload is not None:
            definition = self._registry.jobs[original.job]
            is_new_model = isinstance(payload, BaseModel) and not is_edit
            edited = None if is_new_model else get_unset_fields(original)
            # An edit of `Run.payload` has field names, even if the model declares aliases.
            encoded = definition.payload.encode(payload, edited=edited, by_name=True)
            changes |= {**encoded.to_fields(), "version": definition.version}
            changes["after"] = await self._without_inputs(original.after)
        if reason is not None:
            changes["meta"] = original.meta | {"replay_reason": clip(reason, LIMITS.error_message)}
        envelope = with_inherited_trace(original.model_copy(update=changes), new_traceparent(original.trace_id))
        if self._guard.is_enabled:
            await self._guard.require_on("replay", await self._store.runs.get(run_id), envelope)
        links = CanceledLinks()
        scope = RetryScope(force=force, spared_ids=[run_id])
        if not (in_bulk or again):
            run = await self._store.runs.get(run_id)
            with self._guard.including_parts(run.tenant, run):
                links = await Chains(self._services).list_canceled_links(run, force=force)
                await self._restore_links(links.earlier, reason, notes, scope)
        # Dispatch middleware has already seen this envelope, and would now record the operator's context in it.
        accepted = await self._context.pipeline.process(envelope, is_replay=True, middleware=())
        await self._restore_links(links.later, reason, notes, scope)
        new_id = accepted.run_id
        if isinstance(accepted, KeyReused):
            notes.record_reused_key(new_id, run_id)
        target = f"run {run_id} of {original.job}, as run {new_id}" + ("" if payload is None else " with a new payload")
        await self._audit.record_done("replay", target + override, runs=1, reason=reason, tenant=original.tenant)
        notes.record_queues([queue])
        if original.after or not in_bulk:
            notes.record_links([new_id])
        now = self._services.clock.now()
        if envelope.delay and envelope.delay > ((original.run_at or now) - now).total_seconds():
            notes.record_postponed(original.job)
        return new_id

    async def _restore_links(
        self, link_ids: Sequence[str], reason: str | None, notes: CommandNotes, scope: RetryScope
    ) -> None:
        """Undo the cancellation of chain links. Only the first can have started, and is replayed if it compensated."""
        if link_ids and (await self._store.runs.recovery(link_ids[0])).starts_over:
            await self._dispatch(link_ids[0], notes=notes, reason=reason, force=scope.force)
            link_ids = link_ids[1:]
        if link_ids:
            await Retries(self._context, self._bulk, self._resolve).retry_together(link_ids, reason, notes, scope)

    async def _without_inputs(self, dependencies: Sequence[After]) -> tuple[After, ...]:
        """Return the dependencies of a replay with a complete payload, which needs no deleted run's result."""
        sources = [after.id for after in dependencies if after.input_fields is not None]
        deleted = set(sources) - {run.id for run in await self._store.runs.get_existing(sources)}
        kept = [after for after in dependencies if after.id not in deleted]
        return tuple(after.model_copy(update={"input_fields": None}) for after in kept)


class _BulkReplay:
    """The state of one bulk replay.

    `dispatch` is `Replays._dispatch`, with the options that apply to every run. `selection` has
    the runs of the operation, including those that have already been replayed.
    """

    def __init__(
        self,
        store: Store,
        dispatch: Callable[..., Awaitable[str]],
        selection: Selection,
        notes: CommandNotes,
        *,
        again: bool,
    ) -> None:
        self._store = store
        self._dispatch = dispatch
        self._selection = selection
        self._notes = notes
        self._again = again
        self.ticks = RefusedTicks()

    async def apply(self, group: Sequence[Run]) -> Sequence[ItemResult]:
        """Replay runs concurrently, except for ticks, of which a schedule may accept only the first."""
        if any(get_schedule_name(run.meta, run.parent) for run in group):
            return await self.apply_in_order(group)
        skips = await self._find_skips(group)
        results: list[ItemResult] = []
        for page in batched(group, MAX_CONCURRENT_REPLAYS):
            results += await asyncio.gather(*(self._apply_to_run(run, skips) for run in page))
        return results

    async def apply_in_order(self, group: Sequence[Run]) -> Sequence[ItemResult]:
        """Replay runs one at a time."""
        skips = await self._find_skips(group)
        results: list[ItemResult] = []
        for run in group:
            busy = self.ticks.errors.get(get_schedule_name(run.meta, run.parent) or "")
            results.append(busy or await self._apply_to_run(run, skips))
            self.ticks.record(results[-1:])
        return results

    async def _find_skips(self, group: Sequence[Run]) -> Mapping[str, Refusal]:
        run_ids = [run.id for run in group if self._is_repeated(run)]
        return await self._store.runs.find_backfill_skips(run_ids, self._selection) if run_ids else {}

    def _is_repeated(self, run: Run) -> bool:
        return self._again and run.state is RunState.SUCCEEDED

    async def _apply_to_run(self, run: Run, skips: Mapping[str, Refusal]) -> ItemResult:
        if run.id in skips:
            return skips[run.id].attach(ReplayRefused(skips[run.id].reason))
        try:
            # Another caller may be replaying or retrying the same runs concurrently.
            new_id = await self._dispatch(run.id, again=self._is_repeated(run), only_if=run.state, in_bulk=True)
        except StoreUnavailable:
            raise
        except (ReplayRefused, ScheduleBusy) as refusal:
            return refusal
        except (RunNotFound, RunStateConflict, PolicyDenied):
            return False
        except ActorJobsError as error:
            return error
        if run.batch:
            self._notes.record_links([new_id])
            self._notes.record_batches([run.batch])
        return True
