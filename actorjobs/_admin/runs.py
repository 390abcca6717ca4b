"""Reads and manages runs: `runtime.runs`."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from typing_extensions import Unpack

from actorjobs._admin.audit import Audit
from actorjobs._admin.bulk import Bulk, BulkOptions, BulkResult, ItemResult, build_plan, exclude_replayed
from actorjobs._admin.diagnostics.explain import (
    Explanation,
    explain,
    get_status,
    last_error,
    load_details,
    load_snapshot,
)
from actorjobs._admin.export import export_runs
from actorjobs._admin.filters import (
    Criteria,
    States,
    authorize_filter,
    check_strings,
    resolve_filter,
    run_filter,
    to_utc,
)
from actorjobs._admin.tail import Change, Reported, Tail, new_entries
from actorjobs._codec import LIMITS, TypeCodec, clip
from actorjobs._engine.attempt import slot_loan
from actorjobs._engine.events import Events
from actorjobs._engine.group_commit import GroupCommit
from actorjobs._engine.services import Services
from actorjobs._jobs import RunHandle
from actorjobs._jobs.dispatch.request import run_failed_error
from actorjobs._jobs.options.spec import check_text
from actorjobs._jobs.policy import Action
from actorjobs._jobs.steps.names import MAX_NAME_LENGTH, check_step_name, step_error_note
from actorjobs._jobs.steps.values import message_text
from actorjobs._model.lifecycle import REOPENABLE, TERMINAL, WAITING
from actorjobs._model.run import (
    Accepted,
    Attempt,
    Envelope,
    HistoryEntry,
    Run,
    RunFilter,
    RunState,
    StepRecord,
    in_trace,
    is_run_id,
    new_traceparent,
    parse_batch_id,
)
from actorjobs._model.tracestate import Member, with_member
from actorjobs._model.transaction import Transaction
from actorjobs._store.records import RunCounts, RunPage
from actorjobs._store.search.pagination import cursor_after
from actorjobs._store.workflows.steps import Message
from actorjobs._support.clock import seconds
from actorjobs._support.validation import check_integer, check_number
from actorjobs._tasks import portal_loop, run_on_loop
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs._worker.results import Results
from actorjobs.errors import (
    ActorJobsError,
    InvalidOption,
    PolicyDenied,
    ResultTimeout,
    RunFailed,
    RunNotFound,
    RunStateConflict,
    StoreUnavailable,
)

LIST_LIMIT = 100
MAX_PAGE_SIZE = 1000
LONGEST_FILLING_SECONDS = 5.0
LONGEST_SEARCH_SECONDS = 60.0
MOST_COUNTED = 20_000
UNIQUE_SUFFIX_LENGTH = 12
"""So many random characters have one run only, so the search for it ends there."""
MOST_NAMED = 3
"""Runs that an error names."""
LONGEST_FIND_SECONDS = 10.0
EVENT_POLL_SECONDS = 0.1

LONGEST_HOLD_SECONDS = 3600.0
"""If the process that retries the runs of a batch dies, the batch goes on after this time."""

MOST_EXPLAINED = 10
"""How many time-outs are explained in full at the same time."""

TOGETHER = 50
"""Replays that are dispatched at the same time."""


_ENDING = re.compile(r"[0-9a-f-]{4,36}")


class Runs:
    """The runs of this namespace. Ids are strings. `RunNotFound` for one that does not exist."""

    def __init__(
        self,
        core: Services,
        audit: Audit,
        *,
        accept: Callable[[Envelope], Awaitable[Accepted]],
        send: Callable[[Message], Awaitable[str | None]],
        results: Results,
        resolver: DependencyResolver,
    ) -> None:
        self._context = core
        self._store = core.store
        self._clock = core.clock
        self._registry = core.registry
        self._guard = core.guard
        self._events = core.events
        self._accept = accept
        self._audit = audit
        self._bulk = Bulk(core, audit)
        self._loop = portal_loop()
        self._explaining = 0
        self._held = set[str]()
        """Batches whose runs are being retried."""
        self._reads = GroupCommit[str, Run]("reads of runs", partial(core.store.runs.get_each, for_all=True))
        """One query for all who ask at the same time. Thousands of waiters would otherwise take all connections."""
        self._send = send
        self._results = results
        self._resolver = resolver

    async def get(self, run_id: str) -> Run:
        """The run in its present state."""
        run = await self._reads.put(str(run_id))
        if self._guard.is_on:
            await self._guard.run("read", run)
        return run

    async def list(
        self,
        *,
        limit: int = LIST_LIMIT,
        cursor: str | None = None,
        search_seconds: float | None = None,
        **criteria: Unpack[Criteria],
    ) -> RunPage:
        """One page of runs, newest first. `since` and `until` limit the time of acceptance.

        `page.cursor` asks for the next page. A search takes about `search_seconds`, by default one, so a page may be
        short or empty although more runs follow. The end is reached when the cursor is None.
        """
        check_integer(limit, "limit", low=1, high=MAX_PAGE_SIZE)
        _check_seconds(search_seconds)
        where = await authorize_filter(self._guard, criteria)

        async def load(number: int, after: str | None) -> RunPage:
            return await self._store.runs.list(where, limit=number, cursor=after, seconds=search_seconds)

        async def keep(runs: Sequence[Run]) -> Sequence[Run]:
            return [run for run in runs if await self._guard.may_read(run)]

        return await (filter_page(load, keep, limit, cursor) if self._guard.is_on else load(limit, cursor))

    async def count_by_state(self, **criteria: Unpack[Criteria]) -> Mapping[RunState, int]:
        """The number of runs in each of the eight states."""
        return await self._store.runs.count_by_state(await authorize_filter(self._guard, criteria))

    async def counts(self, *, search_seconds: float | None = None, **criteria: Unpack[Criteria]) -> RunCounts:
        """How many runs match, by state, queue, job and tenant, for menus of filters. It counts the newest 20,000, or
        as many as it finds in about `search_seconds`, by default one."""
        _check_seconds(search_seconds)
        return await self._store.runs.counts(
            await authorize_filter(self._guard, criteria), most=MOST_COUNTED, seconds=search_seconds
        )

    async def find(self, ending: str) -> str:
        """The id of the run whose id ends with these characters, at least four. Lists show the last twelve. A whole id
        is returned as it is.

        `RunNotFound` if there is none. `InvalidOption` if there are several, or if ten seconds are not enough to look
        at all runs: it begins with the newest.
        """
        check_strings(ending=ending)
        if is_run_id(ending):
            return ending
        characters = ending.lower()
        if _ENDING.fullmatch(characters):
            is_sure = len(characters) >= UNIQUE_SUFFIX_LENGTH
            most = 1 if is_sure else MOST_NAMED
            ids, is_whole = await self._store.runs.find_by_suffix(characters, most=most, seconds=LONGEST_FIND_SECONDS)
            known = await self._store.runs.get_each(ids)
            found = [run.id for run in known if isinstance(run, Run) and await self._guard.may_read(run)]
            if len(found) > 1:
                raise InvalidOption(f"several runs end with {ending}: {', '.join(found)}. Give more characters")
            is_over = is_whole or (is_sure and bool(ids))
            if not is_over:
                raise InvalidOption(f"there are too many runs to find one by {ending}: give the whole id")
            if found:
                return found[0]
        return (await self.get(ending)).id  # a damaged run may have any id

    async def explain(self, run_id: str, *, only: Callable[[Run], bool] | None = None) -> Explanation:
        """Why the run is not running, with all reasons; or where it runs, or how it ended. With `only`, the reasons
        name no other runs than those for which it is true."""
        run = await self.get(run_id)

        async def may_see(other: Run) -> bool:
            return (only is None or only(other)) and await self._guard.may_read(other)

        is_open = only is None and not self._guard.is_on
        known = await load_details(
            self._store, run, await load_snapshot(self._store, [run]), None if is_open else may_see
        )
        return explain(run, known)

    async def statuses(self, runs: Iterable[Run]) -> dict[str, str]:
        """The verdicts of `explain` on these runs, by id. The store is asked as often for a thousand runs as for
        one."""
        runs = [*runs]
        known = await load_snapshot(self._store, runs)
        return {run.id: get_status(run, known) for run in runs}

    async def attempts(self, run_id: str) -> Sequence[Attempt]:
        """All attempts in order. The last one has the outcome `running` while the run runs."""
        await self._check_allowed("read", run_id)
        return await self._store.runs.attempts(run_id)

    async def history(self, run_id: str) -> Sequence[HistoryEntry]:
        """Everything that happened to the run, in order."""
        await self._check_allowed("read", run_id)
        return await self._store.runs.history(run_id)

    async def cancel(self, run_id: str, *, reason: str | None = None, by: str | None = None) -> Run:
        """End a waiting run at once, or ask a running one to end. A finished run stays as it is."""
        check_strings(reason=reason, by=by)
        before = await self._store.runs.get(run_id)
        await self._guard.run("cancel", before)
        run = await self._store.runs.cancel(run_id, reason, by)
        if (before.state, before.cancel_requested_at) != (run.state, run.cancel_requested_at):
            _note_cancel(self._events, run, reason, by)
            await self._audit.record_for_run(run, "cancel", reason=reason, by=by)
        return run

    async def cancel_many(
        self,
        filter: RunFilter | None = None,
        /,
        *,
        reason: str | None = None,
        by: str | None = None,
        **options: Unpack[BulkOptions],
    ) -> BulkResult:
        """Cancel all runs that match, oldest first. Without a state: those that wait or run.

        Takes a filter or the criteria of `list`. Without any criterion it needs `everything=True`. `rate=` limits the
        runs per second, `dry_run=True` only counts. After `StoreUnavailable`, what was done stays done: call it again.
        """
        check_strings(reason=reason, by=by)
        live = frozenset(RunState) - TERMINAL
        how = build_plan(filter, options, possible=live, default=live)

        async def act(group: Sequence[Run]) -> Sequence[ItemResult]:
            answers = await self._store.runs.cancel_many([run.id for run in group], reason, by)
            for run in answers:
                if run is not None:
                    _note_cancel(self._events, run, reason, by)
            return [run is not None for run in answers]

        return await self._bulk.run("cancel", how, act, reason=reason, by=by)

    async def replay(
        self,
        run_id: str,
        *,
        delay: float | timedelta | None = None,
        reason: str | None = None,
        payload: Any = None,
        from_step: str | None = None,
    ) -> RunHandle[Any]:
        """Dispatch the same job again as a new run with `replay_of`. `payload` replaces the old one. With `from_step`,
        the new run has the results of the steps before that one."""
        new_id = await self.replay_run(run_id, delay=delay, reason=reason, payload=payload, from_step=from_step)
        return self.handle(new_id, (await self._store.runs.get(new_id)).job)

    async def replay_run(
        self,
        run_id: str,
        *,
        delay: float | timedelta | None = None,
        reason: str | None = None,
        payload: Any = None,
        from_step: str | None = None,
        only_if: RunState | None = None,
    ) -> str:
        """The same. Returns the id of the new run. `RunStateConflict` unless the old run is in the state `only_if`, if
        given, and was not replayed."""
        again = await self._store.runs.envelope(run_id)
        changes: dict[str, Any] = {"replay_if": only_if, "replay_from": from_step}
        if again.retry is not None:  # retries by hand have added to `max_attempts`
            changes["max_attempts"] = again.retry["attempts"]
        elif again.job in self._registry.jobs:
            changes["max_attempts"] = self._registry.jobs[again.job].retry.attempts
        await self._check_step(run_id, from_step)
        if again.traceparent is not None:
            changes["tracestate"] = with_member(again.tracestate, Member("link", {"replay_of": again.traceparent}))
        check_strings(reason=reason)
        if delay is not None:
            changes["delay"] = seconds(delay, "delay")
        if payload is not None:
            definition = self._registry.jobs[again.job]
            changes |= {"payload": definition.encode_payload(payload), "version": definition.version}
            changes["after"] = tuple(after.model_copy(update={"input_fields": None}) for after in again.after)
        if reason is not None:
            changes["meta"] = again.meta | {"replay_reason": clip(reason, LIMITS.error_message)}
        asked = in_trace(again.model_copy(update=changes), new_traceparent(again.traceparent))
        if self._guard.is_on:
            await self._guard.run("replay", await self._store.runs.get(run_id), asked)
        new_id = (await self._accept(asked)).run_id
        target = f"run {run_id} of {again.job}, as run {new_id}" + ("" if payload is None else " with another payload")
        await self._audit.record_done("replay", target, runs=1, reason=reason, tenant=again.tenant)
        return new_id

    async def replay_many(
        self,
        filter: RunFilter | None = None,
        /,
        *,
        delay: float | timedelta | None = None,
        reason: str | None = None,
        **options: Unpack[BulkOptions],
    ) -> BulkResult:
        """Replay all finished runs that match, oldest first. Without a state: dead letters. Runs that were replayed
        before are left out unless you say `replayed=True`. Other options as for `cancel_many`."""
        seconds(0.0 if delay is None else delay, "delay")
        check_strings(reason=reason)
        how = exclude_replayed(build_plan(filter, options, possible=TERMINAL, default={RunState.DEAD_LETTERED}))

        async def one(run: Run) -> ItemResult:
            # Somebody else may replay or retry the same runs at this moment.
            only_if = None if how.where.replayed else run.state
            try:
                await self.replay_run(run.id, delay=delay, reason=reason, only_if=only_if)
            except StoreUnavailable:
                raise
            except (RunNotFound, RunStateConflict, PolicyDenied):
                return False
            except ActorJobsError as error:
                return error
            return True

        async def act(group: Sequence[Run]) -> Sequence[ItemResult]:
            fates: list[ItemResult] = []
            for start in range(0, len(group), TOGETHER):
                fates += await asyncio.gather(*(one(run) for run in group[start : start + TOGETHER]))
            return fates

        async with self.hold_batch(how.where.batch):
            return await self._bulk.run("replay", how, act, reason=reason)

    async def retry_many(
        self,
        filter: RunFilter | None = None,
        /,
        *,
        reason: str | None = None,
        by: str | None = None,
        **options: Unpack[BulkOptions],
    ) -> BulkResult:
        """Retry all runs that match, oldest first. Without a state: those dead-lettered, canceled or expired. Runs that
        were replayed are left out unless you say `replayed=True`. Options as for `cancel_many`. A unique run fails if
        another run has its place."""
        check_strings(reason=reason, by=by)
        how = exclude_replayed(build_plan(filter, options, possible=REOPENABLE, default=REOPENABLE))

        async def act(group: Sequence[Run]) -> Sequence[ItemResult]:
            answers = await self._store.runs.reopen_many([run.id for run in group], reason, by)
            for run in answers:
                if isinstance(run, Run):
                    self._events.run_changed("reopened", run, reason=reason, by=by)
            return [answer if isinstance(answer, Exception) else answer is not None for answer in answers]

        async with self.hold_batch(how.where.batch):
            return await self._bulk.run("retry", how, act, reason=reason, by=by)

    @asynccontextmanager
    async def hold_batch(self, batch: str | None) -> AsyncGenerator[None]:
        """Let a batch neither end nor call anything before this block does: it may retry the runs in many steps."""
        batch_id = None if batch is None else parse_batch_id(batch)
        if batch_id is None or batch_id in self._held:
            yield
            return
        self._held.add(batch_id)
        try:
            await self._store.batches.hold(batch_id, LONGEST_HOLD_SECONDS)
            yield
        finally:
            self._held.discard(batch_id)
            await self._store.batches.hold(batch_id, 0)
            self._resolver.schedule_check(batch_ids=[batch_id])

    async def retry(
        self, run_id: str, *, reason: str | None = None, by: str | None = None, from_step: str | None = None
    ) -> Run:
        """Give a dead-lettered, canceled or expired run the attempts that were left, or one more. `RunStateConflict`
        otherwise. With `from_step` it does that step and all after it again."""
        check_strings(reason=reason, by=by)
        await self._check_allowed("retry", run_id)
        await self._check_step(run_id, from_step)
        run = await self._store.runs.reopen(run_id, reason, by, from_step)
        self._events.run_changed("reopened", run, reason=reason, by=by)
        await self._audit.record_for_run(run, "retry", reason=reason, by=by)
        return run

    async def _check_step(self, run_id: str, name: str | None) -> None:
        """`InvalidOption` unless the run has done this step, or has failed in it."""
        if name is None or name in {one.name for one in await self.steps(run_id)}:
            return
        if not any(step_error_note(name) in error.stack for error in (await self.get(run_id)).errors):
            raise InvalidOption(f"run {run_id} has no step {name!r}: `actorjobs runs show {run_id}` lists its steps")

    async def reschedule(self, run_id: str, run_at: datetime, *, by: str | None = None) -> Run:
        """Change when a waiting run becomes due. `RunStateConflict` unless it waits."""
        check_strings(by=by)
        due = to_utc("run_at", run_at)
        if due is None:
            raise InvalidOption("reschedule needs a moment: datetime.now(UTC) + timedelta(hours=1)")
        await self._check_allowed("reschedule", run_id)
        run = await self._store.runs.reschedule(run_id, due, by)
        self._events.run_changed("rescheduled", run, by=by)
        await self._audit.record_for_run(run, "reschedule", f" to {due.isoformat()}", by=by)
        return run

    async def reschedule_many(
        self,
        filter: RunFilter | None = None,
        /,
        *,
        run_at: datetime | None = None,
        by: str | None = None,
        **options: Unpack[BulkOptions],
    ) -> BulkResult:
        """Make all runs that match due at another time, or now without `run_at`, oldest first. Without a state: those
        that wait for their next attempt. Runs that wait for others are skipped. Limits, pauses and the places of unique
        runs hold as before. Options as for `cancel_many`."""
        check_strings(by=by)
        due = to_utc("run_at", run_at)
        how = build_plan(filter, options, possible=WAITING, default={RunState.RETRYING})

        async def act(group: Sequence[Run]) -> Sequence[ItemResult]:
            answers = await self._store.runs.reschedule_many([run.id for run in group], due, by)
            for run in answers:
                if isinstance(run, Run):
                    self._events.run_changed("rescheduled", run, by=by)
            return [answer if isinstance(answer, Exception) else answer is not None for answer in answers]

        return await self._bulk.run("reschedule", how, act, by=by)

    async def send(
        self, run_id: str, name: str, value: Any = None, *, key: str | None = None, tx: Transaction | None = None
    ) -> None:
        """Send a message to a run: `ctx.wait_for(name, ...)` returns it, now or later. Of several messages with one
        `key` the run gets the first. With `tx` it is sent when that transaction commits. `RunStateConflict` if the run
        is over; `PayloadInvalid` if the message does not fit what the job declares as `messages`; `InvalidOption` for a
        key that is no text of 1 to 255 characters."""
        try:
            message = await self._message(run_id, name, value, key)
        except RunNotFound:
            if tx is None:
                raise
            message = await self._message(run_id, name, value, key, await self._store.steps.get_run_in(run_id, tx))
        queue = await (self._send(message) if tx is None else self._store.steps.send_in(message, tx))
        if queue is not None and tx is None:
            self._context.notifier.notify(queue)
        elif queue is not None:
            self._events.due_in(tx, queue)
        await self._audit.record_message(message.run_id, name, tx)

    def send_sync(
        self, run_id: str, name: str, value: Any = None, *, key: str | None = None, tx: Transaction | None = None
    ) -> None:
        """`send` from another thread than the event loop's. `tx` is a synchronous transaction."""
        if tx is None:
            run_on_loop(self._loop, lambda: self.send(run_id, name, value, key=key))
            return
        make = partial(self._message, run_id, name, value, key)
        try:
            message = run_on_loop(self._loop, make)
        except RunNotFound:
            message = run_on_loop(self._loop, partial(make, self._store.steps.get_run_sync(run_id, tx)))
        if (queue := self._store.steps.send_sync(message, tx)) is not None:
            self._events.due_in(tx, queue)
        self._audit.record_message_sync(message.run_id, name, tx)

    async def _message(self, run_id: str, name: str, value: Any, key: str | None, run: Run | None = None) -> Message:
        """The message, if the run may get it. The run is read only if something depends on its job or its tenant. Give
        `run` for one that the caller has dispatched and not committed yet."""
        check_step_name(check_text(name, "the name of a message", MAX_NAME_LENGTH))
        if key is not None:
            check_text(key, "key", 255)
        declared: Mapping[str, TypeCodec] = {}
        if self._guard.is_on or any(one.messages for one in self._registry.jobs.values()):
            run = run or await self._reads.put(str(run_id))
            await self._guard.run("read", run)
            await self._guard.run("send", run)
            definition = self._registry.jobs.get(run.job)
            declared = {} if definition is None else definition.messages
            if declared and name not in declared:
                raise InvalidOption(f"{run.job} waits for no message {name!r}, only for {', '.join(declared)}")
        kind = declared.get(name)
        text = message_text(value) if kind is None else kind.encode(kind.conform(value))[1]
        return Message(run_id=str(run_id), name=name, value=text, key=key)

    async def steps(self, run_id: str) -> Sequence[StepRecord]:
        """What a run has done in steps, and what it waits for, in the order in which that was recorded."""
        run = await self.get(run_id)
        [found] = await self._store.steps.list_for_runs([run.id])
        return [*found.values()]

    async def delete(self, run_id: str) -> None:
        """Delete the run and its attempts. `RunStateConflict` while it runs."""
        run = await self._store.runs.get(run_id)
        await self._guard.run("delete", run)
        await self._store.runs.delete(run_id)
        self._events.run_changed("deleted", run)
        await self._audit.record_for_run(run, "delete")

    async def delete_many(self, filter: RunFilter | None = None, /, **options: Unpack[BulkOptions]) -> BulkResult:
        """Delete all runs that match and are not running, oldest first. Without a state: those that are over. Options
        as for `cancel_many`."""
        how = build_plan(filter, options, possible=WAITING | TERMINAL, default=TERMINAL)

        async def act(group: Sequence[Run]) -> Sequence[ItemResult]:
            deleted = await self._store.runs.delete_many([run.id for run in group])
            for run, is_deleted in zip(group, deleted, strict=True):
                if is_deleted:
                    self._events.run_changed("deleted", run)
            return deleted

        return await self._bulk.run("delete", how, act)

    async def wait(self, run_id: str, timeout: float | None = None) -> Run:
        """Wait until the run is over and return it. `RunFailed` if it waits for a run or a batch that has failed,
        `ResultTimeout` after `timeout` seconds, `NoRuntime` when the runtime is closed."""
        run, is_over = await self.get(run_id), True
        while run.state not in TERMINAL:
            if not is_over:
                why = await self._explained(run_id)
                hint = " A virtual clock stands still until you call `advance()`." if self._clock.is_virtual else ""
                raise ResultTimeout(f"run {run_id} was not over after {timeout:g} s; the run continues. {why}{hint}")
            with slot_loan.get():
                is_over = await self._results.wait_until_finished(run_id, timeout)
            run = await self._reads.put(str(run_id))  # it may have ended at the last moment
            if run.state in TERMINAL:
                break
            await self._check_not_stopped(run)
        return run

    async def _check_not_stopped(self, run: Run) -> None:
        """Raise `RunFailed` if the run depends on a run or a batch that has failed."""
        if run.is_blocked and (by := (await self._store.dependencies.find_failed([run.id])).get(run.id)):
            raise await self._stopped(run, by)

    async def _stopped(self, run: Run, by: str) -> RunFailed:
        """The error for a run that waits for this run or batch, which has failed."""
        [failed] = await self._store.runs.get_each([by])
        if isinstance(failed, Run) and await self._guard.may_read(failed):
            return run_failed_error(failed)
        return RunFailed(f"run {run.id} waits for {by}, which has failed", run_id=run.id, state=run.state)

    async def _explained(self, run_id: str) -> str:
        """Why the run is not over. When many ask at the same time, most get only its state and last error."""
        if self._explaining >= MOST_EXPLAINED:
            run = await self.get(run_id)
            return " ".join([f"It is {run.state}; `runs explain` says why.", *last_error(run)])
        self._explaining += 1
        try:
            return " ".join((await self.explain(run_id)).reasons)
        finally:
            self._explaining -= 1

    async def events(self, run_id: str) -> AsyncIterator[HistoryEntry]:
        """Yield the history and the progress of a run as it happens. Its end comes last.

        Raises:
            RunFailed: The run depends on a run or a batch that has failed.
            RunNotFound: The run does not exist.
        """
        await self._check_allowed("read", run_id)
        reported: Reported = set()
        progress: Mapping[str, Any] | None = None
        before: Run | None = None
        with slot_loan.get():
            while True:
                run = await self._reads.put(str(run_id))
                history = () if run == before else await self._store.runs.history(run_id)
                before = run
                is_finished = run.state in TERMINAL
                if not is_finished and history and history[-1].state in TERMINAL:
                    # The run finished between the two reads, perhaps after reporting more progress.
                    run = await self._reads.put(str(run_id))
                entries = list(new_entries(history, reported))
                if run.progress is not None and run.progress != progress:
                    progress = run.progress
                    _insert_progress(entries, run, progress, self._clock.now())
                for entry in entries:
                    yield entry
                if is_finished:
                    return
                await self._check_not_stopped(run)
                await self._results.wait_until_finished(run_id, EVENT_POLL_SECONDS)

    def export(self, **criteria: Unpack[Criteria]) -> AsyncIterator[dict[str, Any]]:
        """Each run that matches, with its attempts, steps and history, the oldest first."""
        return export_runs(self._context, self._audit, resolve_filter(None, criteria))

    def tail(
        self,
        *,
        state: States = None,
        job: str | None = None,
        queue: str | None = None,
        tenant: str | None = None,
        since: datetime | None = None,
        on_skipped: Callable[[int], object] = lambda count: None,
    ) -> AsyncIterator[Change]:
        """What happens to all runs, in all processes, about twice a second, from now on or from `since`. Never ends.

        It watches the newest 2,000 runs, and up to 2,000 each that wait and that run. So it may miss a run that started
        and ended between two looks. If more than 500 runs have changed, the rest is left out and `on_skipped` gets
        their number.
        """
        where = run_filter(state=state, job=job, queue=queue, tenant=tenant)
        return Tail(self._context, where=where, on_skipped=on_skipped).changes(to_utc("since", since))

    def handle(self, run_id: str, job: str, *, existing: bool = False) -> RunHandle[Any]:
        """A handle for the run. Its result is typed if the job is registered here, and plain JSON otherwise."""
        return RunHandle(run_id, job=job, decode=self._registry.decoder(job), runs=self, existing=existing)

    async def _check_allowed(self, action: Action, run_id: str) -> None:
        """`PolicyDenied` unless the action is allowed for the run."""
        if self._guard.is_on:
            await self._guard.run(action, await self._store.runs.get(run_id))


