"""Stream changes to runs from all processes for `runtime.runs.tail`.

There is no index of changes in time order, because it would slow down every run.
Instead, this module polls the newest, waiting and running runs twice per second, and
reads the history of each run that has changed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, TypeAlias

from actorjobs._admin.filters import authorize_listing, select_jobs
from actorjobs._engine.services import Services
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import HistoryEntry, RunFilter, as_names
from actorjobs._store.records import RunSummary
from actorjobs.errors import RunNotFound

POLL_SECONDS: Final = 0.5
WATCH_LIMIT: Final = 2000
"""The number of runs polled in each category: newest, waiting and running."""
HISTORIES_PER_POLL: Final = 500
MAX_TRACKED_RUNS: Final = 20_000

Reported: TypeAlias = set[tuple[str, int, datetime | None]]
"""The keys of a run's history entries that have already been reported."""


def new_entries(history: Sequence[HistoryEntry], reported: Reported) -> list[HistoryEntry]:
    """Return the entries that are not yet in `reported`, and add them to it."""
    entries: list[HistoryEntry] = []
    for entry in history:
        # An attempt's start time is only exact once it ends, so leave it out of the
        # key.
        key = (entry.event, entry.attempt, None if entry.event == "started" else entry.at)
        if key not in reported:
            reported.add(key)
            entries.append(entry)
    return entries


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """A change to a run, as yielded by `Runs.tail`.

    Attributes:
        run_id: The ID of the run.
        job: The name of the run's job.
        queue: The name of the run's queue.
        tenant: The run's tenant, if any.
        entry: The history entry that describes the change.
    """

    run_id: str
    job: str
    queue: str
    tenant: str | None
    entry: HistoryEntry


class Tail:
    """A poller that detects changes to runs."""

    def __init__(self, services: Services, *, where: RunFilter, on_skipped: Callable[[int], object]) -> None:
        self._store = services.store
        self._guard = services.guard
        self._clock = services.clock
        self._where = where
        self._on_skipped = on_skipped
        self._summaries: dict[str, RunSummary] = {}
        self._reported: OrderedDict[str, Reported] = OrderedDict()

    async def changes(self, since: datetime | None) -> AsyncIterator[Change]:
        """Yield changes forever, starting at `since` or now. Each poll is sorted."""
        self._where = await authorize_listing(self._guard, self._where)
        if since is None:
            since = await self._store.now()
            await self._poll()
        while True:
            changed = await self._poll()
            if len(changed) > HISTORIES_PER_POLL:
                self._on_skipped(len(changed) - HISTORIES_PER_POLL)
            changes = [
                change
                for summary in changed[:HISTORIES_PER_POLL]
                for change in await self._load_changes(summary, since)
            ]
            for change in sorted(changes, key=lambda change: change.entry.at):
                yield change
            await self._clock.sleep(POLL_SECONDS)

    async def _poll(self) -> list[RunSummary]:
        """Return the matching runs that have changed since the previous poll."""
        previous = self._summaries
        unfinished = [summary.run_id for summary in previous.values() if summary.state not in TERMINAL]
        self._summaries = {
            summary.run_id: summary for summary in await self._store.runs.summaries(unfinished, WATCH_LIMIT)
        }
        return [
            summary
            for summary in self._summaries.values()
            if previous.get(summary.run_id) != summary and self._matches(summary)
        ]

    def _matches(self, summary: RunSummary) -> bool:
        if not select_jobs([summary.job], self._where.job):
            return False
        pairs = ((self._where.queue, summary.queue), (self._where.tenant, summary.tenant or ""))
        return all(expected is None or actual in as_names(expected) for expected, actual in pairs)

    async def _load_changes(self, summary: RunSummary, since: datetime) -> list[Change]:
        """Load the run's history entries that have not been reported yet."""
        try:
            if self._guard.has_policy and not await self._guard.may_read(await self._store.runs.get(summary.run_id)):
                return []
            history = await self._store.runs.history(summary.run_id)
        except RunNotFound:
            return []
        reported = self._reported.setdefault(summary.run_id, set())
        self._reported.move_to_end(summary.run_id)
        while len(self._reported) > MAX_TRACKED_RUNS:
            self._reported.popitem(last=False)
        entries = new_entries([entry for entry in history if entry.at >= since], reported)
        states = self._where.state
        return [
            Change(run_id=summary.run_id, job=summary.job, queue=summary.queue, tenant=summary.tenant, entry=entry)
            for entry in entries
            if states is None or entry.state in states
        ]
