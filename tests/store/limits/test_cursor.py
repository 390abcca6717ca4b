"""The round-robin scan over the partitions of a queue."""

from __future__ import annotations

import math
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import pytest

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.claims import Claim
from actorjobs._store.limits.cursor import HOT_PARTITION_THRESHOLD, UNREAD, Candidates, PartitionCursor
from actorjobs._store.schema.columns import EPOCH
from actorjobs._store.sql.scan_cursor import SLACK
from tests.store.conformance.support import row_to_claim

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


def make_partitions(count: int, priority: int = 4) -> list[str]:
    return [PartitionKey(priority, None, (f"key{number:04}",)).format() for number in range(count)]


def make_claims(partition_key: str, count: int = HOT_PARTITION_THRESHOLD, last_due: datetime = NOON) -> list[Claim]:
    due_times = [last_due - timedelta(seconds=age) for age in range(count)]
    return [row_to_claim("id", partition_key=partition_key, available_at=due) for due in due_times]


def scan(cursor: PartitionCursor, partitions: list[str], limit: int = 1) -> Candidates:
    def read(ranges: Sequence[tuple[str, str]], size: int) -> dict[str, str]:
        found = [key for after, before in ranges for key in partitions if after < key < before]
        return dict.fromkeys(found[:size], "id")

    return cursor.next(limit, read)


def test_scan_wraps_around_within_its_priority_before_it_reads_lower_priorities() -> None:
    normal = make_partitions(15)
    low = make_partitions(2, priority=0)
    cursor = PartitionCursor()
    assert list(scan(cursor, normal + low)) == normal[:11]
    assert list(scan(cursor, normal + low, limit=10)) == normal[11:] + normal[:11] + low
    assert list(scan(cursor, normal + low)) == normal[:11]


def test_each_empty_claim_doubles_the_scan_until_a_claim_succeeds() -> None:
    partitions = make_partitions(1100)
    cursor = PartitionCursor()
    sizes: list[int] = []
    for _ in range(6):
        sizes.append(len(scan(cursor, partitions, limit=40)))
        cursor.record([])
    assert sizes == [50, 100, 200, 400, 800, 1000]
    cursor.record(make_claims(partitions[0], 1))
    assert len(scan(cursor, partitions, limit=40)) == 50


def test_round_ends_when_the_scan_returns_to_the_last_successful_claim() -> None:
    partitions = make_partitions(33)
    cursor = PartitionCursor()
    for _ in range(5):  # The last scan has wrapped around, and ends in the middle.
        scan(cursor, partitions)
    cursor.record(make_claims(partitions[0], 1))
    endings: list[bool] = []
    for _ in range(6):
        scan(cursor, partitions)
        endings.append(cursor.finish_round({}, tried_hot_partition=False))
    assert endings == [False, False, True, False, False, True]


def test_only_an_exhausted_key_skips_partitions() -> None:
    partitions = [PartitionKey(4, None, ("shared", f"key{number:02}")).format() for number in range(30)]
    cursor = PartitionCursor()
    scan(cursor, partitions)
    cursor.finish_round({"shared": 1}, tried_hot_partition=False)
    assert list(scan(cursor, partitions)) == partitions[11:22]


def test_partition_becomes_hot_when_one_claim_takes_many_of_its_runs() -> None:
    first, busy, last = partitions = make_partitions(3)
    cursor = PartitionCursor()
    cursor.record(make_claims(busy, HOT_PARTITION_THRESHOLD - 1))
    assert scan(cursor, partitions) == {first: ["id"], busy: ["id"], last: ["id"]}
    cursor.record(make_claims(first, 1, NOON + timedelta(hours=1)) + make_claims(busy))
    assert scan(cursor, partitions) == {first: ["id"], busy: [UNREAD], last: ["id"]}
    assert (cursor.since(busy), cursor.since(first)) == (NOON - SLACK, EPOCH)


def test_hot_partition_expires_even_if_it_stays_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = make_partitions(2)
    cursor = PartitionCursor()
    monkeypatch.setattr("actorjobs._store.limits.cursor.FULL_SCAN_INTERVAL", 0)
    cursor.record(make_claims(first))
    monkeypatch.setattr("actorjobs._store.limits.cursor.FULL_SCAN_INTERVAL", math.inf)
    cursor.record(make_claims(first))
    cursor.expire_hot_partition()
    assert cursor.since(first) == EPOCH
    cursor.record(make_claims(second))
    cursor.expire_hot_partition()
    assert cursor.since(second) == NOON - SLACK


def test_empty_claim_from_the_hot_partition_is_repeated_from_its_start() -> None:
    [busy] = make_partitions(1)
    cursor = PartitionCursor()
    cursor.record(make_claims(busy))
    assert cursor.finish_round({}, tried_hot_partition=False)
    assert cursor.since(busy) == NOON - SLACK
    assert not cursor.finish_round({}, tried_hot_partition=True)
    assert cursor.since(busy) == EPOCH


def test_scan_with_a_hot_partition_still_covers_all_other_partitions() -> None:
    busy, *others = partitions = make_partitions(15)
    cursor = PartitionCursor()
    scan(cursor, partitions)
    cursor.record(make_claims(busy))
    assert scan(cursor, partitions, limit=10) == {busy: [UNREAD]} | {key: ["id"] for key in others}
