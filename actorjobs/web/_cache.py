"""Answers that all pages share for a while, so that many open pages ask the store as often as one."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from actorjobs._tasks import start_task

T = TypeVar("T")

FRESH_SECONDS, RECENT_SECONDS = 2.0, 15.0
REST_FACTOR: Final = 10.0
"""An answer that took a second is good for ten: where very many runs wait, counting them takes a second."""
SLOW_SECONDS: Final = 0.1
"""Nobody waits for an answer that takes longer, except for the first one: the last one is shown meanwhile."""
MOST_SHARED: Final = 1000


@dataclass(slots=True)
class _Answer:
    task: asyncio.Task[Any]
    asked_at: float
    before: _Answer | None
    took: float = 0.0
    is_outdated: bool = False

    def is_old(self, seconds: float) -> bool:
        age = time.monotonic() - self.asked_at
        return age >= REST_FACTOR * self.took and (self.is_outdated or age >= seconds)


class QueryCache:
    """The answers by name."""

    def __init__(self) -> None:
        self._fresh: dict[str, _Answer] = {}
        self._recent: dict[str, _Answer] = {}

    def invalidate_all(self) -> None:
        """Ask anew for what has to be up to date: somebody has changed something here, and wants to see it."""
        self._fresh.clear()

    def invalidate_fresh(self) -> None:
        """Ask anew for what is quick to answer: something has happened in the store."""
        for answer in self._fresh.values():
            answer.is_outdated = True

    async def fresh(self, name: str, ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """An answer that is up to date when a page is told of a change."""
        return await _shared(self._fresh, name, FRESH_SECONDS, ask)

    async def recent(self, name: str, ask: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """An answer that takes longer, and may be a quarter of a minute old."""
        return await _shared(self._recent, name, RECENT_SECONDS, ask)


async def _shared(
    answers: dict[str, _Answer], name: str, seconds: float, ask: Callable[[], Coroutine[Any, Any, T]]
) -> T:
    known = answers.get(name)
    if known is None or (known.task.done() and (known.task.exception() is not None or known.is_old(seconds))):
        if len(answers) >= MOST_SHARED:
            answers.clear()
        is_good = known is not None and known.task.exception() is None
        known = answers[name] = _ask(ask, known if is_good else None)
    if not known.task.done() and known.before is not None and known.before.took >= SLOW_SECONDS:
        known = known.before
    answer: T = await asyncio.shield(known.task)
    return answer


def _ask(ask: Callable[[], Coroutine[Any, Any, T]], before: _Answer | None) -> _Answer:
    async def timed() -> T:
        answer = await ask()
        new.took, new.before = time.monotonic() - new.asked_at, None
        return answer

    new = _Answer(start_task(timed()), time.monotonic(), before)
    return new
