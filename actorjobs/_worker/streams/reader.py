"""Poll the store on behalf of all stream readers in a process."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, suppress

from actorjobs._engine.group_commit import group_calls
from actorjobs._engine.results import Results
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.merging import is_deferred
from actorjobs._model.run import Run, RunState
from actorjobs._model.streams import StreamEntry, without_retracted
from actorjobs._store.store import Store
from actorjobs._store.streams import StreamPage
from actorjobs._support.pacing import sleep_until_poll
from actorjobs.errors import RunNotFound, StoreUnavailable

POLL_SECONDS = 0.05
IDLE_POLL_SECONDS = 0.25
IDLE_POLLS = 20
"""The number of empty polls after which a reader slows down."""


class StreamReader:
    """The shared poll behind `Runs.read_stream`."""

    def __init__(
        self,
        store: Store,
        results: Results,
        *,
        get_run: Callable[[str], Awaitable[Run]],
        follow_successors: Callable[[Run], Awaitable[Run]],
        check_dependencies: Callable[[Run], Awaitable[None]],
    ) -> None:
        self._poll = group_calls(store, "stream polls", store.streams.poll)
        self._results = results
        self._get_run = get_run
        self._follow_successors = follow_successors
        self._check_dependencies = check_dependencies

    async def read(self, run_id: str, after: int | None) -> AsyncIterator[StreamEntry]:
        """Yield the entries after an ID until the run, or its last successor, has finished."""
        run = await self._follow_successors(await self._get_run(run_id))
        is_late = after is None and run.state in TERMINAL
        after = after or 0
        if is_late:
            stored = await self._read_stored(run.id)
            for entry in without_retracted(stored):
                yield entry
            after = stored[-1].id if stored else 0
        started_at = time.monotonic()
        while True:
            page = await self._wait_for_page(run, after, started_at)
            if not page.segments:
                successor = None if page.state == RunState.SUCCEEDED else await self._find_new_successor(run)
                if successor is None:
                    return
                run = successor
            for segment in page.segments:
                for entry in segment.entries(after):
                    yield entry
                after = segment.last_id
            if is_deferred(run):
                run = await self._get_run(run.id)

    async def _find_new_successor(self, run: Run) -> Run | None:
        """Return the run that has superseded a failed run while it was being read, if any."""
        with suppress(RunNotFound, StoreUnavailable):
            latest = await self._follow_successors(await self._get_run(run.id))
            if latest.id != run.id:
                return latest
        return None

    async def _read_stored(self, run_id: str) -> list[StreamEntry]:
        """Return the entries so far, or as many as can be read before an outage."""
        entries: list[StreamEntry] = []
        after = 0
        with suppress(StoreUnavailable):
            while after < (page := await self._poll((run_id, after))).last_id:
                for segment in page.segments:
                    entries += segment.entries(after)
                    after = segment.last_id
        return entries

    async def _wait_for_page(self, run: Run, after: int, since: float) -> StreamPage:
        """Return the next page, which has no segments if the stream has ended."""
        empty_polls = 0
        with ExitStack() as waiting:
            while True:
                self._results.check_open()
                try:
                    page = await self._poll((run.id, after))
                    if run.is_blocked and page.state == RunState.SCHEDULED and empty_polls % IDLE_POLLS == 0:
                        run = await self._get_run(run.id)
                        await self._check_dependencies(run)
                except RunNotFound:
                    run = await self._get_run(run.id)  # A deferred run's ID may have become an alias.
                    continue
                except StoreUnavailable:
                    await sleep_until_poll(since, IDLE_POLL_SECONDS)
                    continue
                if page.segments or (after >= page.last_id and page.state in TERMINAL):
                    return page
                if after >= page.last_id:
                    if not empty_polls:
                        await self._results.check_can_wait()
                        waiting.enter_context(self._results.waiting_for(run.id))
                    empty_polls += 1
                    await sleep_until_poll(since, POLL_SECONDS if empty_polls < IDLE_POLLS else IDLE_POLL_SECONDS)
