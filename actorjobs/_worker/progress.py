"""Coalesce the progress reports of an attempt, so that a handler can report after every row."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress

from actorjobs import _codec as codec
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import Outcome
from actorjobs._store.execution.attempts import ProgressUpdate
from actorjobs._support.clock import Clock
from actorjobs.errors import ActorJobsError

UNCOALESCED_REPORTS = 20
"""The number of an attempt's first reports that are always stored."""
COALESCE_SECONDS = 0.5
"""The time after a stored report during which further reports of its phase are held back."""
SLOW_ROW_SECONDS = 0.01
"""The time between reports from which a report that is held back pauses the handler for `PAUSE_SECONDS`."""
PAUSE_SECONDS = 0.001

_NUMBER = re.compile(r"\d+")


class ProgressWriter:
    """The progress reports of one attempt.

    A report that is held back is replaced by the next report, or stored with the
    settlement. No timer stores it, because that write could land inside the handler's
    REPEATABLE READ transaction and make its `complete_in` fail.
    """

    def __init__(
        self,
        attempt: RunningAttempt,
        clock: Clock,
        *,
        save: Callable[[ProgressUpdate], Awaitable[object]],
        save_last: Callable[[ProgressUpdate], Awaitable[object]],
    ) -> None:
        """Create the writer. `save` runs while the handler does, and `save_last` after it has ended."""
        self._attempt = attempt
        self._clock = clock
        self._save = save
        self._save_last = save_last
        self._reports = 0
        self._phase: tuple[int, str] | None = None
        """The whole percentage of the last stored report, and its message without numbers."""
        self._stored_at = 0.0
        self._reported_at = 0.0
        self.pending: ProgressUpdate | None = None
        """The latest report, if it was held back."""
        attempt.before_settlement.append(self._close)

    async def report(self, fraction: float, message: str | None) -> None:
        text = codec.encode({"fraction": fraction, "message": message})
        update: ProgressUpdate = (self._attempt.claim.fence, "progress", text)
        phase = (int(100 * fraction), _NUMBER.sub("", message or ""))
        now = self._clock.monotonic()
        self._reports += 1
        is_slow = now - self._reported_at >= SLOW_ROW_SECONDS
        self._reported_at = now
        if self._reports > UNCOALESCED_REPORTS and phase == self._phase and now - self._stored_at < COALESCE_SECONDS:
            self.pending = update
            # A handler that awaits nothing else could not be canceled. If it blocks between reports,
            # other tasks would also advance by only one iteration of the loop per report.
            await asyncio.sleep(PAUSE_SECONDS if is_slow else 0)
            return
        self.pending = None
        self._phase = phase
        self._stored_at = now  # The handler's other tasks may report during the write.
        await self._save(update)
        self._stored_at = self._clock.monotonic()  # Otherwise, a slow database would get every report.

    async def _close(self, result: AttemptResult) -> AttemptResult:
        # The transaction of `complete_in` has stored the report.
        is_completed = self._attempt.is_completing and result.outcome is Outcome.SUCCEEDED
        if self.pending is not None and not is_completed:
            with suppress(ActorJobsError):  # The outcome of the attempt must not depend on its progress.
                await self._save_last(self.pending)
        return result
