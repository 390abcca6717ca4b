"""A journal in memory, for handlers that run without a worker."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from actorjobs._jobs.durable.backend import Expiry, JournalBackend
from actorjobs._jobs.durable.values import message_codec
from actorjobs._model.durable import Entry, Snapshot, StepState, Wait, WaitResult, with_outcome
from actorjobs._model.encoded import Encoded
from actorjobs._model.run import CancelReason, Run, RunState, get_result
from actorjobs._model.transaction import Transaction
from actorjobs.errors import ContextMissing


class MemoryJournal(JournalBackend):
    """A `JournalBackend` that skips time instead of suspending the run."""

    is_in_memory = True

    def __init__(
        self, find_finished: Callable[[str], Awaitable[Run | None]], messages: Mapping[str, Sequence[Any]] = {}
    ) -> None:
        """Create a backend.

        Args:
            find_finished: Returns an awaited run, or `None` if it has not finished.
            messages: The messages that the handler will receive, by name.
        """
        self.entries: dict[str, Entry] = {}
        self._find_finished = find_finished
        self._inbox = defaultdict[str, deque[Encoded]](deque)
        for name, values in messages.items():
            self._inbox[name] += (message_codec(value.__class__).encode_result(value) for value in values)
        self._skipped = timedelta()
        self._rejections: list[str] = []

    async def load(self) -> Snapshot:
        return Snapshot(list(self.entries.values()), {})

    async def save(self, entry: Entry) -> bool:
        self.entries[entry.name] = entry
        return True

    async def save_in(self, entry: Entry, tx: Transaction) -> bool:
        return await self.save(entry)

    async def reload(self, entry: Entry) -> Entry:
        return self.entries.get(entry.name, entry)

    async def set_roles(self, roles: Mapping[str, str | None]) -> bool:
        self.entries |= {name: self.entries[name]._replace(role=role) for name, role in roles.items()}
        return True

    async def wait(self, wait: Wait) -> WaitResult:
        entry = await self._complete(wait)
        await self.save(entry)
        return WaitResult(entry)

    async def _complete(self, wait: Wait) -> Entry:
        done = wait.entry._replace(state=StepState.DONE.value)
        for name in wait.messages:
            if self._inbox[name]:
                return done._replace(source=name, result=self._inbox[name].popleft())
        for run_id in wait.runs:
            if run := await self._find_finished(run_id):
                error = run.errors[-1] if run.errors and run.state is RunState.DEAD_LETTERED else None
                cause = run.reason if error is None else f"{error.name}: {error.message}"
                entry = done._replace(source=run_id)
                return with_outcome(
                    entry, run_id=run.id, state=run.state, reason=run.reason, result=get_result(run), cause=cause
                )
        return done if wait.is_due else wait.entry

    async def reject(self, entry: Entry, reason: str) -> bool:
        self._rejections.append(f" A message for {entry.name} was rejected: {reason}")
        return await self.save(entry)

    async def poll(self) -> Sequence[str]:
        return ()

    def watch(self, seconds: float, expire: Callable[[], Expiry]) -> Callable[[], object]:
        return lambda: None  # There is no later attempt that could take over from a stuck thread.

    def interrupt(self, reason: CancelReason) -> None:
        """Do nothing. The closed gate stops the handler at its next operation."""

    def skip(self, seconds: float | None) -> bool:
        if seconds is None:
            advice = "".join(self._rejections) or " Provide the message or result, or set a timeout."
            raise ContextMissing(f"The handler would wait forever.{advice}")
        self._skipped += timedelta(seconds=seconds)
        return True

    def now(self) -> datetime:
        return datetime.now(UTC) + self._skipped
