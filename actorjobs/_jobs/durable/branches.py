"""The branches of a durable handler, and the decision to suspend its run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from inspect import iscoroutine
from typing import Any, NamedTuple, NoReturn

from actorjobs._compat.asyncio import is_in_timeout
from actorjobs._jobs.dispatch.routing import effect_scope
from actorjobs._jobs.durable.backend import JournalBackend
from actorjobs._jobs.durable.gate import Gate
from actorjobs._model.durable import branch_path
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._support.clock import Timer
from actorjobs._tasks import start_task
from actorjobs.errors import ActorJobsError, NotDurable

STAY_SECONDS = 1.0
"""The longest timer that a run waits out in its slot instead of being suspended."""
POLL_SECONDS = 1.0
"""The interval at which a run that is not suspended polls for what it is waiting for."""
CLOCK_RESOLUTION = 1e-5
"""Timers closer than this count as due, because timestamps are rounded."""

TIMEOUT_ADVICE = (
    "Instead of asyncio.timeout(), use ctx.options(timeout=...).step(...), wait_for(..., timeout=...), "
    "or the job's deadline=."
)


@dataclass(slots=True, weakref_slot=True, eq=False)
class Branch:
    """One sequence of operations: the handler itself, or an argument of `ctx.gather`."""

    gate: Gate
    path: str = ""
    owner: object = None
    """The only task or thread that may run the branch's operations."""
    is_borrowed: bool = False
    """Whether a library's task is standing in for the owner."""
    has_seen_cancel: bool = False
    handled_error: BaseException | None = None
    """The error whose `except` or `finally` block contains the branch's current operation."""
    is_undoing: bool = False
    """Whether the last step was a compensation outside such a block. See `Rollbacks`."""
    is_resuming: bool = False
    """Whether the branch has only replayed, so its next step may have been cut off."""
    setbacks: set[str] = field(default_factory=set[str])
    """The failures and timeouts that the handler has not moved past."""
    skipped: list[str] = field(default_factory=list[str])
    """The operations that were skipped since the last recorded one. See `Position`."""
    last_seq: int = 0
    """The `seq` of the last recorded outcome that the branch has seen."""
    has_stable_path: bool = True
    """Whether `path` is the same in every attempt, which it is not in `ctx.branches()`."""
    parent: Branch | None = None
    forks: int = 0
    children: int = 0

    @property
    def is_abandoned(self) -> bool:
        return False

    def effect_key(
        self, action: str, content: object, *, spans_checkpoints: bool = False, dispatch: bool = False
    ) -> NoReturn:
        """Reject an effect between steps. See `EffectScope`."""
        form = 'ctx.dispatch("name", job, ...), or move it' if dispatch else "a step. Move it"
        self.gate.reject(
            f"{action} outside of a step would be repeated whenever the run resumes. "
            f'Use {form} into a function that you pass to ctx.step("name", function).'
        )


class FailedTry(NamedTuple):
    """A failed try that no attempt has reported yet."""

    error: BaseException
    result: AttemptResult