def _check_seconds(search_seconds: float | None) -> None:
    if search_seconds is not None:
        check_number(search_seconds, "search_seconds", low=0, high=LONGEST_SEARCH_SECONDS)


async def filter_page(
    load: Callable[[int, str | None], Awaitable[RunPage]],
    keep: Callable[[Sequence[Run]], Awaitable[Sequence[Run]]],
    limit: int,
    cursor: str | None,
) -> RunPage:
    """A page of those runs that `keep` leaves over.

    The others must not show in its cursor: who searches for a guess would learn from it that there is such a run. So
    the next runs are loaded until the page is full, or for some seconds if very many are left out.
    """
    found: list[Run] = []
    began = time.monotonic()
    while True:
        page = await load(limit + 1, cursor)
        found += await keep(page.runs)
        if len(found) > limit:
            return RunPage(runs=found[:limit], cursor=cursor_after(found[limit - 1].id))
        cursor = page.cursor
        is_full = len(page) >= min(limit + 1, MAX_PAGE_SIZE)  # otherwise the cursor tells how far the search got
        if cursor is None or not is_full or time.monotonic() - began > LONGEST_FILLING_SECONDS:
            return RunPage(runs=found, cursor=cursor)


def _note_cancel(events: Events, run: Run, reason: str | None, by: str | None) -> None:
    event = "cancel_requested" if run.state is RunState.RUNNING else "canceled"
    events.run_changed(event, run, reason=reason, by=by)


def _insert_progress(entries: list[HistoryEntry], run: Run, progress: Mapping[str, Any], now: datetime) -> None:
    """Insert a progress report after the last start, and so before the end of that attempt."""
    position = max((index + 1 for index, entry in enumerate(entries) if entry.event == "started"), default=0)
    at = entries[position].at if position < len(entries) else now
    report = HistoryEntry(at=at, event="progress", state=RunState.RUNNING, attempt=run.attempt, detail=progress)
    entries.insert(position, report)
