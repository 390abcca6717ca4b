"""Follows what happens to runs in all processes: `runtime.runs.tail`.

No index holds changes in their order, because every run would have to pay for it. So it asks the store twice a second
for the state of the newest runs and of those that wait or run, and reads the history of those that have changed.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Final, TypeAlias

from actorjobs._engine.services import Services
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import HistoryEntry, RunFilter
from actorjobs._store.records import RunSummary
from actorjobs.errors import RunNotFound

POLL_SECONDS: Final = 0.5
WATCHED: Final = 2000
"""How many of the newest runs are watched, and how many each that wait and that run."""
HISTORIES_PER_POLL: Final = 500
REMEMBERED: Final = 20_000

Reported: TypeAlias = set[tuple[str, int, datetime | None]]
"""The entries of a run's history that were reported."""


def new_entries(history: Sequence[HistoryEntry], reported: Reported) -> list[HistoryEntry]:
    """The entries that were not reported yet. They are added to `reported`."""
    news: list[HistoryEntry] = []
    for entry in history:
        # an attempt starts once, but its exact time is known only after its end
        key = (entry.event, entry.attempt, None if entry.event == "started" else entry.at)
        if key not in reported:
            reported.add(key)
            news.append(entry)
    return news


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """Something that happened to a run. `entry` is the entry in its history."""

    run_id: str
    job: str
    queue: str
    tenant: str | None
    entry: HistoryEntry


class Tail:
    """Looks for changes again and again."""

    def __init__(self, core: Services, *, where: RunFilter, on_skipped: Callable[[int], object]) -> None:
        self._store = core.store
        self._guard = core.guard
        self._clock = core.clock
        self._where = where
        self._on_left_out = on_skipped
        self._marks: dict[str, RunSummary] = {}
        self._reported: OrderedDict[str, Reported] = OrderedDict()

    async def changes(self, since: datetime | None) -> AsyncIterator[Change]:
        """Changes from `since` or from now on, within each look in the order of their times. Never ends."""
        where = self._where
        await self._guard.runs(tenant=where.tenant, job=where.job, queue=where.queue)
        if since is None:
            since = await self._store.now()
            await self._changed()
        while True:
            changed = await self._changed()
            if len(changed) > HISTORIES_PER_POLL:
                self._on_left_out(len(changed) - HISTORIES_PER_POLL)
            found = [change for mark in changed[:HISTORIES_PER_POLL] for change in await self._news(mark, since)]
            for change in sorted(found, key=lambda change: change.entry.at):
                yield change
            await self._clock.sleep(POLL_SECONDS)

    async def _changed(self) -> list[RunSummary]:
        """Runs that match and have changed since the last look."""
        before = self._marks
        live = [mark.run_id for mark in before.values() if mark.state not in TERMINAL]
        self._marks = {mark.run_id: mark for mark in await self._store.runs.summaries(live, WATCHED)}
        return [mark for mark in self._marks.values() if before.get(mark.run_id) != mark and self._matches(mark)]

    def _matches(self, mark: RunSummary) -> bool:
        job = self._where.job
        if job is not None and job.endswith("*"):
            job = mark.job if mark.job.startswith(job[:-1]) else job
        wanted = ((job, mark.job), (self._where.queue, mark.queue), (self._where.tenant, mark.tenant))
        return all(want is None or want == have for want, have in wanted)

    async def _news(self, mark: RunSummary, since: datetime) -> list[Change]:
        """The entries of the run's history that were not reported yet."""
        try:
            if self._guard.is_on and not await self._guard.may_read(await self._store.runs.get(mark.run_id)):
                return []
            history = await self._store.runs.history(mark.run_id)
        except RunNotFound:
            return []
        reported = self._reported.setdefault(mark.run_id, set())
        self._reported.move_to_end(mark.run_id)
        while len(self._reported) > REMEMBERED:
            self._reported.popitem(last=False)
        news = new_entries([entry for entry in history if entry.at >= since], reported)
        states = self._where.state
        return [
            Change(run_id=mark.run_id, job=mark.job, queue=mark.queue, tenant=mark.tenant, entry=entry)
            for entry in news
            if states is None or entry.state in states
        ]
