"""Scanning lanes and choosing runs, without a database."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from functools import partial

from actorjobs._jobs.partitions import SEPARATOR
from actorjobs._store.limits.cursor import PartitionCursor
from actorjobs._store.limits.fairness import Capacity, FairQueueState, choose


def partition_key(*keys: str, share: str = "", priority: int = 5) -> str:
    return SEPARATOR.join([f"{9 - priority}:{share}", *keys])


def test_priority_goes_before_fairness_and_age() -> None:
    candidates = {partition_key(share="a", priority=1): ["1"], partition_key(share="b", priority=9): ["2", "3"]}
    shares = FairQueueState(fairness_times={"b": 100.0})
    assert choose(candidates, Capacity(3, {}), shares).run_ids == ["2", "3", "1"]


def test_the_oldest_runs_of_a_share_go_first() -> None:
    candidates = {partition_key("a"): ["1", "4"], partition_key("b"): ["2", "3"]}
    assert choose(candidates, Capacity(3, {}), FairQueueState()).run_ids == ["1", "2", "3"]


def test_lanes_share_the_capacity_of_a_key() -> None:
    candidates = {
        partition_key("a", "api"): ["1", "2"],
        partition_key("b", "api"): ["3", "4"],
        partition_key("c"): ["5"],
    }
    assert choose(candidates, Capacity(10, {"a": 1, "api": 2}), FairQueueState()).run_ids == ["1", "3", "5"]


def test_shares_are_served_in_proportion_to_their_weights() -> None:
    candidates = {partition_key(share=share): [f"{share}{number}" for number in range(6)] for share in "ab"}
    shares = FairQueueState(weight={"a": 2.0, "b": 1.0}.__getitem__)
    assert choose(candidates, Capacity(6, {}), shares).run_ids == ["a0", "b0", "a1", "a2", "b1", "a3"]


def test_fairness_carries_over_to_the_next_claim() -> None:
    candidates = {partition_key(share="a"): ["a"], partition_key(share="b"): ["b"]}
    shares = FairQueueState()
    served: list[str] = []
    for _ in range(4):
        choice = choose(candidates, Capacity(1, {}), shares)
        shares.record(choice)
        served += choice.run_ids
    assert served == ["a", "b", "a", "b"]


def test_a_new_share_does_not_starve_the_others() -> None:
    candidates = {partition_key(share="old"): ["old1", "old2"], partition_key(share="new"): ["new1", "new2"]}
    shares = FairQueueState(virtual_time=50.0, fairness_times={"old": 50.0})
    assert choose(candidates, Capacity(2, {}), shares).run_ids == ["new1", "old1"]


def test_choose_changes_no_argument() -> None:
    arguments = ({partition_key("a"): ["1", "2"], partition_key("b"): []}, Capacity(2, {"a": 1}), FairQueueState())
    before = deepcopy(arguments)
    assert choose(*arguments).run_ids == ["1"]
    assert arguments == before


def read_lanes(partitions: Sequence[str], after: str, before: str, count: int) -> dict[str, str]:
    return dict.fromkeys([name for name in sorted(partitions) if after < name < before][:count], "run")


def test_the_cursor_resumes_after_the_higher_priorities() -> None:
    partitions = [partition_key(f"key{number:02}") for number in range(30)]
    urgent = partition_key("urgent", priority=9)
    cursor = PartitionCursor()
    assert list(cursor.next(1, partial(read_lanes, partitions))) == partitions[:11]
    assert list(cursor.next(1, partial(read_lanes, [urgent, *partitions]))) == [urgent, *partitions[11:21]]


def test_a_round_ends_only_after_every_lane_was_scanned() -> None:
    partitions = [partition_key(f"key{number:02}") for number in range(30)]
    cursor = PartitionCursor()
    scanned: set[str] = set()
    for is_last in (False, True):
        scanned.update(cursor.next(1, partial(read_lanes, partitions)))
        cursor.record([])
        assert cursor.finish_round({}, tried_hot_partition=False) is is_last
    assert scanned == set(partitions)


def test_the_cursor_skips_the_lanes_of_an_exhausted_key() -> None:
    partitions = [*(partition_key("full", f"key{number:02}") for number in range(50)), partition_key("open")]
    cursor = PartitionCursor()
    cursor.next(1, partial(read_lanes, partitions))
    assert not cursor.finish_round({"full": 0}, tried_hot_partition=False)
    assert next(iter(cursor.next(1, partial(read_lanes, partitions)))) == partition_key("open")
