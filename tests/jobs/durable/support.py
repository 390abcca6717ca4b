"""One attempt of a durable handler, on a journal in memory and a virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import AsyncMock

import actorjobs as aj
from actorjobs._jobs.durable.backend import Expiry
from actorjobs._jobs.durable.context import attach_journal
from actorjobs._jobs.durable.journal import JournalOptions
from actorjobs._jobs.durable.values import encode_failure
from actorjobs._model.durable import Entry, Snapshot
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, ErrorInfo, Outcome
from actorjobs._runtime.inline.durable import MemoryJournal
from actorjobs.testing import fake_context

START = aj.VirtualClock().now()
RETRY = aj.Retry(3, backoff=aj.Fixed(10))

Handler = Callable[[aj.DurableContext[Any]], Awaitable[Any]]


def at(seconds: float) -> datetime:
    return START + timedelta(seconds=seconds)


def build_done(name: str, seq: int, kind: str = "step", result: str | None = None, **fields: Any) -> Entry:
    return Entry(name, kind, "done", seq, result=result and Encoded(result), **fields)


def build_failed(name: str, seq: int, state: str = "failed", **fields: Any) -> Entry:
    error = encode_failure(ErrorInfo(name="OSError", message="Down."), OSError)
    return Entry(name, "step", state, seq, error=error, **fields)


async def throw(error: BaseException) -> None:
    raise error


class Attempt(MemoryJournal):
    """A backend that suspends the run as a worker's does, and records the journal's calls."""

    is_in_memory = False

    def __init__(
        self,
        *entries: Entry,
        messages: Mapping[str, Sequence[Any]] = {},
        is_canceled: bool = False,
        was_interrupted: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(AsyncMock(return_value=None), messages)
        self.entries = {entry.name: entry for entry in entries}
        self.snapshot = Snapshot(list(entries), {}, is_canceled, was_interrupted=was_interrupted)
        self.clock = aj.VirtualClock()
        self.now = self.clock.now
        self.call_later = self.clock.call_later
        self.saved: list[Entry] = []
        self.effects: list[str] = []
        self.watches: list[tuple[float, Expiry]] = []
        self.replacements: list[bool] = []
        self.ctx = fake_context(attempt=2)
        defaults = {"definition": None, "retry": RETRY, "is_new": False, "deadline_start": START}
        self.journal = attach_journal(self.ctx, self, JournalOptions(**defaults | options))

    async def run(self, handler: Handler) -> Any:
        """Call the handler, and return the attempt's result or error."""
        self._task = asyncio.create_task(self.journal.run(lambda: handler(self.ctx)))
        while True:
            for _ in range(50):
                await asyncio.sleep(0)
            if self._task.done():
                break
            assert self.clock.monotonic() < 30, "The attempt did not end."
            await self.clock.advance(0.5)
        try:
            result = AttemptResult(outcome=Outcome.SUCCEEDED, value=self._task.result())
        except BaseException as error:
            result = error
        return self.journal.conclude(result)

    def deliver(self, name: str, text: str) -> None:
        self._inbox[name].append(Encoded(text))

    async def effect(self, name: str) -> str:
        self.effects.append(name)
        return name

    async def step(self, *names: str) -> None:
        """Run steps that add their names to `effects`."""
        for name in names:
            await self.ctx.step(name, self.effect, name)

    @property
    def states(self) -> dict[str, str]:
        return {name: entry.state for name, entry in self.entries.items()}

    @property
    def roles(self) -> dict[str, str]:
        return {name: entry.role for name, entry in self.entries.items() if entry.role}

    async def load(self) -> Snapshot:
        return self.snapshot

    async def save(self, entry: Entry) -> bool:
        self.saved.append(entry)
        return await super().save(entry)

    def watch(self, seconds: float, expire: Callable[[], Expiry]) -> Callable[[], object]:
        watch = seconds, expire()
        self.watches.append(watch)
        return lambda: self.watches.remove(watch)

    def replace_actor(self, *, force: bool) -> None:
        self.replacements.append(force)

    def interrupt(self, reason: CancelReason) -> None:
        self.ctx.cancel_reason = reason
        self._task.cancel()

    def skip(self, seconds: float | None) -> bool:
        return False


def assert_refused(result: AttemptResult, message: str) -> None:
    assert result.error is not None
    assert (result.outcome, result.permanent, result.error.name) == (Outcome.FAILED, True, "NotDurable")
    assert message in result.error.message
