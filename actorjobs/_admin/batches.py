"""Create, inspect and manage batches through `runtime.batch` and `runtime.batches`."""

# `Batch`, `Batches`, and `Runs` share members that applications must not use.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Collection, Generator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from datetime import datetime
from itertools import groupby
from typing import Any, Final, cast
from weakref import WeakValueDictionary

from actorjobs._admin.audit import describe_override, suppress_entries
from actorjobs._admin.bulk import Plan, Preview, build_plan, describe_newer_runs
from actorjobs._admin.context import AdminContext
from actorjobs._admin.filters import authorize_batch, check_string
from actorjobs._admin.runs import LIST_LIMIT, MAX_PAGE_SIZE, Runs
from actorjobs._codec import decode, encode
from actorjobs._engine.group_commit import group_calls
from actorjobs._jobs.dispatch.batch import (
    PAGE_SIZE,
    Batch,
    Callback,
    Callbacks,
    MatchPrior,
    resolve_batch_tenants,
)
from actorjobs._jobs.dispatch.request import build_request
from actorjobs._jobs.dispatch.routing import current_effect_scope, require_step
from actorjobs._jobs.handler.context import JobContext, current_context, next_batch_key, running_context
from actorjobs._jobs.options.spec import check_tenant, check_text
from actorjobs._jobs.options.unique import Unique, omit_defaults, payload_digest, unique_digest
from actorjobs._jobs.tenant import check_tenant_not_lost, current_tenant
from actorjobs._jobs.versions.payloads import has_same_arguments
from actorjobs._model.lifecycle import CANCELABLE, REOPENABLE, TERMINAL
from actorjobs._model.run import (
    Accepted,
    BatchInfo,
    BatchState,
    Envelope,
    Run,
    RunFilter,
    RunState,
    callback_batch_id,
    new_id,
    parse_callback_kind,
)
from actorjobs._store.dependencies.batches import BatchRetry
from actorjobs._store.dependencies.graph import RootCauses
from actorjobs._store.records import Snoozes
from actorjobs._store.sql.new_rows import fingerprint
from actorjobs._store.store import Store
from actorjobs._support.pacing import sleep_until_poll
from actorjobs._support.text import plural
from actorjobs._support.validation import Tenant, check_integer
from actorjobs.errors import InvalidOption, PayloadInvalid, RunStateConflict, StoreUnavailable, WorkerIncompatible

logger = logging.getLogger("actorjobs.store")

EVENT_POLL_SECONDS: Final = 0.2
MAX_NAMED_COMMANDS: Final = 5


