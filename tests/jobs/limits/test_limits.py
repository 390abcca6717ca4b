"""Tests for declaring limits, assigning partitions, and the rate limiter."""

from __future__ import annotations

import random
from bisect import bisect_left
from typing import Any

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.limits.partition_key import PartitionKey, limit_key
from actorjobs._jobs.limits.partitions import Partitions
from actorjobs._jobs.options.limits import Limit, Rule
from actorjobs._jobs.registry import Registry
from actorjobs._store.limits.limiter import SECOND, Limiter
from actorjobs.errors import InvalidOption


def make_partitions(*limits: Limit, **queue: Any) -> Partitions:
    @aj.job("of:job", limits=limits)
    async def limited(n: int = 0, customer: str | None = None) -> None: ...

    return Partitions({"of:job": get_definition(limited)}, {"default": aj.Queue(**queue)})


def keys(partitions: Partitions, payload: Any = None, **fields: Any) -> tuple[str, ...]:
    envelope = aj.Envelope(job="of:job", queue="default", payload=payload or {}, **fields)
    return PartitionKey.parse(partitions.assign(envelope).partition_key).limit_keys


async def async_key(payload: Any) -> str:
    return "de"


def failing(payload: Any) -> str:
    raise KeyError


def region(payload: Any) -> str:
    return str(payload["customer"])[:2]


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        (aj.Concurrency(1, key="crm"), "crm"),
        (aj.Concurrency(1, by="customer"), "job@of:job/customer=dear"),
        (aj.Concurrency(1, by="customer", key="mine"), "mine=dear"),
        (aj.Concurrency(1, by="tenant"), "job@of:job/tenant=acme"),
        (aj.Concurrency(1, by=region), "job@of:job/region=de"),
        (aj.Concurrency(1, by=("tenant", "customer")), "job@of:job/tenant/customer=acme/dear"),
        (aj.Concurrency(1), "job@of:job"),
    ],
)
def test_limit_key_is_derived_from_by_and_key(limit: Limit, expected: str) -> None:
    assert keys(make_partitions(limit), {"customer": "dear"}, tenant="acme") == (expected,)


def test_none_is_unlimited_and_unusual_values_are_digested() -> None:
    partitions = make_partitions(aj.Concurrency(1, by="customer"))
    [none] = keys(partitions, {"customer": None})
    assert partitions.rule(none) is None
    assert partitions.rule(*keys(partitions, {"customer": "base64=="})) == Rule(concurrency=1)
    for value in ("x" * 41, "a\x1fb", "", "line\nline"):
        [key] = keys(partitions, {"customer": value})
        assert key.startswith("job@of:job/customer=#")
        assert key == limit_key("job@of:job/customer", value)
        assert partitions.rule(key) == Rule(concurrency=1)


def test_failing_key_function_in_a_worker_keeps_the_limit() -> None:
    partitions = make_partitions(aj.Concurrency(1, by=failing))
    [key] = PartitionKey.parse(
        partitions.place(aj.Envelope(job="of:job", queue="default", payload={}), strict=False).partition_key
    ).limit_keys
    assert partitions.rule(key) == Rule(concurrency=1)


def test_limit_key_never_contains_a_secret() -> None:
    class Login(BaseModel):
        token: str = Field(repr=False)

    @aj.job("of:secret", limits=[aj.Concurrency(1, by="token")])
    async def login(payload: Login) -> None: ...

    partitions = Partitions({"of:secret": get_definition(login)}, {})
    envelope = login.envelope(Login(token="hunter2"))
    assert "hunter2" not in partitions.assign(envelope).partition_key


def test_partitions_sort_by_priority_and_hold_only_due_runs() -> None:
    partitions = make_partitions(aj.Rate(1, key="api"), fair_by="tenant")
    urgent, late = (aj.Envelope(job="of:job", queue="default", priority=p, tenant="acme") for p in (9, 0))
    assert partitions.assign(urgent).partition_key < partitions.assign(late).partition_key
    assert partitions.assign(urgent).partition_key == "0=acme\x1fapi"
    assert keys(partitions, delay=5) == ()


