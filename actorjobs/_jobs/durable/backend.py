"""The interface between a journal and the code that stores it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import NamedTuple, Protocol

from actorjobs._model.durable import Entry, Snapshot, Wait, WaitResult
from actorjobs._model.lifecycle import AttemptResult, Pause, PauseResult
from actorjobs._model.run import CancelReason
from actorjobs._model.transaction import Transaction
from actorjobs._support.clock import Timer
from actorjobs._support.threads import get_thread_wait_seconds


class Expiry(NamedTuple):
    """The entry to record and the result of the attempt if a try cannot be stopped."""

    entry: Entry
    result: AttemptResult


class JournalBackend(Protocol):
    """The storage, clock, and attempt behind a journal.

    There are backends for the store, for a child process, and for memory. A write
    returns `False` or `None` if the attempt no longer owns the run.
    """

    is_isolated: bool = False
    """Whether the handler runs in a child process."""
    is_in_memory: bool = False
    """Whether this is a test double, which may run inside a fixture's transaction."""

    def start(self) -> None:
        """Handle the start of the handler."""
        return

    async def load(self) -> Snapshot: ...

    async def save(self, entry: Entry) -> bool: ...

    async def save_in(self, entry: Entry, tx: Transaction) -> bool: ...

    async def reload(self, entry: Entry) -> Entry:
        """Return the outcome that `save_in` has committed for an entry, or else the entry."""
        ...

    async def set_roles(self, roles: Mapping[str, str | None]) -> bool:
        """Change the roles of recorded entries, by name."""
        ...

    async def expect_crash(self, crash: Expiry) -> bool:
        """Have the worker record `crash` if this child process dies during the try."""
        return True

    async def pause_limit(self, pause: Pause) -> PauseResult:
        """Pause one of the run's limits."""
        return PauseResult()

    async def wait(self, wait: Wait) -> WaitResult | None:
        """Complete a wait if possible, and otherwise record it as pending."""
        ...

    async def reject(self, entry: Entry, reason: str) -> bool:
        """Reject the message that a wait received, and reset the wait to `entry`."""
        ...

    async def poll(self) -> Sequence[str]:
        """Return the names of the pending waits for which something has arrived."""
        ...

    def watch(self, seconds: float, expire: Callable[[], Expiry]) -> Callable[[], object]:
        """End the attempt after `seconds`, unless the returned function is called first.

        `expire` can be called in advance, so it must have no side effects.
        """
        ...

    def wait_for_thread(
        self, name: str, timeout: float, expire: Callable[[], Expiry], give_up: Callable[[], object]
    ) -> Callable[[], object]:
        """Wait for the thread of a step that has just timed out.

        `give_up` is called if the thread hangs. The entry of `expire` is recorded if the
        attempt ends before the try has recorded an outcome.

        Returns:
            A function that ends the wait.
        """
        return self.call_later(get_thread_wait_seconds(timeout), give_up).cancel

    def replace_actor(self, *, force: bool) -> None:
        """Replace the attempt's actor afterward. Without `force`, its `restart_on_cancel` decides."""
        return

    def interrupt(self, reason: CancelReason) -> None:
        """Cancel the handler."""
        ...

    def skip(self, seconds: float | None) -> bool:
        """Move time forward instead of suspending the run, if this is a test double.

        Returns:
            Whether the time has moved.

        Raises:
            ContextMissing: The test double would have to wait forever.
        """
        return False

    def now(self) -> datetime:
        """Return the current time according to the store's clock. Thread-safe."""
        ...

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        return asyncio.get_running_loop().call_later(seconds, callback)

    def random(self) -> float:
        return random.random()

    def span(self, name: str) -> AbstractContextManager[object]:
        """Return a context manager that traces a try of a step."""
        return nullcontext()