class Batches:
    """The API for inspecting and managing batches, available as `runtime.batches`.

    All methods are scoped to the runtime's namespace. To create a batch, use
    `Runtime.batch`. See `docs/jobs/workflows.md`.

    Example:
        ```python
        info = await runtime.batches.get(batch_id)
        if info.ended_at is None:
            await runtime.batches.cancel(batch_id, reason="Wrong input file")
        ```
    """

    def __init__(self, context: AdminContext, runs: Runs) -> None:
        self._audit = context.audit
        self._store = context.services.store
        self._look_up = context.services.look_up
        self._guard = context.services.guard
        self._dispatcher = context.dispatcher
        self._resolver = context.resolver
        self._pipeline = context.pipeline
        self._runs = runs
        self._results = context.results
        self._polls = WeakValueDictionary[str, Callable[[str], Awaitable[BatchInfo]]]()
        """The shared poll of each watched batch. A large batch is slow to count, and must delay no other."""

    @asynccontextmanager
    async def _fill(
        self,
        name: str,
        *,
        key: str | None = None,
        outer: Batch | None = None,
        tenant: Tenant | None = None,
        then: Callbacks = None,
        catch: Callbacks = None,
        finally_: Callbacks = None,
    ) -> AsyncGenerator[Batch]:
        """Implement `Runtime.batch` and, if `outer` is given, `Batch.batch`."""
        require_step("Creating a batch")
        name = check_text(name, "the batch name", max_length=128)
        declared = {"then": then, "catch": catch, "finally": finally_}
        callbacks = {
            kind: _build_callback_envelopes(kind, group) for kind, group in declared.items() if group is not None
        }
        if key is not None:
            key = check_text(key, "the batch key", max_length=255)
        if tenant is None:
            check_tenant_not_lost()
        tenant = current_tenant() if tenant is None else check_tenant(tenant)
        if self._guard.has_policy:
            await self._guard.require("read", "batch", tenant=tenant)
            if outer is not None:
                await authorize_batch(self._guard, self._store, outer.id)
        tenants = resolve_batch_tenants(tenant)
        handler = running_context() if key is None else None
        signature = ""
        if handler is not None:
            for kind, group in callbacks.items():
                callbacks[kind] = [await self._restore_version(handler, name, envelope) for envelope in group]
            calls = sorted(
                (kind, *_identify_callback(self._store, envelope))
                for kind, group in callbacks.items()
                for envelope in group
            )
            rounds = await self._load_rounds(handler)
            outer_id = None if outer is None else outer._first_id
            signature = encode([name, tenant, calls, outer_id, rounds.total])

        async def enter() -> tuple[str, bool]:
            """Return the next batch's ID, and whether the batch is resumed."""
            new_batch_id = new_id()
            batch_key = key if handler is None else next_batch_key(handler, signature)
            batch_id = await self._open(new_batch_id, name, outer, tenant=tenant, key=batch_key)
            if callbacks:
                await self._store_callbacks(batch_id, callbacks, tenants)
            return batch_id, handler is not None and batch_id != new_batch_id

        batch_id, is_resumed = await enter()
        batch = Batch(batch_id, self._dispatcher, tenants, resumed=is_resumed, own=True)
        if is_resumed:
            prior = _PriorDispatches(self._store, batch, enter=enter)
            batch._match_prior = prior.match
            batch._enter_next = prior.enter_next
        yield batch
        await self._seal(batch.id)

    @contextmanager
    def _enforce_deadline(self) -> Generator[None]:
        """Apply the deadline of a dispatch to a write of a batch, which may commit at any moment."""
        with self._pipeline.enforce_deadline() as pending:
            pending.mark_sent()
            yield

    async def _restore_version(self, handler: JobContext[Any], name: str, callback: Envelope) -> Envelope:
        """Return a callback as an earlier attempt declared it, because it identifies the batch.

        Raises:
            WorkerIncompatible: An earlier attempt has declared a newer version.
        """
        job = self._store.cipher.jobs.get(callback.job)
        if job is None or (handler.attempt == 1 and job.version == 1):
            return callback
        for earlier in await self._store.batches.list_other_versions(handler.run_id, name, callback):
            if earlier.version > job.version:
                raise WorkerIncompatible(
                    f"An earlier attempt created batch {name!r} with version {earlier.version} of {job.name}, "
                    f"but this code has version {job.version}. Deploy the newer release, or cancel the run."
                )
            if has_same_arguments(job, earlier, callback):
                declared = earlier.model_dump(include={"version", "payload", "unset_fields", "unique"})
                return callback.model_copy(update=declared)
        return callback

    async def _open(
        self, new_batch_id: str, name: str, outer: Batch | None, *, tenant: str | None, key: str | None
    ) -> str:
        parent = None if outer is None else outer.id
        try:
            with self._enforce_deadline():
                return await self._store.batches.open(new_batch_id, name, parent=parent, tenant=tenant, key=key)
        except RunStateConflict:  # The outer batch has finished.
            if outer is None or outer._enter_next is None or not await outer._enter_next():
                raise
        return await self._open(new_batch_id, name, outer, tenant=tenant, key=key)

    async def _load_rounds(self, handler: JobContext[Any]) -> Snoozes:
        """Return the snoozes that have ended the handler's rounds.

        A round is a series of attempts that ends when the handler snoozes. The next
        attempt starts a new round, unless the handler was still filling a batch. A
        durable handler has no rounds, because each batch belongs to one step.
        """
        if handler.attempt == 1 or current_effect_scope() is not None:
            return Snoozes()
        earlier = self._store.earlier_attempts
        snoozes = await self._look_up(earlier.count_snoozes, handler.run_id)
        if not snoozes.total or snoozes.last_attempt_ended_at is None:
            return snoozes
        created_at = await self._store.batches.find_interrupted_at(handler.run_id, snoozes.last_attempt_ended_at)
        if created_at is None:
            return snoozes
        # The attempt that created the interrupted batch did not complete its round.
        return await earlier.count_snoozes_before(handler.run_id, created_at)

    def _skip_to(self, batch: Batch) -> MatchPrior:
        """Return a function that finds the runs that earlier attempts added to a batch."""
        prior: list[_PriorDispatches] = []

        async def match(envelopes: Sequence[Envelope]) -> Sequence[Envelope | Accepted]:
            handler = current_context()
            if not prior:
                since = (await self._load_rounds(handler)).last_at
                prior.append(_PriorDispatches(self._store, batch, parent=handler.run_id, since=since))
            return await prior[0].match(envelopes)

        return match

    async def _store_callbacks(
        self, batch_id: str, callbacks: Mapping[str, Sequence[Envelope]], tenants: Mapping[str | None, str | None]
    ) -> None:
        """Store the callbacks with the batch, which dispatches them when they are due.

        Middleware, the policy and tracing are applied to the callbacks now.
        """

        async def commit(envelopes: Sequence[Envelope]) -> Sequence[Accepted]:
            by_kind = groupby(envelopes, lambda envelope: parse_callback_kind(envelope.batch or ""))
            with self._enforce_deadline():
                await self._store.batches.set_callbacks(batch_id, {kind: list(group) for kind, group in by_kind})
            return [Accepted(run_id=envelope.id, existing=False) for envelope in envelopes]

        def bind(envelope: Envelope, kind: str) -> Envelope:
            changes = {
                "id": new_id(),
                "batch": callback_batch_id(kind, batch_id),
                "tenant": tenants.get(envelope.tenant, envelope.tenant),
            }
            # Callbacks are never deduplicated.
            return envelope.model_copy(update=changes | {"unique": None})

        envelopes = [bind(envelope, kind) for kind, group in callbacks.items() for envelope in group]
        await self._pipeline.process_many(envelopes, commit=commit)

    async def seal(self, batch_id: str) -> BatchInfo:
        """Seal an abandoned batch, so that it can finish with the runs that it has.

        A batch stays unsealed if the code that was filling it raised an error or
        crashed.

        Args:
            batch_id: The ID of the batch.

        Returns:
            The batch after the change.

        Raises:
            RunNotFound: The batch does not exist.
            PolicyDenied: The policy denies the `read` or `cancel` action.
        """
        info = await self.get(batch_id)
        await self._guard.require("cancel", "batch", tenant=info.tenant)
        await self._seal(batch_id)
        await self._audit.record_done("seal", f"batch {batch_id}", tenant=info.tenant)
        return await self.get(batch_id)

    async def _seal(self, batch_id: str) -> None:
        with self._enforce_deadline():
            await self._store.batches.seal(batch_id)
        self._resolver.schedule_check(batch_ids=[batch_id])

    async def get(self, batch_id: str) -> BatchInfo:
        """Fetch a batch and count its current progress.

        Args:
            batch_id: The ID of the batch.

        Returns:
            A snapshot of the batch.

        Raises:
            RunNotFound: The batch does not exist.
            PolicyDenied: The policy does not allow listing the runs of its tenant.
        """
        info = await self._store.batches.get(batch_id)
        await self._guard.require("read", "batch", tenant=info.tenant)
        return info

    async def list(
        self, *, name: str | None = None, limit: int = LIST_LIMIT, cursor: str | None = None
    ) -> Sequence[BatchInfo]:
        """List one page of batches, newest first.

        Args:
            name: Include only batches with this name.
            limit: The maximum number of batches, from 1 to 1,000.
            cursor: The ID of the last batch on the previous page.

        Returns:
            The batches, excluding any that the policy does not allow reading.

        Raises:
            InvalidOption: `limit` is out of range, or `name` or `cursor` is not a string.
            StoreUnavailable: The store is unavailable.
        """
        check_integer(limit, "limit", low=1, high=MAX_PAGE_SIZE)
        name = check_string(name, "name")
        cursor = check_string(cursor, "cursor")
        scope = await self._guard.find_scope("batch")
        batches = await self._store.batches.list(name=name, tenant=scope, limit=limit, cursor=cursor)
        return [info for info in batches if await self._guard.may_list("batch", info.tenant)]

    async def events(self, batch_id: str) -> AsyncIterator[BatchInfo]:
        """Stream the progress of a batch until it finishes.

        The batch is polled about five times per second, and more often at first.

        Args:
            batch_id: The ID of the batch.

        Yields:
            The current state of the batch, then each state that differs from the
            previous one.

        Raises:
            RunNotFound: The batch does not exist.
            PolicyDenied: The policy does not allow listing the runs of its tenant.
            StoreUnavailable: The first read failed. Later reads wait for the store.
        """

        async def get_for_all(batch_ids: Sequence[str]) -> Sequence[BatchInfo]:
            return [await self._store.batches.get(batch_id)] * len(batch_ids)

        poll = self._polls.setdefault(str(batch_id), group_calls(self._store, "batch polls", get_for_all))
        previous: BatchInfo | None = None
        started_at = time.monotonic()
        with ExitStack() as waiting:
            while True:
                try:
                    info = await poll(batch_id)
                except StoreUnavailable:
                    if previous is None:
                        raise
                    info = previous
                await self._guard.require("read", "batch", tenant=info.tenant)
                if info != previous:
                    waiting.close()  # The caller is not waiting while it handles a change.
                    yield info
                    waiting.enter_context(self._results.waiting_for(info.id))
                if info.ended_at is not None:
                    return
                previous = info
                await self._results.check_can_wait()
                await sleep_until_poll(started_at, EVENT_POLL_SECONDS)

    async def _list_tree(self, batch_id: str) -> Sequence[str]:
        """Return the IDs of a batch and its nested batches, depth first.

        Raises:
            PolicyDenied: The policy does not allow listing the runs of its tenant.
        """
        await authorize_batch(self._guard, self._store, batch_id)
        return await self._store.batches.list_tree(batch_id)

    async def _page(
        self, batch_id: str, state: RunState, *, limit: int, cursor: str | None, intermediate: bool
    ) -> tuple[Sequence[Run], str | None]:
        """List one page of a batch's own runs that the policy allows, in dispatch order.

        Runs that already existed when they were added to the batch are appended to the
        last page, which can therefore exceed `limit`.

        Args:
            batch_id: The ID of the batch.
            state: The state of the runs to list.
            limit: The page size.
            cursor: The cursor of the previous page, or `None` for the first page.
            intermediate: Whether to include the links of a chain before its last.

        Returns:
            The runs and the next cursor, which is `None` on the last page.

        Raises:
            InvalidOption: `cursor` is invalid.
        """
        where = RunFilter(batch=batch_id, state=(state,))
        page = await self._store.runs.list(
            where, limit=limit, cursor=cursor, oldest_first=True, intermediate=intermediate
        )
        runs = list(page)
        if page.cursor is None:
            adopted_ids = await self._store.batches.list_adopted_runs(batch_id, intermediate=intermediate)
            adopted = await self._store.runs.get_existing(adopted_ids)
            runs += [run for run in adopted if run.state is state]
        tenant = None
        if self._guard.default_scope:
            tenant = (await self._store.batches.tenants([batch_id])).get(batch_id)
        with self._guard.including_parts(tenant):
            return [run for run in runs if await self._guard.may_read(run)], page.cursor

    async def cancel(self, batch_id: str, *, reason: str | None = None) -> BatchInfo:
        """Cancel a batch with its runs and nested batches.

        That includes its dead letters, which may compensate as in `Runs.cancel`, but not the
        unique runs that another caller shares. Runs that are waiting for the batch to
        succeed, or for its first failure, are canceled too. The `finally_` callbacks are
        still dispatched. A warning is logged if completed steps are not compensated, or if
        a run is spared.

        The batch stays canceled until you retry it. Retrying one of its runs restores only
        that run and its chain.

        Args:
            batch_id: The ID of the batch.
            reason: An explanation to record with the change.

        Returns:
            The batch after the change.

        Raises:
            RunNotFound: The batch does not exist.
            InvalidOption: `reason` is not a string.
            PolicyDenied: The policy denies the `read` or `cancel` action.
        """
        for note in await self._cancel(batch_id, reason=reason):
            logger.warning("%s", note)
        return await self.get(batch_id)

    async def _preview_cancel(self, batch_id: str) -> Preview:
        """List the runs and the nested batches that `_cancel` would cancel."""
        info = await self.get(batch_id)
        await self._guard.require("cancel", "batch", tenant=info.tenant)
        ids: list[str] = []
        matched = 0
        with self._guard.including_parts(info.tenant):
            for child_id in await self._store.batches.list_unfinished_children(batch_id):
                nested = await self._preview_cancel(child_id)
                ids += [child_id, *nested.ids]
                matched += nested.matched
            for plan in self._plan_cancellations(batch_id):
                run_ids = await self._runs._bulk.list_ids("cancel", plan)
                ids += run_ids
                matched += len(run_ids)
        return Preview(ids, matched)

    def _plan_cancellations(self, batch_id: str) -> Sequence[Plan]:
        """Plan the cancellation of a batch's members, and of its `then` callbacks."""
        scope = self._guard.default_scope
        tenants = None if scope is None else (scope, "")  # The caller's queries omit the runs without a tenant.
        return [
            build_plan({"batch": group_id, "tenant": tenants}, possible=CANCELABLE, default=CANCELABLE)
            for group_id in (batch_id, callback_batch_id("then", batch_id))
        ]

    async def _cancel(
        self,
        batch_id: str,
        *,
        reason: str | None = None,
        source_id: str | None = None,
        previewed: Collection[str] | None = None,
    ) -> Sequence[str]:
        """Cancel a batch like `cancel`, and return the warnings.

        `source_id` is the outer batch being canceled. `previewed` limits the cancellation
        to the IDs from `_preview_cancel`.
        """
        is_outermost = source_id is None
        source_id = source_id or batch_id
        info = await self.get(batch_id)
        await self._guard.require("cancel", "batch", tenant=info.tenant)
        reason = check_string(reason, "reason")
        await self._audit.record_start("cancel", f"batch {batch_id}", reason=reason, tenant=info.tenant)
        if info.state is not BatchState.SUCCEEDED:
            await self._store.batches.cancel(batch_id)
            self._resolver.schedule_check(batch_ids=[batch_id])
        dependent_reason = f"it waited for {batch_id}, which was canceled" + (f": {reason}" if reason else "")
        cancellations = self._runs._cancellations
        notes: list[str] = []
        with suppress_entries(), self._guard.including_parts(info.tenant):
            for run_id in await self._store.graph.list_dependents(batch_id):
                await cancellations.cancel_dependent(run_id, batch_id, dependent_reason)
            for child_id in await self._store.batches.list_unfinished_children(batch_id):
                if previewed is None or child_id in previewed:
                    notes += await self._cancel(child_id, reason=reason, source_id=source_id, previewed=previewed)
            for plan in self._plan_cancellations(batch_id):
                run_ids = None
                if previewed is not None:
                    matching = await self._runs._bulk.list_ids("cancel", plan)
                    run_ids = [run_id for run_id in matching if run_id in previewed]
                result = await cancellations.apply_to_plan(replace(plan, run_ids=run_ids), reason, batch_id=source_id)
                notes += result.notes
        if previewed is not None and is_outermost:
            newer_ids = [item for item in (await self._preview_cancel(batch_id)).ids if item not in previewed]
            notes += describe_newer_runs(len(await self._store.runs.states(newer_ids)))  # This omits the batches.
        return notes

    async def retry(self, batch_id: str, *, reason: str | None = None, force: bool = False) -> BatchInfo:
        """Retry the dead-lettered and expired runs of a batch, and undo its cancellation.

        This includes its callbacks and unfinished nested batches. The batch then
        continues. A run or a nested batch that was canceled separately stays canceled,
        and a run that `Runs.retry_many` would refuse is left unchanged. A warning is
        logged for both.

        Args:
            batch_id: The ID of the batch.
            reason: An explanation to record with the change.
            force: Whether to retry runs that are out of order, or obsolete only because of
                their parents.

        Returns:
            The batch after the change.

        Raises:
            RunNotFound: The batch does not exist.
            InvalidOption: An argument is invalid.
            PolicyDenied: The policy denies the `read` or `retry` action.
        """
        for note in await self._retry(batch_id, reason=reason, force=force):
            logger.warning("%s", note)
        return await self.get(batch_id)

    async def _preview_retry(self, batch_id: str) -> Preview:
        """List the runs that `_retry` would retry, and the batches whose cancellation it would undo."""
        info = await self.get(batch_id)
        await self._guard.require("retry", "batch", tenant=info.tenant)
        retry = await self._store.batches.plan_retry(batch_id)
        canceled_ids = await self._store.batches.list_canceled(retry.resumed_ids)
        run_ids = await self._store.batches.list_failed_runs(retry.resumed_ids[::-1], retry.source_ids)
        notes = ("This undoes the cancellation of the batch, and its canceled runs are performed.",)
        return Preview([*run_ids, *canceled_ids], len(run_ids), notes if canceled_ids else ())

    async def _retry(
        self, batch_id: str, *, reason: str | None = None, force: bool = False, previewed: Collection[str] | None = None
    ) -> Sequence[str]:
        """Retry a batch like `retry`, or only the IDs from `_preview_retry`, and return the warnings."""
        info = await self.get(batch_id)
        await self._guard.require("retry", "batch", tenant=info.tenant)
        reason = check_string(reason, "reason")
        retry = await self._store.batches.plan_retry(batch_id)
        if previewed is not None:
            await self._check_not_canceled_since(retry, previewed)
        target = f"batch {batch_id}{describe_override(force=force)}"
        await self._audit.record_start("retry", target, reason=reason, tenant=info.tenant)
        async with AsyncExitStack() as holds:
            holds.enter_context(self._guard.including_parts(info.tenant))
            for nested_id in retry.resumed_ids[1:]:
                await self._guard.require("retry", "batch", tenant=(await self.get(nested_id)).tenant)
            for resumed_id in retry.resumed_ids:
                await holds.enter_async_context(self._runs._bulk.hold_batch(resumed_id))
                await self._store.dependencies.resume(resumed_id)
            failed_ids = await self._store.batches.list_failed_runs(retry.resumed_ids[::-1], retry.source_ids)
            run_ids = [run_id for run_id in failed_ids if previewed is None or run_id in previewed]
            plan = Plan(
                where=RunFilter(state=tuple(REOPENABLE)),
                run_ids=run_ids,
                has_filter=False,
                command=f"batches retry {batch_id}",
            )
            with suppress_entries():
                result = await self._runs._retries.apply_to_plan(plan, reason, force=force, batch_ids=retry.source_ids)
            left = await self._store.batches.list_left_canceled(retry.resumed_ids, retry.source_ids)
            roots = await self._store.batches.find_root_causes(left.keys())
        newer = describe_newer_runs(len(failed_ids) - len(run_ids))
        return [*result.notes, *newer, *_describe_left_canceled(retry, left, roots)]

    async def _check_not_canceled_since(self, retry: BatchRetry, previewed: Collection[str]) -> None:
        """Raise `RunStateConflict` if the retry would undo a cancellation that its preview did not show."""
        for batch_id in await self._store.batches.list_canceled(retry.resumed_ids):
            if batch_id not in previewed:
                raise RunStateConflict(
                    f"Batch {batch_id} was canceled after this retry was previewed, so nothing was changed. "
                    "To undo the cancellation, open the batch and retry it again."
                )


