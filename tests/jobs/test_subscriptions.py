"""Exact keys, topic patterns, and their precedence."""

from __future__ import annotations

from itertools import permutations
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.registry import Registry
from actorjobs._jobs.subscriptions import Subscriptions, is_pattern, matches_topic
from actorjobs.errors import DuplicateJob


class Event(BaseModel):
    account: int


async def handle(account: int) -> None: ...


def subscriber(name: str, *keys: str, queue: str = "work", **options: Any) -> Any:
    return aj.job(name, queue=queue, routing_keys=keys, **options)(handle)


def subscribe(*jobs: Any, **queues: aj.Queue) -> Subscriptions:
    registry = Registry(queues)
    registry.add(jobs)
    return registry.subscriptions


def test_only_whole_words_are_wildcards() -> None:
    assert all(map(is_pattern, ["*", "#", "a.*", "#.a", "a.*.b"]))
    assert not any(map(is_pattern, ["a", "a*", "a.#b", "**", "C#.Event"]))


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        ("#", ["", "a", "a.b", "."], []),
        ("*", ["a", "#"], ["", "a.b", "."]),
        ("a.*", ["a.b", "a."], ["a", "a.b.c", "A.b", "ab.c"]),
        ("a.#", ["a", "a.", "a.b.c"], ["", "b.a"]),
        ("#.a.#.b", ["a.b", "b.a.a.c.b"], ["b.a", "a.b.c"]),
        ("a*.*", ["a*.b"], ["ab.b"]),
        ("#.a." * 40 + "b", ["a." * 120 + "b"], ["a." * 120 + "c"]),
    ],
    ids=lambda value: value[:10] if isinstance(value, str) else "",
)
def test_topic_matching(pattern: str, matching: list[str], others: list[str]) -> None:
    assert [key for key in matching + others if matches_topic(pattern, key)] == matching


@pytest.mark.parametrize(
    ("message_type", "routing_key", "job"),
    [
        ("Paid", "named", "exact"),
        ("named", "order.paid", "named"),
        ("elsewhere", "order.paid", "exact"),
        ("elsewhere", "named", "named"),
        ("elsewhere", "order.7", "wide"),
        (None, "order.elsewhere", "wide"),
        ("elsewhere", "order.elsewhere.x", "elsewhere"),
        (None, "elsewhere", "elsewhere"),
        ("order.elsewhere", "elsewhere", "order.elsewhere"),
        ("order.7", None, None),
        ("order.*", "other", None),
        (None, "user.7", None),
    ],
)
def test_exact_keys_precede_patterns_and_then_other_queues(
    message_type: str | None, routing_key: str | None, job: str | None
) -> None:
    subscriptions = subscribe(
        subscriber("wide", "order.*"),
        subscriber("named"),
        subscriber("exact", "Paid", "order.paid"),
        subscriber("elsewhere", "user.*", "order.7", queue="other"),
        subscriber("order.elsewhere", queue="other"),
    )
    assert subscriptions.find_job("work", message_type, routing_key) == job


def test_empty_routing_key_differs_from_none() -> None:
    subscriptions = subscribe(subscriber("all", "#"))
    assert subscriptions.find_job("work", None, "") == "all"
    assert subscriptions.find_job("work", "#", None) is None
    assert subscriptions.find_queue("#") is None


@pytest.mark.parametrize("keys", [("a.*", "a.*"), ("#", "#"), ("#", "a.*"), ("a", "a")])
def test_conflicting_subscriptions_need_their_own_queues(keys: tuple[str, str]) -> None:
    for first, second in permutations(keys):
        subscribe(subscriber("first", first, second))
        subscribe(subscriber("first", first), subscriber("second", second, queue="other"))
        with pytest.raises(DuplicateJob, match="'first' and 'second' both subscribe"):
            subscribe(subscriber("first", first), subscriber("second", second))


def test_key_that_matches_the_patterns_of_two_jobs_is_rejected() -> None:
    subscriptions = subscribe(subscriber("orders", "order.*", "order.#"), subscriber("news", "*.new", "order.7.new"))
    assert subscriptions.find_job("work", None, "order.paid") == "orders"
    assert subscriptions.find_job("work", None, "order.7.new") == "news"
    assert subscriptions.find_job("work", "news", "order.new") == "news"
    with pytest.raises(aj.InvalidOption, match=r"got \['news', 'orders'\]"):
        subscriptions.find_job("work", None, "order.new")


def test_routing_keys_are_refused_with_a_declared_order() -> None:
    ordered = aj.Ordered(by="account")

    class Apply(aj.Job[Event, None]):
        name = "apply"
        routing_keys = ("event",)
        limits = aj.Ordered()

        async def perform(self, payload: Event, ctx: aj.JobContext) -> None: ...

    for job in (subscriber("apply", "event.*", limits=ordered), Apply):
        with pytest.raises(aj.InvalidOption, match=r"Ordered on the job.*Celery.*version.*Queue\(1\)"):
            subscribe(job)
    with pytest.raises(aj.InvalidOption, match="Ordered on its queue 'work'"):
        subscribe(subscriber("apply", "event"), work=aj.Queue(limit=ordered))


def test_routing_keys_are_accepted_beside_an_order() -> None:
    keep_latest = aj.Unique(by=["account"], while_="queued", on_conflict="replace")
    subscribe(subscriber("apply", limits=aj.Ordered()), subscriber("refresh", "shop.Refresh", unique=keep_latest))
