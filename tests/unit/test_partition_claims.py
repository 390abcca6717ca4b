"""Scanning lanes and choosing runs, without a database."""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from functools import partial

from actorjobs._jobs.partitions import SEPARATOR
from actorjobs._store.limits.cursor import PartitionCursor
from actorjobs._store.limits.fairness import Capacity, FairShares, choose


def lane(*keys: str, share: str = "", priority: int = 5) -> str:
    return SEPARATOR.join([f"{9 - priority}:{share}", *keys])


def test_priority_goes_before_fairness_and_age() -> None:
    candidates = {lane(share="a", priority=1): ["1"], lane(share="b", priority=9): ["2", "3"]}
    shares = FairShares(share_times={"b": 100.0})
    assert choose(candidates, Capacity(3, {}), shares).run_ids == ["2", "3", "1"]


def test_the_oldest_runs_of_a_share_go_first() -> None:
    candidates = {lane("a"): ["1", "4"], lane("b"): ["2", "3"]}
    assert choose(candidates, Capacity(3, {}), FairShares()).run_ids == ["1", "2", "3"]


def test_lanes_share_the_capacity_of_a_key() -> None:
    candidates = {lane("a", "api"): ["1", "2"], lane("b", "api"): ["3", "4"], lane("c"): ["5"]}
    assert choose(candidates, Capacity(10, {"a": 1, "api": 2}), FairShares()).run_ids == ["1", "3", "5"]


def test_shares_are_served_in_proportion_to_their_weights() -> None:
    candidates = {lane(share=share): [f"{share}{number}" for number in range(6)] for share in "ab"}
    shares = FairShares(weight={"a": 2.0, "b": 1.0}.__getitem__)
    assert choose(candidates, Capacity(6, {}), shares).run_ids == ["a0", "b0", "a1", "a2", "b1", "a3"]


def test_fairness_carries_over_to_the_next_claim() -> None:
    candidates = {lane(share="a"): ["a"], lane(share="b"): ["b"]}
    shares = FairShares()
    served: list[str] = []
    for _ in range(4):
        choice = choose(candidates, Capacity(1, {}), shares)
        shares.record(choice)
        served += choice.run_ids
    assert served == ["a", "b", "a", "b"]


def test_a_new_share_does_not_starve_the_others() -> None:
    candidates = {lane(share="old"): ["old1", "old2"], lane(share="new"): ["new1", "new2"]}
    shares = FairShares(virtual_time=50.0, share_times={"old": 50.0})
    assert choose(candidates, Capacity(2, {}), shares).run_ids == ["new1", "old1"]


def test_choose_changes_no_argument() -> None:
    arguments = ({lane("a"): ["1", "2"], lane("b"): []}, Capacity(2, {"a": 1}), FairShares())
    before = deepcopy(arguments)
    assert choose(*arguments).run_ids == ["1"]
    assert arguments == before


def read_lanes(lanes: Sequence[str], after: str, before: str, count: int) -> dict[str, str]:
    return dict.fromkeys([name for name in sorted(lanes) if after < name < before][:count], "run")


def test_the_cursor_resumes_after_the_higher_priorities() -> None:
    lanes = [lane(f"key{number:02}") for number in range(30)]
    urgent = lane("urgent", priority=9)
    cursor = PartitionCursor()
    assert list(cursor.next(1, partial(read_lanes, lanes))) == lanes[:11]
    assert list(cursor.next(1, partial(read_lanes, [urgent, *lanes]))) == [urgent, *lanes[11:21]]


def test_a_round_ends_only_after_every_lane_was_scanned() -> None:
    lanes = [lane(f"key{number:02}") for number in range(30)]
    cursor = PartitionCursor()
    scanned: set[str] = set()
    for is_last in (False, True):
        scanned.update(cursor.next(1, partial(read_lanes, lanes)))
        cursor.record([])
        assert cursor.finish_round({}, tried_hot_lane=False) is is_last
    assert scanned == set(lanes)


def test_the_cursor_skips_the_lanes_of_an_exhausted_key() -> None:
    lanes = [*(lane("full", f"key{number:02}") for number in range(50)), lane("open")]
    cursor = PartitionCursor()
    cursor.next(1, partial(read_lanes, lanes))
    assert not cursor.finish_round({"full": 0}, tried_hot_lane=False)
    assert next(iter(cursor.next(1, partial(read_lanes, lanes)))) == lane("open")