def _describe_left_canceled(retry: BatchRetry, left: Mapping[str, str | None], roots: RootCauses) -> list[str]:
    """Count the runs and the batches that a retry has left canceled, and name the commands that restore them."""
    counts = [plural(len(left), "run")] if left else []
    if retry.skipped_ids:
        counts.append(plural(len(retry.skipped_ids), "nested batch"))
    if not counts:
        return []
    retried = set(retry.resumed_ids)
    commands = {f"`batches retry {batch_id}`" for batch_id in (*retry.skipped_ids, *roots.batch_ids)}
    for run_id in roots.run_ids:
        batch = left.get(run_id)
        # The filter selects only members, and not callbacks, adopted runs, or outside dependencies.
        commands.add(f"`runs retry --batch {batch} --state canceled`" if batch in retried else f"`runs retry {run_id}`")
    named = " and ".join(sorted(commands)[:MAX_NAMED_COMMANDS])
    if len(commands) > MAX_NAMED_COMMANDS:
        named += ", and then retry the batch again to see the remaining commands"
    advice = f"If you have verified that the work is still needed, use {named}."
    if not commands:
        advice = "A run that the work depends on was deleted, so dispatch the work again if it is still needed."
    return [
        f"The retry did not restore {' and '.join(counts)} canceled for another reason, without which the batch "
        f"cannot succeed. {advice}"
    ]


