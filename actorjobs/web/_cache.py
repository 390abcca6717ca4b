"""Cache query results so that many open pages cost the store no more than one page."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from actorjobs._jobs.tenant import current_tenant
from actorjobs._tasks import start_task

T = TypeVar("T")

FRESH_SECONDS: Final = 2.0
RECENT_SECONDS: Final = 15.0
MIN_TTL_FACTOR: Final = 10.0
"""The minimum lifetime of a result, as a multiple of the query's duration.

This bounds the load from slow queries, such as counting a very large backlog.
"""
SLOW_SECONDS: Final = 0.1
"""If a query takes this long, its previous result is served during a refresh."""
MAX_ENTRIES: Final = 1000


@dataclass(slots=True)
class _Entry:
    task: asyncio.Task[Any]
    started_at: float
    previous: _Entry | None
    duration: float = 0.0
    is_invalidated: bool = False

    def is_expired(self, ttl: float) -> bool:
        age = time.monotonic() - self.started_at
        return age >= MIN_TTL_FACTOR * self.duration and (self.is_invalidated or age >= ttl)

    def needs_refresh(self, ttl: float) -> bool:
        if not self.task.done():
            return False
        return self.task.exception() is not None or self.is_expired(ttl)


class QueryCache:
    """A cache of query results. Concurrent requests for a key share one query."""

    def __init__(self) -> None:
        self._fresh: dict[str, _Entry] = {}
        self._recent: dict[str, _Entry] = {}

    def invalidate_all(self) -> None:
        """Drop all `fresh` results, so that users see their own changes immediately."""
        self._fresh.clear()

    def invalidate_fresh(self) -> None:
        """Expire the `fresh` results after a change in the store.

        Slow results still live for the minimum time set by `MIN_TTL_FACTOR`.
        """
        for entry in self._fresh.values():
            entry.is_invalidated = True

    async def fresh(self, key: str, load: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return a result that is cached for 2 seconds or until the store changes."""
        return await _get_or_load(self._fresh, key, FRESH_SECONDS, load)

    async def recent(self, key: str, load: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of an expensive query, cached for 15 seconds."""
        return await _get_or_load(self._recent, key, RECENT_SECONDS, load)


async def _get_or_load(
    entries: dict[str, _Entry], key: str, ttl: float, load: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    key = f"{current_tenant()!r} {key}"  # A policy may show each tenant different results.
    entry = entries.get(key)
    if entry is None or entry.needs_refresh(ttl):
        if len(entries) >= MAX_ENTRIES:
            entries.clear()
        has_result = entry is not None and entry.task.exception() is None
        entry = _start_load(load, entry if has_result else None)
        entries[key] = entry
    if not entry.task.done() and entry.previous is not None and entry.previous.duration >= SLOW_SECONDS:
        entry = entry.previous
    result: T = await asyncio.shield(entry.task)
    return result


def _start_load(load: Callable[[], Coroutine[Any, Any, T]], previous: _Entry | None) -> _Entry:
    async def load_and_time() -> T:
        result = await load()
        entry.duration = time.monotonic() - entry.started_at
        entry.previous = None
        return result

    entry = _Entry(start_task(load_and_time()), time.monotonic(), previous)
    return entry
