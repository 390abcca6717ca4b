"""Check that the invariants of the random-fault soak test catch seeded violations."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.faults.soak.evidence import Effect, Event, Item
from benchmarks.faults.soak.invariants import (
    SYNC_KINDS,
    History,
    Outage,
    count_interrupted,
    find_overlaps,
    find_violations,
)

EMPTY = History(events=[], effects=[], states={})
MEMBERS = [Item("member", key, 1) for key in range(4)]
CALLBACK = Item("callback", 0, 1)


def attempt(item: Item, run: str, start: float, end: float, *, number: int = 1, pid: int = 1) -> History:
    """Return the history of an attempt that succeeds, with an effect if its job has one."""
    events = [Event("started", item, run, number, start, pid), Event("ended", item, run, number, end, pid)]
    effects = [] if item.kind in ("plain", "batch", *SYNC_KINDS) else [Effect(item, run, number)]
    return History(events, effects, {run: "succeeded"})


def acknowledged(item: Item, run: str, at: float = 0) -> History:
    return replace(EMPTY, events=[Event("acknowledged", item, run, 0, at, 0)])


def performed(item: Item, start: float, end: float) -> History:
    return merge(acknowledged(item, str(item), start), attempt(item, str(item), start, end))


def merge(*parts: History) -> History:
    events = [event for part in parts for event in part.events]
    effects = [effect for part in parts for effect in part.effects]
    return History(events, effects, {run: state for part in parts for run, state in part.states.items()})


def batch(*items: Item) -> History:
    runs = (attempt(item, f"run {index}", index, index + 1) for index, item in enumerate(items))
    return merge(performed(Item("batch", 0, 1), 0, 1), *runs)


def durable(*kinds: str) -> History:
    steps = (attempt(Item(kind, 0, 2), "d", index, index + 1, number=index + 1) for index, kind in enumerate(kinds))
    return merge(acknowledged(Item("durable", 0, 2), "d"), *steps)


def violated(history: History) -> list[str]:
    return [name for name, messages in find_violations(history).items() if messages]


PLAIN = Item("plain", 0, 3)
CHUNKED = Item("chunked", 0, 4)
UNIQUE = Item("unique", 0, 5)
SYNC = Item("sync-ordered", 0, 8)
OVERTAKEN = merge(performed(Item("ordered", 0, 2), 0, 1), performed(Item("ordered", 0, 1), 2, 3))
REPEATED_SYNC = merge(performed(SYNC, 0, 9), attempt(SYNC, str(SYNC), 4, 6, number=2, pid=2))
REPEATED_PLAIN = merge(performed(PLAIN, 0, 5), attempt(PLAIN, str(PLAIN), 4, 6, number=2, pid=2))


def test_correct_history_has_no_violations() -> None:
    history = merge(
        REPEATED_PLAIN,
        REPEATED_SYNC,
        performed(SYNC._replace(number=9), 7, 8),
        performed(CHUNKED, 0, 1),
        batch(*MEMBERS, CALLBACK),
        durable("reserve", "child", "ship"),
        performed(UNIQUE, 0, 1),
        acknowledged(Item("unique", 0, 6), str(UNIQUE), 0.5),
        performed(Item("unique", 0, 7), 2, 3),
        *(performed(Item("limited", 0, number), number, number + 1.5) for number in range(4)),
        *(performed(Item("ordered", key, number), number, number + 0.5) for key in range(2) for number in range(3)),
    )
    assert violated(history) == []


@pytest.mark.parametrize(
    ("invariant", "history"),
    [
        ("lost", replace(performed(PLAIN, 0, 1), states={})),
        ("lost", replace(acknowledged(PLAIN, "a"), states={"a": "succeeded"})),
        ("lost", replace(performed(CHUNKED, 0, 1), effects=[])),
        ("lost", replace(performed(UNIQUE, 0, 1), effects=[])),
        ("lost", batch(*MEMBERS)),
        ("lost", batch(*MEMBERS[1:], CALLBACK)),
        ("lost", durable("reserve", "ship")),
        ("stuck", replace(EMPTY, states={"a": "running"})),
        ("dead-lettered", replace(EMPTY, states={"a": "dead_lettered"})),
        ("repeated", merge(performed(CHUNKED, 0, 1), attempt(CHUNKED, str(CHUNKED), 2, 3, number=2))),
        ("repeated", merge(performed(CHUNKED, 0, 1), attempt(CHUNKED, "second run", 2, 3))),
        ("repeated", merge(performed(PLAIN, 0, 1), attempt(PLAIN, str(PLAIN), 2, 3, pid=2))),
        ("repeated", batch(*MEMBERS, CALLBACK, CALLBACK)),
        ("repeated", durable("reserve", "reserve", "child", "ship")),
        ("out of order", OVERTAKEN),
        ("out of order", merge(performed(SYNC._replace(number=9), 0, 1), performed(SYNC, 2, 3))),
        ("lost", replace(acknowledged(SYNC, "a"), states={"a": "succeeded"})),
        ("over the limit", merge(performed(SYNC, 0, 2), performed(SYNC._replace(number=9), 1, 3))),
        ("over the limit", merge(*(performed(Item("sync-limited", 0, number), number, 5) for number in range(3)))),
        ("not unique", merge(performed(UNIQUE, 0, 2), acknowledged(UNIQUE, "b", 1), attempt(UNIQUE, "b", 3, 4))),
        ("over the limit", merge(*(performed(Item("limited", 0, number), number, 5) for number in range(3)))),
        ("over the limit", merge(*(performed(Item("ordered", 0, number), number, 5) for number in range(2)))),
        ("premature", batch(*MEMBERS[:3], CALLBACK, MEMBERS[3])),
        ("premature", durable("ship", "child", "reserve")),
    ],
)
def test_seeded_violation_is_found(invariant: str, history: History) -> None:
    assert violated(history) == [invariant]


def test_partition_explains_only_the_overlap_of_a_thread() -> None:
    partitions = [Outage(1, 1, 4.5)]
    assert list(find_overlaps(REPEATED_SYNC))
    assert not list(find_overlaps(replace(REPEATED_SYNC, partitions=partitions)))
    assert list(find_overlaps(replace(REPEATED_PLAIN, partitions=partitions)))


@pytest.mark.parametrize(("freeze", "overlaps"), [(Outage(1, 1, 4.5), 0), (Outage(2, 1, 4.5), 1), (Outage(1, 6, 7), 1)])
def test_only_a_freeze_of_the_earlier_attempt_explains_an_overlap(freeze: Outage, overlaps: int) -> None:
    assert len(list(find_overlaps(replace(REPEATED_PLAIN, freezes=[freeze])))) == overlaps


def test_handler_without_an_end_counts_as_interrupted() -> None:
    assert count_interrupted(REPEATED_PLAIN) == 0
    assert count_interrupted(replace(REPEATED_PLAIN, events=REPEATED_PLAIN.events[:-1])) == 1
