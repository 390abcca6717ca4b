"""Scans for due runs while the index is full of dead entries."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from actorjobs._store.sql.scan_cursor import FULL_SCAN_INTERVAL, SLACK, SLOW_SECONDS, ScanCursor

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


@pytest.fixture(autouse=True)
def disable_slow_scan_detection() -> None:
    """Override the directory's fixture, because these tests control the time."""


class FakeMonotonic:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def scan(cursor: ScanCursor, time: FakeMonotonic, *, seconds: float, due: list[tuple[int, datetime]]) -> bool:
    """Simulate a scan, and return whether it was a full scan."""
    search = cursor.begin()
    time.now += seconds
    cursor.end(search, due)
    return search.is_complete


def test_every_scan_is_full_while_scans_are_fast() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(monotonic=time)
    for _ in range(3):
        assert scan(cursor, time, seconds=SLOW_SECONDS / 2, due=[(0, NOON)])


def test_scan_after_slow_scan_resumes_from_last_position() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(priority_levels=2, monotonic=time)
    assert scan(cursor, time, seconds=SLOW_SECONDS * 2, due=[(1, NOON), (1, NOON - timedelta(hours=1))])
    search = cursor.begin()
    assert not search.is_complete
    assert search.since[1] == NOON - SLACK
    assert search.since[0] < NOON - timedelta(days=10_000), "the other priority had no due runs"


def test_full_scan_repeats_periodically() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(monotonic=time)
    assert scan(cursor, time, seconds=SLOW_SECONDS * 2, due=[(0, NOON)])
    assert not scan(cursor, time, seconds=0.001, due=[])
    time.now += FULL_SCAN_INTERVAL
    assert scan(cursor, time, seconds=0.001, due=[]), "a full scan is due, and this one is fast"
    assert scan(cursor, time, seconds=0.001, due=[])


def test_slow_full_scans_use_at_most_a_tenth_of_the_time() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(monotonic=time)
    scan(cursor, time, seconds=2.0, due=[(0, NOON)])
    time.now += 17.0
    assert not scan(cursor, time, seconds=0.001, due=[])
    time.now += 1.5
    assert scan(cursor, time, seconds=0.001, due=[])


def test_one_stalled_scan_does_not_hide_late_commits_for_long() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(monotonic=time)
    cursor.end(cursor.begin(), [], NOON, server_seconds=1.0)
    time.now += 10
    assert cursor.begin().is_complete


def test_exhaustive_scan_advances_cursor_to_its_start_time() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(priority_levels=2, monotonic=time)
    search = cursor.begin()
    time.now += 2.0
    cursor.end(search, [], NOON)
    assert cursor.begin().since == [NOON - timedelta(seconds=2) - SLACK] * 2


def test_late_commit_moves_cursor_back() -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(monotonic=time)
    search = cursor.begin()
    time.now += 1.0
    cursor.end(search, [], NOON)
    assert not cursor.begin().is_complete
    time.now += FULL_SCAN_INTERVAL * 10
    late = NOON - timedelta(seconds=5)
    assert scan(cursor, time, seconds=SLOW_SECONDS * 2, due=[(0, late)] * 20)
    search = cursor.begin()
    assert (search.is_complete, search.since) == (False, [late - SLACK])


@pytest.mark.parametrize(("server_seconds", "repeat_in"), [(0.0001, None), (0.005, pytest.approx(0.15))])
def test_time_on_the_server_decides_regardless_of_latency(server_seconds: float, repeat_in: float | None) -> None:
    time = FakeMonotonic()
    cursor = ScanCursor(monotonic=time)
    search = cursor.begin()
    time.now += 0.1
    cursor.end(search, [], NOON, server_seconds=server_seconds)
    search = cursor.begin()
    assert (search.is_complete, cursor.repeat_in(search)) == (repeat_in is None, repeat_in)
    time.now += 0.2
    assert cursor.begin(allow_full_scan=False).is_complete
