"""Where a search for due runs begins in the index.

A search may have to read much that it cannot use: runs of jobs that this worker does not know, and on PostgreSQL, while
a transaction stays open, the entries of all runs that have left the index since. So after a slow search the next ones
begin where it ended. From time to time a search reads the whole index, to find what lies before that point: runs of a
transaction that took long to commit, or runs of jobs that a worker knows now."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import NamedTuple

from actorjobs._store.schema.columns import EPOCH
from actorjobs._support.clock import Clock

PRIORITIES = 10
SLOW_SECONDS = 0.02
FULL_SCAN_INTERVAL = 1.0
WHOLE_SHARE = 0.1
"""Whole searches take at most this part of the time."""
SLACK = timedelta(seconds=0.25)
"""A search begins so much before the newest run found, for runs that were committed a little late."""


class Search(NamedTuple):
    """`since` has a moment for each priority; runs that were due before it are not looked at."""

    since: list[datetime]
    is_complete: bool
    began: float


class ScanCursor:
    """How far the searches of one index have got. The index has one part (band) for each priority."""

    def __init__(
        self,
        *,
        bands: int = 1,
        slow_seconds: float = SLOW_SECONDS,
        full_scan_share: float = WHOLE_SHARE,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._whole_share = full_scan_share
        self._slow_seconds = slow_seconds
        self._monotonic = monotonic
        self._everything = [EPOCH] * bands
        self._reached = [EPOCH + SLACK] * bands
        self._is_slow = False
        self._next_whole = 0.0

    def begin(self, *, allow_full_scan: bool = True) -> Search:
        """Without `allow_full_scan` it does not repeat a slow search: somebody else finds what lies before the cursor."""
        now = self._monotonic()
        if self._is_slow and (now < self._next_whole or not allow_full_scan):
            return Search([moment - SLACK for moment in self._reached], is_complete=False, began=now)
        return Search(self._everything, is_complete=True, began=now)

    def end(self, search: Search, found: Iterable[tuple[int, datetime]], now: datetime | None = None) -> bool:
        """`found` has the band and the time of each run that the search found. `now` is the store's time if it found
        all there were: the next search need not look at anything that was due when this one began. Returns whether
        it was slow."""
        took = self._monotonic() - search.began
        last = dict(sorted(found))
        for band, moment in last.items():
            # A whole search may find runs from before the place where other searches begin, such as those of a long
            # transaction. More of them may follow, so the next searches begin there.
            self._reached[band] = moment if search.is_complete else max(self._reached[band], moment)
        if now is not None:
            self._reached = [max(moment, now - timedelta(seconds=took)) for moment in self._reached]
        if search.is_complete:
            self._is_slow = took > self._slow_seconds
            self._next_whole = search.began + max(FULL_SCAN_INTERVAL, took / self._whole_share)
        return took > self._slow_seconds


def scan_cursor(clock: Clock, *, bands: int = 1, full_scan_share: float = WHOLE_SHARE) -> ScanCursor:
    """Under a virtual clock, the time that a search takes says nothing."""
    slow_seconds = math.inf if clock.is_virtual else SLOW_SECONDS
    return ScanCursor(bands=bands, slow_seconds=slow_seconds, full_scan_share=full_scan_share)


def scan_cursors(clock: Clock) -> defaultdict[tuple[str, str, bool], ScanCursor]:
    """A cursor for each search, by namespace, queue and whether it is for poison candidates."""
    return defaultdict(lambda: scan_cursor(clock, bands=PRIORITIES))
