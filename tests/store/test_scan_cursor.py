"""Searches for what is due, while the index is full of entries of rows that have left it."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from actorjobs._store.sql.scan_cursor import FULL_SCAN_INTERVAL, SLACK, SLOW_SECONDS, ScanCursor

NOON = datetime(2026, 1, 1, 12, tzinfo=UTC)


class Time:
    now = 100.0

    def __call__(self) -> float:
        return self.now


def searched(cursor: ScanCursor, time: Time, *, seconds: float, found: list[tuple[int, datetime]]) -> bool:
    """Whether it was a whole search."""
    search = cursor.begin()
    time.now += seconds
    cursor.end(search, found)
    return search.is_complete


def test_as_long_as_searches_are_quick_all_of_them_are_whole() -> None:
    time = Time()
    cursor = ScanCursor(monotonic=time)
    for _ in range(3):
        assert searched(cursor, time, seconds=SLOW_SECONDS / 2, found=[(0, NOON)])


def test_after_a_slow_one_they_begin_where_it_got_to() -> None:
    time = Time()
    cursor = ScanCursor(bands=2, monotonic=time)
    assert searched(cursor, time, seconds=SLOW_SECONDS * 2, found=[(1, NOON), (1, NOON - timedelta(hours=1))])
    search = cursor.begin()
    assert not search.is_complete
    assert search.since[1] == NOON - SLACK
    assert search.since[0] < NOON - timedelta(days=10_000), "in the other band nothing was found"


def test_now_and_then_one_is_whole_again() -> None:
    time = Time()
    cursor = ScanCursor(monotonic=time)
    assert searched(cursor, time, seconds=SLOW_SECONDS * 2, found=[(0, NOON)])
    assert not searched(cursor, time, seconds=0.001, found=[])
    time.now += FULL_SCAN_INTERVAL
    assert searched(cursor, time, seconds=0.001, found=[]), "and this one was quick:"
    assert searched(cursor, time, seconds=0.001, found=[])


def test_very_slow_ones_take_a_tenth_of_the_time() -> None:
    time = Time()
    cursor = ScanCursor(monotonic=time)
    searched(cursor, time, seconds=2.0, found=[(0, NOON)])
    time.now += 17.0
    assert not searched(cursor, time, seconds=0.001, found=[])
    time.now += 1.5
    assert searched(cursor, time, seconds=0.001, found=[])


def test_a_search_that_found_all_there_was_need_not_be_repeated() -> None:
    time = Time()
    cursor = ScanCursor(bands=2, monotonic=time)
    search = cursor.begin()
    time.now += 2.0
    cursor.end(search, [], NOON)
    assert cursor.begin().since == [NOON - timedelta(seconds=2) - SLACK] * 2


def test_what_was_committed_late_is_searched_from_there_on() -> None:
    time = Time()
    cursor = ScanCursor(monotonic=time)
    search = cursor.begin()
    time.now += 1.0
    cursor.end(search, [], NOON)
    assert not cursor.begin().is_complete
    time.now += FULL_SCAN_INTERVAL * 10
    late = NOON - timedelta(seconds=5)
    assert searched(cursor, time, seconds=SLOW_SECONDS * 2, found=[(0, late)] * 20)
    search = cursor.begin()
    assert (search.is_complete, search.since) == (False, [late - SLACK])