def _build_callback_envelopes(kind: str, callbacks: Callback | Sequence[Callback]) -> Sequence[Envelope]:
    """Build and validate the envelopes for the callbacks of one kind."""
    items = callbacks if isinstance(callbacks, list | tuple) else [cast("Callback", callbacks)]
    try:
        envelopes = [build_request(callback).envelope for callback in items]
    except (TypeError, PayloadInvalid):
        raise InvalidOption(f"{kind} must be a job that takes no arguments, or job.envelope(payload).") from None
    if any(envelope.after or envelope.idempotency_key is not None for envelope in envelopes):
        raise InvalidOption(
            f"{kind} callbacks do not support after= or idempotency_key=, because the batch dispatches each "
            "callback once, when it is due. Remove these options."
        )
    return envelopes


class _PriorDispatches:
    """A matcher that finds the runs that earlier attempts dispatched to a batch.

    The runs are loaded lazily, in dispatch order.
    """

    def __init__(
        self,
        store: Store,
        batch: Batch,
        *,
        enter: Callable[[], Awaitable[tuple[str, bool]]] | None = None,
        parent: str | None = None,
        since: datetime | None = None,
    ) -> None:
        """Create a matcher for a batch.

        `enter` advances to the handler's next batch, creating it if necessary. It is
        `None` if the handler adds to a single batch that is shared with other code. In
        that case, `parent` selects the handler's own runs.
        """
        self._store = store
        self._batch = batch
        self._enter = enter
        self._parent = parent
        self._since = since
        self._is_new_batch = False
        """Whether this attempt created the current batch, so it has no earlier runs."""
        self._matches: dict[str, str | None] = {}
        """The ID of each envelope's matching run (`None` if new), by envelope ID."""
        self._failed: set[str] = set()
        self._key_holders: dict[object, Run] = {}
        """The matched runs by idempotency key and unique key.

        Later envelopes with the same key may have been dropped as duplicates.
        """
        self._reset()

    def _reset(self) -> None:
        self._unmatched: list[Run] = []
        """The loaded runs that no envelope of this attempt has matched yet."""
        self._cursor: str | None = None
        self._is_fully_loaded = self._is_new_batch
        # With a single writer, the claim has already waited, and the handler may hold the write lock.
        self._has_waited = self._store.has_one_writer

    async def match(self, envelopes: Sequence[Envelope]) -> Sequence[Envelope | Accepted]:
        """Return each envelope's earlier run, or else the envelope to dispatch."""
        while new := await self._filter_new(envelopes):
            all_failed = self._failed.issuperset(envelope.id for envelope in new)
            if all_failed or not await self.enter_next():
                break
        matches = ((envelope, self._matches[envelope.id]) for envelope in envelopes)
        return [
            self._rebind(envelope) if run_id is None else Accepted(run_id=run_id, existing=True)
            for envelope, run_id in matches
        ]

    async def enter_next(self) -> bool:
        """Advance to the next batch if an earlier attempt sealed the current one."""
        # A sealed batch is complete, so an unmatched envelope cannot belong to it.
        if self._enter is None or self._is_new_batch:
            return False
        if (await self._store.batches.get(self._batch.id)).sealed_at is None:
            return False
        self._batch.id, is_resumed = await self._enter()
        self._is_new_batch = not is_resumed
        self._reset()
        return True

    async def _filter_new(self, envelopes: Sequence[Envelope]) -> Sequence[Envelope]:
        for envelope in envelopes:
            if self._matches.get(envelope.id) is None:
                depends_on_new = any(self._matches.get(after.id, after.id) is None for after in envelope.after)
                self._matches[envelope.id] = None if depends_on_new else await self._find(envelope)
        return [envelope for envelope in envelopes if self._matches[envelope.id] is None]

    def _rebind(self, envelope: Envelope) -> Envelope:
        """Move the envelope to the current batch and remap its dependencies."""
        after = tuple(
            upstream.model_copy(update={"id": self._matches.get(upstream.id) or upstream.id})
            for upstream in envelope.after
        )
        return envelope.model_copy(update={"after": after, "batch": self._batch.id})

    async def _find(self, envelope: Envelope) -> str | None:
        """Return the ID of the run that matches the envelope, and consume the match."""
        key = _deduplication_key(envelope)
        index = 0
        if key in self._key_holders and _would_deduplicate(self._key_holders[key], envelope):
            return self._key_holders[key].id
        while await self._load_through(index):
            if _matches_envelope(self._store, self._unmatched[index], envelope):
                run = self._unmatched.pop(index)
                if (
                    envelope.idempotency_key is None
                    or envelope.on_failed_key == "return"
                    or run.state not in REOPENABLE
                ):
                    if key is not None:
                        self._key_holders[key] = run
                    return run.id
                # Dispatch again, and let the idempotency key decide whether a new run
                # replaces the failed one.
                self._failed.add(envelope.id)
                return None
            index += 1
        # This envelope may replace a duplicate's payload, so later envelopes must not
        # match that run.
        self._unmatched = [run for run in self._unmatched if not _is_duplicate(run, envelope)]
        return None

    async def _load_through(self, index: int) -> bool:
        while index >= len(self._unmatched) and not self._is_fully_loaded:
            if not self._has_waited:
                await self._store.batches.wait_for_dispatches(self._batch.id)
                self._has_waited = True
            if self._cursor is None and self._enter is not None:  # Pre-existing runs added to the batch come first.
                adopted = await self._store.batches.list_adopted_runs(self._batch.id)
                self._unmatched += await self._store.runs.get_existing(adopted)
            where = RunFilter(batch=self._batch.id, parent=self._parent, since=self._since)
            page = await self._store.runs.list(where, limit=PAGE_SIZE, cursor=self._cursor, oldest_first=True)
            self._unmatched += page
            self._cursor = page.cursor
            if page.cursor is None:
                self._parent = self._parent and await self._store.batches.find_failed_original(self._parent)
                self._is_fully_loaded = self._parent is None
        return index < len(self._unmatched)


