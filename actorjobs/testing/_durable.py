"""The journal of the test doubles."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import datetime

from actorjobs._jobs.durable.backend import Expiry
from actorjobs._jobs.durable.journal import Journal
from actorjobs._model.durable import Entry
from actorjobs._model.transaction import Transaction
from actorjobs._runtime.inline.durable import MemoryJournal
from actorjobs.testing._dispatcher import watch_transaction
from actorjobs.testing._runs import NeedsHarness


class StrictJournal(MemoryJournal):
    """A backend that follows transactions, and raises `NeedsHarness` where a worker would enforce a time limit."""

    def bind(self, journal: Journal, deadline_start: datetime) -> None:
        self._journal = journal
        self._deadline_start = deadline_start

    async def save(self, entry: Entry) -> bool:
        job = self._journal.options.definition
        if job and job.deadline and (self.now() - self._deadline_start).total_seconds() >= job.deadline:
            self._journal.gate.fail(NeedsHarness("a durable run that exceeds its deadline"))
        return await super().save(entry)

    async def save_in(self, entry: Entry, tx: Transaction) -> bool:
        watch_transaction(tx, lambda is_committed: self.entries.update({entry.name: entry} if is_committed else {}))
        return True

    def watch(self, seconds: float, expire: Callable[[], Expiry]) -> Callable[[], object]:
        deadline = time.monotonic() + seconds

        def unwatch() -> None:
            if time.monotonic() >= deadline:
                self._journal.gate.fail(NeedsHarness("a step that exceeds its timeout and cannot be interrupted"))

        return unwatch