@pytest.mark.parametrize(
    "declare",
    [
        lambda: aj.Concurrency(0),
        lambda: aj.Rate(10, per=0),
        lambda: aj.Breaker(key="x", after=3, of=2),
        lambda: aj.Concurrency(1, key="two words"),
        lambda: aj.Concurrency(1, by=lambda payload: payload),
        lambda: aj.Concurrency(1, by=3),  # type: ignore[arg-type]
        lambda: aj.Concurrency(1, by=async_key),
        lambda: make_partitions(aj.Rate(10, key="crm"), aj.Concurrency(2, by="customer", key="crm")),
        lambda: aj.Queue(fair_by="tenant", weights=[1]),  # type: ignore[arg-type]
        lambda: make_partitions(fair_by="tenent"),
        lambda: aj.Queue(weights={"a": 2}),
        lambda: keys(make_partitions(aj.Concurrency(1, by=failing))),
        lambda: keys(make_partitions(aj.Concurrency(1, by=lambda payload: object(), key="object"))),
        lambda: aj.Queue(limit=3),  # type: ignore[arg-type]
        lambda: aj.Queue(fair_by="tenant", weights={"a": 0}),
        lambda: make_partitions(aj.Concurrency(1, by="unknown")),
        lambda: make_partitions(*[aj.Concurrency(1, key=f"k{n}") for n in range(6)]),
        lambda: make_partitions(aj.Concurrency(1, key="k"), aj.Concurrency(2, key="k")),
    ],
)
def test_rejects_invalid_limit(declare: Any) -> None:
    with pytest.raises(InvalidOption):
        declare()


def test_rejects_conflicting_limits_for_one_key() -> None:
    @aj.job("of:one", limits=[aj.Rate(10, key="api")])
    async def first() -> None: ...

    @aj.job("of:other", limits=[aj.Rate(20, key="api")])
    async def second() -> None: ...

    registry = Registry({})
    with pytest.raises(InvalidOption, match=r"'api' has conflicting limits on job .* \(10 per 1 s; 20 per 1 s\)"):
        registry.add([first, second])


def test_overrides_replace_declared_limits() -> None:
    partitions = make_partitions(aj.Concurrency(2, by="customer", key="customer"), aj.Rate(5, key="api"))
    partitions.settings = {
        "customer": Rule(concurrency=4),
        "customer=1": Rule(concurrency=0),
        "api": Rule(concurrency=9),
    }
    assert partitions.rule("customer=2") == Rule(concurrency=4)
    assert partitions.rule("customer=1") == Rule(concurrency=0)
    assert partitions.rule("api") == Rule(concurrency=9, rate=(5, 1.0))


def test_rate_holds_in_every_sliding_window() -> None:
    rng = random.Random(20)
    for _ in range(50):
        limit = rng.randint(1, 40)
        per = rng.choice((0.5, 1.0, 60.0))
        limiter = Limiter(rule=Rule(rate=(limit, per)))
        starts: list[int] = []
        now = 0
        for _ in range(300):
            now += round(rng.expovariate(8 / per) * SECOND)
            limiter = Limiter.load(limiter.rule, limiter.dump())
            limiter.now = now
            taken = min(limiter.available, rng.randint(1, limit))
            if taken:
                limiter.take(taken)
                starts += [now] * taken
            else:
                assert limiter.available_at is not None
                assert now < limiter.available_at <= now + 1.1 * per * SECOND
        for first, start in enumerate(starts):
            assert bisect_left(starts, start + per * SECOND) - first <= limit


def test_the_state_of_a_rate_stays_small() -> None:
    limiter = Limiter(rule=Rule(rate=(1_000_000, 3600.0)))
    for second in range(3600):
        limiter.now = second * SECOND
        limiter.take(200)
    assert 0 < len(limiter.dump() or "") < 8000


@pytest.mark.parametrize(("tenant", "listed"), [("acme", "acme"), ("a" * 50, "a" * 50), ("7", 7)])
def test_weight_applies_to_long_and_numeric_values(tenant: str, listed: object) -> None:
    partitions = make_partitions(fair_by="tenant", weights={listed: 3})
    key = partitions.place(aj.Envelope(job="of:job", queue="default", tenant=tenant)).partition_key
    assert partitions.weight("default", key.partition("=")[2]) == 3


def test_unused_rate_does_not_prolong_an_open_breaker() -> None:
    limiter = Limiter(rule=Rule(rate=(100, 3600.0), breaker=(1, 1, 30.0)))
    limiter.take(5)
    limiter.record_outcome(0, failed=True)
    assert limiter.available_at == 30 * SECOND