def _identify_callback(store: Store, envelope: Envelope) -> tuple[str, str]:
    """Return a name and a hash that survive a new optional field."""
    job = store.cipher.jobs.get(envelope.job)
    payload = omit_defaults(envelope.payload, {} if job is None else job.payload.optional_fields)
    return envelope.job, fingerprint(envelope, encode(payload))


def _deduplication_key(envelope: Envelope) -> object:
    """Return the key that identifies duplicates, or `None` if they are allowed."""
    keys = envelope.idempotency_key, None if envelope.unique is None else unique_digest(envelope)
    return None if keys == (None, None) else (envelope.job, envelope.tenant, *keys)


def _would_deduplicate(run: Run, envelope: Envelope) -> bool:
    """Return whether a dispatch would return the run that holds the envelope's key."""
    if envelope.unique is None or envelope.idempotency_key is not None:
        return True
    rule = Unique.from_json(envelope.unique)
    return rule.on_conflict != "replace" and (rule.period is not None or run.state not in TERMINAL)


def _is_duplicate(run: Run, envelope: Envelope) -> bool:
    """Return whether the run and the envelope have the same unique key."""
    if envelope.unique is None or run.job != envelope.job or envelope.tenant not in (None, run.tenant):
        return False
    digest = unique_digest(envelope)
    return (
        digest is not None
        and run.version == envelope.version
        and payload_digest(envelope.unique, run.version, run.payload, run.constructor_args) == digest
    )


def _matches_envelope(store: Store, run: Run, envelope: Envelope) -> bool:
    """Return whether the run was dispatched from an equivalent envelope.

    The run's payload may have extra fields that came from a dependency's result.
    """
    if run.job != envelope.job or envelope.tenant not in (None, run.tenant):
        return False
    job = store.cipher.jobs.get(envelope.job)
    if run.version != envelope.version and (is_same := has_same_arguments(job, run, envelope)) is not None:
        return is_same
    requested = decode(encode(envelope.payload))
    stored = run.payload
    if any(after.input_fields is not None for after in envelope.after) and isinstance(requested, dict | None):
        same_payload = isinstance(stored, dict) and (requested or {}).items() <= stored.items()
    else:
        optional = dict[str, str]() if job is None else job.payload.optional_fields
        same_payload = requested == stored or omit_defaults(requested, optional) == omit_defaults(stored, optional)
    return same_payload and run.constructor_args == envelope.constructor_args
