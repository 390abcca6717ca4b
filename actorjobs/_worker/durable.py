"""Connect the journals of running attempts to the store."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from datetime import datetime
from functools import partial
from typing import TypeVar
from weakref import WeakValueDictionary

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.group_commit import LOCKED_SECONDS, Commit, GroupCommit, GroupCommitWriter, RetryItem
from actorjobs._engine.handler_call import CANCEL_GRACE_SECONDS
from actorjobs._engine.pauses import pause_limit
from actorjobs._engine.poison import record_progress
from actorjobs._engine.services import Services
from actorjobs._jobs.durable.backend import Expiry
from actorjobs._jobs.durable.branches import STAY_SECONDS
from actorjobs._jobs.durable.journal import Journal
from actorjobs._jobs.handler.context import Signal
from actorjobs._model.claims import Fence
from actorjobs._model.durable import Entry, Snapshot, StepState, Wait, WaitResult
from actorjobs._model.lifecycle import AttemptResult, Pause, PauseResult
from actorjobs._model.poison import is_new_checkpoint
from actorjobs._model.run import CancelReason, Run
from actorjobs._model.streams import Segment
from actorjobs._model.transaction import Transaction
from actorjobs._store.durable.inbox import Delivery, Message
from actorjobs._store.store import Store
from actorjobs._support.debugger import PauseWatch
from actorjobs._tasks import start_task
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs.errors import ActorJobsError, StoreUnavailable

I = TypeVar("I")  # noqa: E741
T = TypeVar("T")


class JournalWriter:
    """The group commits for the journals, messages, and streams of one process."""

    def __init__(self, store: Store, writer: GroupCommitWriter, resolver: DependencyResolver) -> None:
        self._store = store
        self.resolver = resolver
        self._writer = writer
        journal = store.journal
        self.saves: GroupCommit[tuple[Fence, Entry], bool] = self._new_persistent_group("steps", journal.save)
        self.waits = self._new_persistent_group("waits", journal.wait)
        self.loads: GroupCommit[Fence, Snapshot] = self._new_persistent_group("journal loads", journal.load)
        self.reloads = self._new_persistent_group("step reloads", journal.reload)
        self.roles: GroupCommit[tuple[Fence, Mapping[str, str | None]], bool] = self._new_persistent_group(
            "step roles", journal.set_roles
        )
        self.lookups = self._new_persistent_group("journal lookups", journal.exist)
        self.polls = writer.new_group("wait polls", journal.poll)
        self.messages: GroupCommit[Message, Delivery] = writer.new_group("messages", self._send, LOCKED_SECONDS)
        self.streams: GroupCommit[tuple[Fence, Sequence[Segment]], bool] = self._new_persistent_group(
            "streams", store.streams.append, LOCKED_SECONDS
        )
        self.journals: WeakValueDictionary[str, Journal] = WeakValueDictionary()
        """The journals of the attempts in this process, by run ID."""

    def _new_persistent_group(self, name: str, commit: Commit[I, T], timeout: float = math.inf) -> GroupCommit[I, T]:
        """Create a group that outlasts an outage, so that a finished step is not repeated."""

        async def persist(items: Sequence[I]) -> Sequence[T | Exception]:
            try:
                return await commit(items)
            except StoreUnavailable as error:
                return [error if self._writer.is_abandoned else RetryItem()] * len(items)

        return self._writer.new_group(name, persist, timeout)

    async def find_runs(self, run_ids: Sequence[str]) -> Sequence[Run | None]:
        return [run if isinstance(run, Run) else None for run in await self._store.runs.resolve(run_ids)]

    async def _send(self, messages: Sequence[Message]) -> Sequence[Delivery | Exception]:
        results = await self._store.inbox.send(messages)
        for run_id in {result.run_id for result in results if isinstance(result, Delivery)}:
            if (journal := self.journals.get(run_id or "")) is not None:
                journal.notify(Signal.MESSAGE)
        return results


class StoredJournal:
    """The `JournalBackend` of one attempt, which uses group commits and a fencing token."""

    is_isolated = False
    """A handler in a child process has its own backend, which delegates to this one."""
    is_in_memory = False

    journal: Journal
    """The journal that this backend serves, which is set before the handler starts."""

    def __init__(self, attempt: RunningAttempt, services: Services, writer: JournalWriter) -> None:
        self._attempt = attempt
        self._services = services
        self._writer = writer
        self._fence = attempt.claim.fence
        self.now: Callable[[], datetime] = attempt.now
        self.call_later = services.clock.call_later
        self.random = services.random.random
        self.interrupt = attempt.cancel
        self._busy = 0
        """The number of running steps and store calls."""
        self._active_at = 0.0
        self._checkpoints: dict[str, str] = {}
        self._initial: dict[str, Entry] | None = None
        """The entries that a run with lost attempts had when this attempt began."""
        self._expiring: dict[str, asyncio.Task[None]] = {}
        self._late_tries: dict[str, Callable[[], Expiry]] = {}
        """The tries that have timed out in a thread and have no outcome yet, by step name."""

    def start(self) -> None:
        self._active_at = self._services.clock.monotonic()
        self._check_idle()

    def _check_idle(self) -> None:
        """Apply the job's timeout to each stretch of code between operations."""
        timeout = self.journal.options.timeout
        if timeout is not None and not self._attempt.call.debugger.has_paused:
            # The handler makes no calls while it waits out a short timer.
            idle_since = self._services.clock.monotonic() if self._busy else self._active_at
            remaining = idle_since + timeout + 2 * STAY_SECONDS - self._services.clock.monotonic()
            if remaining > 0:
                self._attempt.call.start_timer(max(remaining, 0.01), self._check_idle)
            else:
                self._attempt.call.time_out(timeout)

    def _mark_active(self, change: int) -> None:
        self._busy += change
        self._active_at = self._services.clock.monotonic()

    async def _track(self, request: Awaitable[T]) -> T:
        self._mark_active(1)
        try:
            return await request
        finally:
            self._mark_active(-1)

    async def load(self) -> Snapshot:
        snapshot = await self._track(self._writer.loads.put(self._fence))
        if self._initial is None and self._attempt.claim.lost_attempts:
            self._initial = {entry.name: entry for entry in snapshot.entries}
        return snapshot

    async def _check_progress(self, entry: Entry) -> None:
        # Unlike a checkpoint, a completed operation is final.
        if self._initial is not None and "completed" not in self._attempt.advanced:
            source = "completed" if entry.state == StepState.DONE else f"step {entry.name}"
            is_new = _has_advanced(entry, self._initial.get(entry.name))
            await self._track(record_progress(self._services.store, self._attempt, source, is_new=is_new))

    async def save(self, entry: Entry) -> bool:
        if entry.name in self._expiring:  # The try's timeout is being recorded, so its own outcome is void.
            await asyncio.wait({self._expiring[entry.name]})
            return False
        self._late_tries.pop(entry.name, None)
        if entry.checkpoint is not None:
            self._checkpoints[entry.name] = entry.checkpoint
        is_saved = await self._track(self._writer.saves.put((self._fence, entry)))
        if is_saved:
            await self._check_progress(entry)
        return is_saved

    async def save_in(self, entry: Entry, tx: Transaction) -> bool:
        return await self._services.store.journal.save_in(self._fence, entry, tx)

    async def reload(self, entry: Entry) -> Entry:
        stored = await self._track(self._writer.reloads.put((self._fence, entry)))
        await self._check_progress(stored)
        return stored

    async def set_roles(self, roles: Mapping[str, str | None]) -> bool:
        # After `complete_in`, the attempt has succeeded and no longer owns the run.
        return await self._track(self._writer.roles.put((self._fence, roles))) or self._attempt.is_completing

    async def expect_crash(self, crash: Expiry) -> bool:
        return True  # `JournalServer` handles this request for a child process.

    async def pause_limit(self, pause: Pause) -> PauseResult:
        return await self._track(pause_limit(self._services, self._attempt.claim, pause))

    async def wait(self, wait: Wait) -> WaitResult | None:
        """Complete or register a wait. See `JournalBackend`.

        Raises:
            PolicyDenied: The handler may not read a run that it waits for.
        """
        guard = self._services.guard
        checked_ids = wait.runs if guard.has_policy else set(wait.runs) - set(wait.own_runs)
        if checked_ids and guard.is_enabled:
            lookups = (self._services.look_up(self._writer.find_runs, run_id) for run_id in checked_ids)
            for run in await asyncio.gather(*lookups):
                if run is not None:
                    await guard.require_on("read", run)
        result = await self._track(self._writer.waits.put((self._fence, wait)))
        if wait.runs and result is not None and result.entry.state == StepState.PENDING:
            self._writer.resolver.schedule_check(wait.runs)  # A run may have finished before the wait was committed.
        if result is not None:
            await self._check_progress(result.entry)
        return result

    async def reject(self, entry: Entry, reason: str) -> bool:
        return await self._track(self._services.store.journal.reject(self._fence, entry, reason))

    async def poll(self) -> Sequence[str]:
        return await self._writer.polls.put(self._fence.run_id)

    def watch(self, seconds: float, expire: Callable[[], Expiry]) -> Callable[[], object]:
        self._mark_active(1)
        time_out = partial(self._on_expiry, expire)
        timer = self.call_later(seconds, partial(PauseWatch().call_unless_paused, time_out))

        def unwatch() -> None:
            timer.cancel()
            self._mark_active(-1)

        return unwatch

    def _on_expiry(self, expire: Callable[[], Expiry]) -> None:
        if self._attempt.ctx.cancel_reason is not None:
            self.interrupt(CancelReason.TIMEOUT)  # The attempt may be waiting for this step after a lost lease.
        elif not self._attempt.call.is_done and not self.journal.gate.is_interrupted:
            entry, result = expire()
            self._expiring[entry.name] = start_task(self._expire(entry, result))

    async def _expire(self, entry: Entry, result: AttemptResult) -> None:
        await self._record_timeout(entry)
        slot = self._attempt.slot
        slot.needs_restart |= slot.actor is not None  # The step may still be using the actor.
        self.journal.gate.end(result, CancelReason.TIMEOUT)

    async def _record_timeout(self, entry: Entry) -> None:
        self._late_tries.pop(entry.name, None)
        # A child process builds the entry before the try starts, and so before its checkpoints.
        entry = entry._replace(checkpoint=self._checkpoints.get(entry.name, entry.checkpoint))
        with suppress(ActorJobsError):  # The try is then repeated without being counted.
            await self._writer.saves.put((self._fence, entry))

    def wait_for_thread(
        self, name: str, timeout: float, expire: Callable[[], Expiry], give_up: Callable[[], object]
    ) -> Callable[[], object]:
        call = self._attempt.call
        if call.is_done:
            return lambda: None
        self._late_tries[name] = expire
        if self._record_late_tries not in self._attempt.before_settlement:
            self._attempt.before_settlement.append(self._record_late_tries)
        wait = call.wait_for_thread(timeout, give_up)

        def hold() -> None:
            call.hold_for_step(name, wait)
            self.journal.notify(Signal.DRAIN)  # Another run may take the slot, so further steps need a new attempt.

        wait.callback(self.call_later(CANCEL_GRACE_SECONDS, hold).cancel)
        self._mark_active(1)
        wait.callback(self._mark_active, -1)
        return wait.close

    async def _record_late_tries(self, result: AttemptResult) -> AttemptResult:
        """Count the timeouts that the attempt's end has cut short.

        Otherwise, a step that always hangs would never run out of tries on burst workers.
        The store rejects the entry if `record_step_in` has completed the step.
        """
        for expire in list(self._late_tries.values()):
            await self._record_timeout(expire().entry)
        return result

    def replace_actor(self, *, force: bool) -> None:
        slot = self._attempt.slot
        slot.needs_restart |= slot.actor is not None and (force or slot.actor.restart_on_cancel)

    def skip(self, seconds: float | None) -> bool:
        return False

    def span(self, name: str) -> AbstractContextManager[object]:
        tracer = self._services.tracer
        return tracer.step(name) if tracer.is_on else nullcontext()


def _has_advanced(entry: Entry, before: Entry | None) -> bool:
    if entry.state == StepState.DONE:
        return before is None or before.state != StepState.DONE
    return is_new_checkpoint(entry.checkpoint, None if before is None else before.checkpoint)
