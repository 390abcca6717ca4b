"""Cursors that let scans for due runs skip the start of the index.

A scan may have to read many entries that it cannot use. These include runs of jobs that
this worker does not have and, on PostgreSQL, dead entries that a long transaction keeps
from being vacuumed. After a slow scan, later scans therefore start where it ended.

A periodic full scan finds the runs before the cursor, such as runs whose transaction
was slow to commit, runs that another worker has released, or runs of jobs that the
worker has since registered.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from datetime import datetime, timedelta
from typing import NamedTuple

from actorjobs._store.schema.columns import EPOCH

PRIORITIES = 10
SLOW_SECONDS = 0.02
FULL_SCAN_INTERVAL = 1.0
FULL_SCAN_SHARE = 0.1
"""The maximum fraction of time spent on full scans."""
CHEAP_SECONDS = 0.0005
"""The duration up to which every scan is a full scan, if the server has measured it.

Unlike `SLOW_SECONDS`, it needs no allowance for the network or a busy event loop.
"""
SERVER_SHARE = 0.02
"""The value of `FULL_SCAN_SHARE` for scans that the server has measured."""
MAX_SERVER_INTERVAL = 10.0
"""The interval between full scans above which `FULL_SCAN_SHARE` applies instead."""
SLACK = timedelta(seconds=0.25)
"""The margin by which a scan starts before the cursor, to catch late commits."""


class Search(NamedTuple):
    """A scan in progress.

    `since` has one time per priority level. The scan skips the runs that were
    due before that time.
    """

    since: list[datetime]
    is_complete: bool
    started_at: float
    group_size: int


class ScanCursor:
    """The position from which scans of an index start, per priority level."""

    def __init__(
        self,
        *,
        priority_levels: int = 1,
        full_scan_share: float = FULL_SCAN_SHARE,
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._full_scan_share = full_scan_share
        self._monotonic = monotonic
        self._full_scan_start = [EPOCH] * priority_levels
        self._positions = [EPOCH + SLACK] * priority_levels
        self.is_slow = False
        self._next_full_scan = 0.0

    def begin(self, *, allow_full_scan: bool = True, group_size: int = 1) -> Search:
        """Start a scan, which begins at the cursor unless a full scan is due.

        Without `allow_full_scan`, a slow full scan is never repeated. Finding the runs
        before the cursor is then left to another caller. `group_size` is the number of
        scans that are sent together, and that therefore share the elapsed time.
        """
        now = self._monotonic()
        is_complete = now >= self._next_full_scan and (allow_full_scan or not self.is_slow)
        since = self._full_scan_start if is_complete else [position - SLACK for position in self._positions]
        return Search(since, is_complete, started_at=now, group_size=group_size)

    def end(
        self,
        search: Search,
        found: Iterable[tuple[int, datetime]],
        now: datetime | None = None,
        *,
        server_seconds: float | None = None,
    ) -> None:
        """Advance the cursor after a scan, and schedule the next full scan.

        Args:
            search: The result of `begin`.
            found: The priority and due time of each run that the scan found.
            now: The store's time, if the scan found all due runs. The next scan can
                then skip everything that was due when this scan began.
            server_seconds: The duration of the scan, if the server has measured it.
        """
        elapsed = self._monotonic() - search.started_at
        latest = dict(sorted(found))
        for priority, position in latest.items():
            # A full scan may find runs before the cursor, such as runs inserted by a
            # long transaction. More may follow, so move the cursor back.
            self._positions[priority] = position if search.is_complete else max(self._positions[priority], position)
        if now is not None:
            self._positions = [max(position, now - timedelta(seconds=elapsed)) for position in self._positions]
        if search.is_complete:
            self._schedule_full_scan(search, elapsed, server_seconds)

    def rewind(self, priority: int, due_at: datetime) -> None:
        """Move the cursor back, so that the next scan finds a run that was released."""
        self._positions[priority] = min(self._positions[priority], due_at)

    def _schedule_full_scan(self, search: Search, elapsed: float, server_seconds: float | None) -> None:
        if server_seconds is None:
            self.is_slow = elapsed / search.group_size > SLOW_SECONDS
            interval = elapsed / self._full_scan_share
        else:
            self.is_slow = server_seconds > SLOW_SECONDS
            interval = min(server_seconds / SERVER_SHARE, MAX_SERVER_INTERVAL)
            interval = max(interval, server_seconds / self._full_scan_share)
        if self.is_slow:
            interval = max(FULL_SCAN_INTERVAL, interval)
        elif server_seconds is None or server_seconds <= CHEAP_SECONDS:
            interval = 0.0
        self._next_full_scan = search.started_at + interval

    def repeat_in(self, search: Search) -> float | None:
        """Return the seconds until a full scan can find what this scan has skipped.

        The result is `None` if it has skipped nothing, or if full scans are too slow to
        repeat without a poll's evidence of a due run.
        """
        if search.is_complete or self.is_slow:
            return None
        return max(self._next_full_scan - self._monotonic(), 0.0)
