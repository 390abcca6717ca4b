"""The deadline that ends a dispatch when the store has stalled.

The time counts from the call or from the store's latest progress, whichever is later, so a
long queue never expires while it is moving. `InsertProgress` decides which writes count.

All dispatches share one timer, which stops when none is waiting. Time is measured by counting
that timer's ticks rather than by reading a clock. A blocked event loop or a suspended process
cannot receive the store's response, so its pause counts as a single tick, however long it is.
"""

from __future__ import annotations

import asyncio
from contextlib import AbstractContextManager
from contextvars import Context
from dataclasses import dataclass

from actorjobs._store.execution.insert_progress import InsertProgress
from actorjobs._store.sql.database import STALL_CAUSE, STALL_SECONDS
from actorjobs._tasks import Cancellation
from actorjobs.errors import StoreUnavailable

TICK_SECONDS = 0.5


@dataclass(slots=True)
class PendingDispatch:
    """The state of a dispatch that has no result yet."""

    may_have_committed: bool = False

    def mark_sent(self) -> None:
        self.may_have_committed = True


class DispatchDeadline:
    """The deadline of every dispatch that is waiting for one store."""

    def __init__(self, progress: InsertProgress, *, redacted_url: str, dispatch_timeout: float) -> None:
        self._progress = progress
        self._redacted_url = redacted_url
        self._seconds = max(STALL_SECONDS, dispatch_timeout)
        self._waiting: dict[Cancellation, float] = {}
        """The value of `_now` at each call, oldest first."""
        self._now = 0.0
        """The total duration of all ticks."""
        self._progressed_at = 0.0
        self._is_ticking = False

    def enforce(self) -> AbstractContextManager[PendingDispatch]:
        """Cancel the block at the deadline, just as its caller could.

        The block must keep the yielded object up to date, and must not send the dispatch
        once it has been canceled.

        Raises:
            StoreUnavailable: The deadline has passed.
        """
        task = asyncio.current_task()
        assert task is not None
        return _Enforcement(self, Cancellation(task), PendingDispatch())

    def watch(self, cancellation: Cancellation) -> None:
        self._waiting[cancellation] = self._now
        if not self._is_ticking:
            self._schedule_tick()

    def unwatch(self, cancellation: Cancellation) -> None:
        del self._waiting[cancellation]

    def _schedule_tick(self) -> None:
        self._is_ticking = True
        # Use an empty context, because the timer outlives the dispatch that starts it.
        asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick, context=Context())

    def _tick(self) -> None:
        self._is_ticking = False
        if self._progress.poll():
            self._progressed_at = self._now
        # Calls and progress are dated to the tick before them, so this tick does not count yet.
        cutoff = self._now - self._seconds - self._progress.allowance_seconds
        self._now += TICK_SECONDS
        for cancellation, called_at in self._waiting.items():
            if max(called_at, self._progressed_at) > cutoff:
                break
            cancellation.force()
        if self._waiting:
            self._schedule_tick()

    def build_error(self, pending: PendingDispatch) -> StoreUnavailable:
        message = f"The store at {self._redacted_url} has accepted no dispatch for {self._seconds:g} s. {STALL_CAUSE}"
        if self._progress.last_error is not None:
            message += f" Last error: {self._progress.last_error}"
        error = StoreUnavailable(message)
        error.may_have_committed = pending.may_have_committed
        return error


@dataclass(slots=True)
class _Enforcement:
    """The context manager of `enforce`. It is a class because a generator makes a dispatch measurably slower."""

    deadline: DispatchDeadline
    cancellation: Cancellation
    pending: PendingDispatch

    def __enter__(self) -> PendingDispatch:
        self.deadline.watch(self.cancellation)
        return self.pending

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self.deadline.unwatch(self.cancellation)
        # Withdraw it in every case, because the block may have failed while it was handling the cancellation.
        has_expired = self.cancellation.withdraw()
        if has_expired and isinstance(error, asyncio.CancelledError):
            raise self.deadline.build_error(self.pending) from None
