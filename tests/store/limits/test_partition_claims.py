"""Tests for scanning partitions and choosing runs, without a database."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from functools import partial

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._store.limits.cursor import PartitionCursor
from actorjobs._store.limits.fairness import Capacity, FairQueueState, choose


def partition_key(*keys: str, fairness_key: str = "", priority: int = 5) -> str:
    return PartitionKey(priority, fairness_key, keys).format()


def test_priority_outranks_fairness_and_age() -> None:
    candidates = {
        partition_key(fairness_key="a", priority=1): ["1"],
        partition_key(fairness_key="b", priority=9): ["2", "3"],
    }
    fairness = FairQueueState(fairness_times={"b": 100.0})
    assert choose(candidates, Capacity(3, {}), fairness).run_ids == ["2", "3", "1"]


def test_oldest_runs_of_a_fairness_key_go_first() -> None:
    candidates = {partition_key("a"): ["1", "4"], partition_key("b"): ["2", "3"]}
    assert choose(candidates, Capacity(3, {}), FairQueueState()).run_ids == ["1", "2", "3"]


def test_partitions_share_the_capacity_of_a_limit_key() -> None:
    candidates = {
        partition_key("a", "api"): ["1", "2"],
        partition_key("b", "api"): ["3", "4"],
        partition_key("c"): ["5"],
    }
    assert choose(candidates, Capacity(10, {"a": 1, "api": 2}), FairQueueState()).run_ids == ["1", "3", "5"]


def test_fairness_keys_are_served_in_proportion_to_their_weights() -> None:
    candidates = {
        partition_key(fairness_key=fairness_key): [f"{fairness_key}{number}" for number in range(6)]
        for fairness_key in "ab"
    }
    fairness = FairQueueState(weight={"a": 2.0, "b": 1.0}.__getitem__)
    assert choose(candidates, Capacity(6, {}), fairness).run_ids == ["a0", "b0", "a1", "a2", "b1", "a3"]


def test_fairness_carries_over_to_the_next_claim() -> None:
    candidates = {partition_key(fairness_key="a"): ["a"], partition_key(fairness_key="b"): ["b"]}
    fairness = FairQueueState()
    served: list[str] = []
    for _ in range(4):
        choice = choose(candidates, Capacity(1, {}), fairness)
        fairness.record(choice)
        served += choice.run_ids
    assert served == ["a", "b", "a", "b"]


def test_new_fairness_key_does_not_starve_the_others() -> None:
    candidates = {
        partition_key(fairness_key="old"): ["old1", "old2"],
        partition_key(fairness_key="new"): ["new1", "new2"],
    }
    fairness = FairQueueState(virtual_time=50.0, fairness_times={"old": 50.0})
    assert choose(candidates, Capacity(2, {}), fairness).run_ids == ["new1", "old1"]


def test_choose_does_not_mutate_its_arguments() -> None:
    arguments = ({partition_key("a"): ["1", "2"], partition_key("b"): []}, Capacity(2, {"a": 1}), FairQueueState())
    before = deepcopy(arguments)
    assert choose(*arguments).run_ids == ["1"]
    assert arguments == before


def read_partitions(partitions: list[str], ranges: Sequence[tuple[str, str]], limit: int) -> dict[str, str]:
    found = [key for after, before in ranges for key in sorted(partitions) if after < key < before]
    return dict.fromkeys(found[:limit], "id")


def test_the_cursor_resumes_after_the_higher_priorities() -> None:
    partitions = [partition_key(f"key{number:02}") for number in range(30)]
    urgent = partition_key("urgent", priority=9)
    cursor = PartitionCursor()
    assert list(cursor.next(1, partial(read_partitions, partitions))) == partitions[:11]
    assert list(cursor.next(1, partial(read_partitions, [urgent, *partitions]))) == [urgent, *partitions[11:21]]


def test_round_ends_only_after_every_partition_is_scanned() -> None:
    partitions = [partition_key(f"key{number:02}") for number in range(30)]
    cursor = PartitionCursor()
    scanned: set[str] = set()
    for is_last in (False, True):
        scanned.update(cursor.next(1, partial(read_partitions, partitions)))
        cursor.record([])
        assert cursor.finish_round({}, tried_hot_partition=False) is is_last
    assert scanned == set(partitions)


def test_cursor_skips_partitions_of_an_exhausted_key() -> None:
    partitions = [*(partition_key("full", f"key{number:02}") for number in range(50)), partition_key("open")]
    cursor = PartitionCursor()
    cursor.next(1, partial(read_partitions, partitions))
    assert not cursor.finish_round({"full": 0}, tried_hot_partition=False)
    assert next(iter(cursor.next(1, partial(read_partitions, partitions)))) == partition_key("open")