@dataclass(slots=True, eq=False)
class Blocker:
    """The reason that a branch cannot run."""

    name: str
    due_at: datetime | None
    is_wait: bool = False
    """Whether a message or another run can unblock the branch."""
    is_drained: bool = False
    """Whether the branch has a step that only the shutdown keeps from starting."""
    failure: FailedTry | None = None
    woken: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class Scheduler:
    """The count of runnable branches. The run is suspended exactly when it is zero."""

    def __init__(self, backend: JournalBackend, gate: Gate, suspend: Callable[[list[Blocker]], None]) -> None:
        self._backend = backend
        self._gate = gate
        self._suspend = suspend
        self._blockers: dict[str, Blocker] = {}
        self._is_review_due = False
        self._poll_timer: Timer | None = None
        self._settle_timer: Timer | None = None
        self._polls: set[asyncio.Task[None]] = set()
        self.runnable = 1
        self.is_draining = False
        self.groups = 0
        """The number of open `BranchGroup` blocks, which can add branches at any time."""
        self.awaitables: dict[Branch, object] = {}
        """The code that each live branch is running."""

    def seconds_until(self, moment: datetime) -> float:
        """Return the seconds until a time, or 0 if it is due."""
        remaining = (moment - self._backend.now()).total_seconds()
        return remaining if remaining > CLOCK_RESOLUTION else 0.0

    async def park(self, blocker: Blocker) -> None:
        """Block the calling branch until it should check its operation again.

        Usually the run is suspended first, and the call is canceled.
        """
        self._blockers[blocker.name] = blocker
        self.adjust(-1)
        timer = None
        if blocker.due_at is not None and not blocker.is_drained:
            timer = self._backend.call_later(self.seconds_until(blocker.due_at), partial(self.wake, blocker.name))
        try:
            await blocker.woken
        finally:
            if timer is not None:
                timer.cancel()
            self.wake(blocker.name)

    def wake(self, name: str) -> None:
        blocker = self._blockers.pop(name, None)
        if blocker is not None:
            self.runnable += 1
            if not blocker.woken.done():
                blocker.woken.set_result(None)

    def wake_all(self) -> None:
        for name in list(self._blockers):
            self.wake(name)

    def adjust(self, change: int) -> None:
        """Change the number of runnable branches."""
        self.runnable += change
        if change < 0 and not self._is_review_due:
            # Use a callback, so that the calling task is waiting by the time it is canceled.
            self._is_review_due = True
            asyncio.get_running_loop().call_soon(self.review)

    def review(self, *, is_settled: bool = False) -> None:
        """Suspend the run if no branch can run now or within `STAY_SECONDS`."""
        self._is_review_due = False
        if self._settle_timer is not None:
            self._settle_timer.cancel()
        blockers = list(self._blockers.values())
        if not self._gate.is_open:
            self.wake_all()
        elif not blockers:
            return
        elif self.runnable:
            self._keep_polling()
        elif self.groups and not (is_settled or self.is_draining):
            self._settle_timer = self._backend.call_later(STAY_SECONDS, partial(self.review, is_settled=True))
        else:
            self._on_blocked(blockers)

    def _on_blocked(self, blockers: list[Blocker]) -> None:
        stays = not self.is_draining and any(map(self._is_imminent, blockers))
        if not (stays or self.is_draining or self.groups) and any(map(is_in_timeout, self.awaitables.values())):
            message = f"A timeout around {blockers[0].name!r} would start over when the run resumes. {TIMEOUT_ADVICE}"
            self._gate.fail(NotDurable(message))
            self.wake_all()
        elif self._skip(blockers):
            self.wake_all()
        elif stays:
            self._keep_polling()
        else:
            self._suspend(blockers)

    def _is_imminent(self, blocker: Blocker) -> bool:
        # A failure always ends the attempt if it can, so that it is logged, counted, and shown like any other.
        due_at = None if blocker.failure else blocker.due_at
        return due_at is not None and self.seconds_until(due_at) <= STAY_SECONDS

    def _skip(self, blockers: list[Blocker]) -> bool:
        delays = (self.seconds_until(blocker.due_at) for blocker in blockers if blocker.due_at is not None)
        try:
            return self._backend.skip(min(delays, default=None))
        except ActorJobsError as error:
            error.add_note(f"It is blocked in: {', '.join(blocker.name for blocker in blockers)}.")
            error.__cause__ = next((blocker.failure.error for blocker in blockers if blocker.failure), None)
            self._gate.fail(error)
            return True

    def _keep_polling(self) -> None:
        if self._poll_timer is None and any(blocker.is_wait for blocker in self._blockers.values()):
            self._poll_timer = self._backend.call_later(POLL_SECONDS, self.poll)

    def poll(self) -> None:
        """Wake the waits for which a message has arrived or a run has finished."""
        if self._poll_timer is not None:
            self._poll_timer.cancel()
            self._poll_timer = None
        if self._gate.is_open and any(blocker.is_wait for blocker in self._blockers.values()):
            task = start_task(self._poll())
            self._polls.add(task)
            task.add_done_callback(self._polls.discard)

    async def _poll(self) -> None:
        with suppress(ActorJobsError):  # The next poll tries again.
            for name in await self._backend.poll():
                self.wake(name)
        self._keep_polling()

    def close(self) -> None:
        self.awaitables.clear()
        for pending in (self._poll_timer, self._settle_timer, *self._polls):
            if pending is not None:
                pending.cancel()


