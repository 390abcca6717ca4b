"""Limits: what can be declared, in which lane a run waits, and what a gate lets through."""

from __future__ import annotations

import random
from bisect import bisect_left
from typing import Any

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._jobs import Partitions, Rule, get_definition, limit_key, parse_limit_keys
from actorjobs._jobs.options.limits import Limit
from actorjobs._jobs.registry import Registry
from actorjobs._store.limits.limiter import SECOND, Limiter
from actorjobs.errors import InvalidOption


def partitions(*limits: Limit, **queue: Any) -> Partitions:
    @aj.job("of:job", limits=limits)
    async def for_job(n: int = 0, customer: str | None = None) -> None: ...

    return Partitions({"of:job": get_definition(for_job)}, {"default": aj.Queue(**queue)})


def keys(book: Partitions, payload: Any = None, **fields: Any) -> tuple[str, ...]:
    one = aj.Envelope(job="of:job", queue="default", payload=payload or {}, **fields)
    return parse_limit_keys(book.assign(one).partition_key)


async def unfinished(payload: Any) -> str:
    return "de"


def failing(payload: Any) -> str:
    raise KeyError


def region(payload: Any) -> str:
    return str(payload["customer"])[:2]


@pytest.mark.parametrize(
    ("limit", "expected"),
    [
        (aj.Concurrency(1, key="crm"), "crm"),
        (aj.Concurrency(1, by="customer"), "customer=dear"),
        (aj.Concurrency(1, by="customer", key="mine"), "mine=dear"),
        (aj.Concurrency(1, by="tenant"), "tenant=acme"),
        (aj.Concurrency(1, by=region), "region=de"),
        (aj.Concurrency(1, by=("tenant", "customer")), "tenant/customer=acme/dear"),
        (aj.Concurrency(1), "job=of:job"),
    ],
)
def test_a_limit_counts_for_its_key(limit: Limit, expected: str) -> None:
    assert keys(partitions(limit), {"customer": "dear"}, tenant="acme") == (expected,)


def test_none_has_no_limit_and_strange_values_become_digests() -> None:
    book = partitions(aj.Concurrency(1, by="customer"))
    [none] = keys(book, {"customer": None})
    assert book.rule(none) is None
    assert book.rule(*keys(book, {"customer": "base64=="})) == Rule(concurrency=1)
    for strange in ("x" * 41, "a\x1fb", "", "line\nline"):
        [key] = keys(book, {"customer": strange})
        assert key.startswith("customer=#")
        assert key == limit_key("customer", strange)
        assert book.rule(key) == Rule(concurrency=1)


def test_a_function_that_fails_in_a_worker_ends_no_limit() -> None:
    book = partitions(aj.Concurrency(1, by=failing))
    [key] = parse_limit_keys(book.compute_key(aj.Envelope(job="of:job", queue="default", payload={}), strict=False))
    assert book.rule(key) == Rule(concurrency=1)


def test_a_secret_is_in_no_key() -> None:
    class Login(BaseModel):
        token: str = Field(repr=False)

    @aj.job("of:secret", limits=[aj.Concurrency(1, by="token")])
    async def login(payload: Login) -> None: ...

    book = Partitions({"of:secret": get_definition(login)}, {})
    one = login.envelope(Login(token="hunter2"))
    assert "hunter2" not in book.assign(one).partition_key


def test_lanes_sort_by_priority_and_hold_what_is_due() -> None:
    book = partitions(aj.Rate(1, key="api"), fair_by="tenant")
    urgent, late = (aj.Envelope(job="of:job", queue="default", priority=p, tenant="acme") for p in (9, 0))
    assert book.assign(urgent).partition_key < book.assign(late).partition_key
    assert book.assign(urgent).partition_key == "0=acme\x1fapi"
    assert keys(book, delay=5) == ()


@pytest.mark.parametrize(
    "wrong",
    [
        lambda: aj.Concurrency(0),
        lambda: aj.Rate(10, per=0),
        lambda: aj.Breaker(key="x", after=3, of=2),
        lambda: aj.Concurrency(1, key="two words"),
        lambda: aj.Concurrency(1, by=lambda payload: payload),
        lambda: aj.Concurrency(1, by=3),  # type: ignore[arg-type]
        lambda: aj.Concurrency(1, by=unfinished),
        lambda: partitions(aj.Rate(10, key="crm"), aj.Concurrency(2, by="customer", key="crm")),
        lambda: aj.Queue(fair_by="tenant", weights=[1]),  # type: ignore[arg-type]
        lambda: partitions(fair_by="tenent"),
        lambda: aj.Queue(weights={"a": 2}),
        lambda: keys(partitions(aj.Concurrency(1, by=failing))),
        lambda: keys(partitions(aj.Concurrency(1, by=lambda payload: object(), key="object"))),
        lambda: aj.Queue(limit=3),  # type: ignore[arg-type]
        lambda: aj.Queue(fair_by="tenant", weights={"a": 0}),
        lambda: partitions(aj.Concurrency(1, by="unknown")),
        lambda: partitions(*[aj.Concurrency(1, key=f"k{n}") for n in range(6)]),
        lambda: partitions(aj.Concurrency(1, key="k"), aj.Concurrency(2, key="k")),
    ],
)
def test_what_cannot_work_is_refused(wrong: Any) -> None:
    with pytest.raises(InvalidOption):
        wrong()


def test_two_jobs_agree_on_the_limits_of_a_key() -> None:
    @aj.job("of:one", limits=[aj.Rate(10, key="api")])
    async def one() -> None: ...

    @aj.job("of:other", limits=[aj.Rate(20, key="api")])
    async def other() -> None: ...

    registry = Registry({})
    with pytest.raises(InvalidOption, match=r"'api' has two different limits of one kind \(10 in 1 s; 20 in 1 s\)"):
        registry.add([one, other])


def test_operators_replace_what_is_declared() -> None:
    book = partitions(aj.Concurrency(2, by="customer"), aj.Rate(5, key="api"))
    book.settings = {"customer": Rule(concurrency=4), "customer=1": Rule(concurrency=0), "api": Rule(concurrency=9)}
    assert book.rule("customer=2") == Rule(concurrency=4)
    assert book.rule("customer=1") == Rule(concurrency=0)
    assert book.rule("api") == Rule(concurrency=9, rate=(5, 1.0))


def test_a_rate_holds_in_every_period_whenever_runs_start() -> None:
    dice = random.Random(20)
    for _ in range(50):
        limit, per = dice.randint(1, 40), dice.choice((0.5, 1.0, 60.0))
        gate, starts, now = Limiter(rule=Rule(rate=(limit, per))), list[int](), 0
        for _ in range(300):
            now += round(dice.expovariate(8 / per) * SECOND)
            gate = Limiter.load(gate.rule, gate.dump())
            gate.now = now
            if taken := min(gate.available, dice.randint(1, limit)):
                gate.take(taken)
                starts += [now] * taken
            else:
                assert gate.available_at is not None
                assert now < gate.available_at <= now + 1.1 * per * SECOND
        for first, start in enumerate(starts):
            assert bisect_left(starts, start + per * SECOND) - first <= limit


def test_the_state_of_a_rate_stays_small() -> None:
    gate = Limiter(rule=Rule(rate=(1_000_000, 3600.0)))
    for second in range(3600):
        gate.now = second * SECOND
        gate.take(200)
    assert len(gate.dump()) < 8000
