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

This bounds the load from slow queries, such as counting a very large backlog. A page
with such a result says how old it is.
"""
MAX_ENTRIES: Final = 1000


@dataclass(slots=True)
class _Entry:
    task: asyncio.Task[Any]
    started_at: float
    duration: float = 0.0
    is_invalidated: bool = False

    @property
    def age(self) -> float:
        return time.monotonic() - self.started_at

    def is_expired(self, ttl: float) -> bool:
        return self.age >= MIN_TTL_FACTOR * self.duration and (self.is_invalidated or self.age >= ttl)

    def needs_refresh(self, ttl: float) -> bool:
        if not self.task.done():
            return False
        return self.task.exception() is not None or self.is_expired(ttl)


class QueryCache:
    """The query results that all requests share. Concurrent requests for a key share one query."""

    def __init__(self) -> None:
        self.fresh: dict[str, _Entry] = {}
        self.recent: dict[str, _Entry] = {}

    def invalidate_all(self) -> None:
        """Drop all `fresh` results, so that users see their own changes immediately."""
        self.fresh.clear()

    def invalidate_fresh(self) -> None:
        """Expire the `fresh` results after a change in the store.

        Slow results still live for the minimum time set by `MIN_TTL_FACTOR`.
        """
        for entry in self.fresh.values():
            entry.is_invalidated = True


class RequestCache:
    """One request's view of a `QueryCache`, which knows whether it has served an outdated result."""

    def __init__(self, shared: QueryCache) -> None:
        self._shared = shared
        self.outdated_seconds = 0.0
        """The age of the oldest `fresh` result that was kept only because its query is slow, or 0."""

    async def fresh(self, key: str, load: Callable[[], Coroutine[Any, Any, T]], *, may_outlive: bool = True) -> T:
        """Return a result that is cached for 2 seconds or until the store changes.

        The result of a slow query is kept for longer if it `may_outlive` that.
        """
        entry = _get_or_load(self._shared.fresh, key, FRESH_SECONDS, load, is_throttled=may_outlive)
        if entry.task.done() and entry.age >= FRESH_SECONDS:
            self.outdated_seconds = max(self.outdated_seconds, entry.age)
        result: T = await asyncio.shield(entry.task)
        return result

    async def recent(self, key: str, load: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of an expensive query about the past, cached for 15 seconds."""
        result: T = await asyncio.shield(_get_or_load(self._shared.recent, key, RECENT_SECONDS, load).task)
        return result


def _get_or_load(
    entries: dict[str, _Entry],
    key: str,
    ttl: float,
    load: Callable[[], Coroutine[Any, Any, T]],
    *,
    is_throttled: bool = True,
) -> _Entry:
    async def load_and_time() -> T:
        result = await load()
        entry.duration = entry.age if is_throttled else 0.0
        return result

    key = f"{current_tenant()!r} {key}"  # A policy may show each tenant different results.
    if key not in entries or entries[key].needs_refresh(ttl):
        if len(entries) >= MAX_ENTRIES:
            entries.clear()
        entry = entries[key] = _Entry(start_task(load_and_time()), time.monotonic())
    return entries[key]
