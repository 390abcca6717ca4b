"""The virtual times of fair queueing, and the capacity of a partition."""

from __future__ import annotations

import pytest

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._store.limits import fairness
from actorjobs._store.limits.fairness import Capacity, Choice, FairQueueState, choose


def partition(tenant: str, *keys: str, priority: int = 4) -> str:
    return PartitionKey(priority, tenant, keys).format()


@pytest.mark.parametrize(
    ("keys", "expected"), [((), 5), (("unlimited",), 5), (("wide",), 5), (("narrow", "wide"), 2), (("wide", "full"), 0)]
)
def test_capacity_of_a_partition_is_the_lowest_of_its_keys_and_the_total(keys: tuple[str, ...], expected: int) -> None:
    assert Capacity(5, {"wide": 9, "narrow": 2, "full": 0}).for_partition(partition("", *keys)) == expected


def test_virtual_time_follows_the_last_served_key_and_other_keys_keep_theirs() -> None:
    state = FairQueueState(weight=lambda _: 2.0, virtual_time=1.0, fairness_times={"idle": 7.0})
    state.record(choose({partition("a"): ["1", "2", "3"]}, Capacity(3, {}), state))
    assert [state.get_virtual_time(key) for key in ("a", "idle", "new")] == [2.5, 7.0, 2.0]


def test_key_that_was_idle_does_not_starve_the_others() -> None:
    state = FairQueueState()
    state.record(choose({partition("idle"): ["1"]}, Capacity(1, {}), state))
    state.record(choose({partition("busy"): ["2", "3", "4", "5", "6"]}, Capacity(5, {}), state))
    candidates = {partition("busy"): ["busy1", "busy2"], partition("idle"): ["idle1", "idle2", "idle3", "idle4"]}
    assert choose(candidates, Capacity(4, {}), state).run_ids == ["idle1", "busy1", "idle2", "busy2"]


def test_blocked_run_costs_its_fairness_key_nothing() -> None:
    state = FairQueueState(virtual_time=3.0)
    assert choose({partition("a", "full"): ["1"]}, Capacity(1, {"full": 0}), state) == Choice([], 3.0, {})
    candidates = {partition("a", "full"): ["1"], partition("a"): ["2"], partition("b"): ["3"]}
    assert choose(candidates, Capacity(1, {"full": 0}), state) == Choice(["2"], 3.0, {"a": 4.0})


def test_each_run_of_a_fairness_key_competes_with_its_own_priority() -> None:
    candidates = {partition("a", priority=1): ["1"], partition("a", priority=9): ["4"], partition("b"): ["2", "3"]}
    assert choose(candidates, Capacity(4, {}), FairQueueState()).run_ids == ["4", "2", "3", "1"]


def test_oldest_run_breaks_a_tie_between_fairness_keys() -> None:
    candidates = {partition("a"): ["2", "4"], partition("b"): ["1", "3"]}
    assert choose(candidates, Capacity(4, {}), FairQueueState()).run_ids == ["1", "2", "3", "4"]


def test_keys_without_a_lead_are_forgotten_when_there_are_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fairness, "MAX_FAIRNESS_KEYS", 2)
    state = FairQueueState()
    state.record(Choice([], 2.0, {"behind": 1.0, "level": 2.0}))
    assert state.fairness_times == {"behind": 1.0, "level": 2.0}
    state.record(Choice([], 2.0, {"ahead": 3.0}))
    assert state.fairness_times == {"ahead": 3.0}


def test_runs_without_a_fairness_key_share_the_empty_key() -> None:
    candidates = {PartitionKey(4, None, ("api",)).format(): ["1"], partition(""): ["2"]}
    assert choose(candidates, Capacity(2, {}), FairQueueState()).fairness_times == {"": 2.0}


def test_run_keeps_its_turn_until_it_starts_but_not_against_a_higher_priority() -> None:
    state = FairQueueState()
    state.record(Choice([], 0.0, {"a": 1.0}, holder_ids={"2"}))
    candidates = {partition("a"): ["2", "3"], partition("b"): ["1"], partition("c", priority=9): ["4"]}
    choice = choose(candidates, Capacity(4, {}), state)
    assert choice.run_ids == ["4", "2", "1", "3"]
    state.record(choice)
    assert not state.holder_ids


def test_keys_that_never_repeat_are_forgotten_but_the_largest_lead_is_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fairness, "MAX_FAIRNESS_KEYS", 4)
    state = FairQueueState(fairness_times={"busy": 9.0})
    for number in range(20):
        state.record(choose({partition(f"once-{number}"): ["1"]}, Capacity(1, {}), state))
        assert len(state.fairness_times) <= 4
    assert state.get_virtual_time("busy") == 9.0