class BranchOutcome(NamedTuple):
    """The value that a branch returned, or the exception that it raised."""

    value: Any = None
    error: BaseException | None = None
    has_seen_cancel: bool = False


class Fork:
    """The child branches of one branch. The parent is not runnable while any is alive."""

    def __init__(self, scheduler: Scheduler, parent: Branch) -> None:
        self._scheduler = scheduler
        self._parent = parent
        self._tasks: set[asyncio.Task[BranchOutcome]] = set()
        self._started = 0
        self._was_undoing = False

    def start(self, work: Awaitable[Any]) -> asyncio.Task[BranchOutcome]:
        parent = self._parent
        if parent.children:
            self._scheduler.adjust(1)
        else:  # The first child takes over the parent's turn, and follows all earlier children.
            parent.forks += 1
            parent.setbacks.clear()
            self._was_undoing = parent.is_undoing
        parent.children += 1
        path = branch_path(parent.path, parent.forks, self._started)
        self._started += 1
        branch = Branch(
            parent.gate,
            path,
            parent=parent,
            has_seen_cancel=parent.has_seen_cancel,
            is_undoing=parent.is_undoing,
            is_resuming=parent.is_resuming,
            last_seq=parent.last_seq,
            has_stable_path=not self._scheduler.groups,
        )
        task = start_task(_run_branch(branch, work))
        self._tasks.add(task)
        self._scheduler.awaitables[branch] = work
        task.add_done_callback(partial(self._on_finished, branch, work))
        return task

    def _on_finished(self, branch: Branch, work: Awaitable[Any], task: asyncio.Task[BranchOutcome]) -> None:
        discard(work)  # The task may have been canceled before it started.
        self._tasks.discard(task)
        self._scheduler.awaitables.pop(branch, None)
        branch.handled_error = None  # Its traceback refers to the branch.
        parent = self._parent
        parent.children -= 1
        parent.has_seen_cancel |= branch.has_seen_cancel
        if branch.is_undoing != self._was_undoing:
            parent.is_undoing = branch.is_undoing
        parent.is_resuming &= branch.is_resuming
        parent.setbacks |= branch.setbacks
        parent.skipped += branch.skipped
        parent.last_seq = max(parent.last_seq, branch.last_seq)
        if parent.children:  # The last child hands its turn back to the parent.
            self._scheduler.adjust(-1)

    async def join(self, *, cancel: bool = False) -> None:
        """Wait until every branch has ended. If this is canceled, cancel the branches."""
        try:
            while self._tasks:
                for task in self._tasks if cancel else ():
                    task.cancel()
                await asyncio.wait(self._tasks)
        except asyncio.CancelledError:
            if not cancel:
                await self.join(cancel=True)
            raise


async def _run_branch(branch: Branch, work: Awaitable[Any]) -> BranchOutcome:
    branch.owner = asyncio.current_task()
    effect_scope.set(branch)
    try:
        return BranchOutcome(await work)
    except BaseException as error:
        return BranchOutcome(error=error, has_seen_cancel=branch.has_seen_cancel)


def discard(work: object) -> None:
    """Close a coroutine that may not have started, which avoids a warning."""
    if iscoroutine(work):
        work.close()
