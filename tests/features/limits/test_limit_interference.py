"""Generate limits without `key=`, and check that nothing else can change or exceed them.

Each seed performs one workload on a virtual clock: alone, with a second job that has
limits of its own, and under an operator's cap that it never reaches.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pytest

import actorjobs as aj
from actorjobs._jobs.options.limits import By, Limit

CAPS = ("tenant=acme", "tenant", "job=first", "job", "queue=one", "queue")
RUN_SECONDS = 3
SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed < 2 else pytest.mark.long) for seed in range(20)]


class Work(NamedTuple):
    tenant: str
    account: int


def region(payload: Mapping[str, int]) -> int:
    return payload["account"] % 2


def read_value(by: By | None, work: Work) -> object:
    if callable(by):
        return by({"account": work.account})
    return {None: None, "tenant": work.tenant, "account": work.account, ("tenant", "account"): work}[by]


def draw_limits(rng: random.Random) -> list[Limit]:
    limits: list[Limit] = []
    for kind in rng.sample(["concurrency", "rate", "breaker"], rng.randint(1, 2)):
        by: Any = rng.choice([None, "tenant", "tenant", "account", "account", ("tenant", "account"), region])
        if kind == "concurrency":
            limits.append(aj.Concurrency(rng.randint(1, 2), by=by))
        elif kind == "rate":
            limits.append(aj.Rate(rng.randint(2, 3), per=7, by=by, cost=rng.choice([1, 1, 2])))
        else:
            limits.append(aj.Breaker(after=1, of=1, pause=11, by=by))
    return limits


def list_mutexes(limits: Sequence[Limit]) -> set[By]:
    return {limit.by for limit in limits if isinstance(limit, aj.Concurrency) and limit.limit == 1 and limit.by}


async def measure_starts(
    limits: Sequence[Limit],
    workload: Sequence[Work],
    *,
    other_limits: Sequence[Limit] = (),
    other_queue: str = "two",
    cap: str | None = None,
) -> list[float]:
    """Return the start time of each run of the first job, in seconds after the first dispatch."""
    clock = aj.VirtualClock()
    starts: dict[int, float] = {}

    @aj.job("first", queue="one", limits=limits)
    async def first(number: int, account: int) -> None:
        starts[number] = clock.monotonic() - origin
        await clock.sleep(RUN_SECONDS)

    @aj.job("second", queue=other_queue, limits=other_limits, retry=aj.Retry(attempts=1))
    async def second(account: int) -> None:
        await clock.sleep(2)
        raise ConnectionError

    async with aj.Runtime(
        jobs=[first, second], store="sqlite://", queues={"one": 20, "two": 20}, clock=clock
    ) as runtime:
        if cap is not None:
            await runtime.limits.set(cap, concurrency=100, rate=1000, per=1)
        origin = clock.monotonic()
        for number, (tenant, account) in enumerate(workload):
            if other_limits:
                await second.options(tenant=tenant).dispatch(account)
            await first.options(tenant=tenant).dispatch(number, account)
            await clock.advance(0.25)
        await clock.advance(90)
    return [starts[number] for number in range(len(workload))]


def assert_within_limits(limits: Sequence[Limit], workload: Sequence[Work], starts: Sequence[float]) -> None:
    for limit in limits:
        if isinstance(limit, aj.Rate):
            window, most = limit.per, limit.limit // int(limit.cost)
        elif isinstance(limit, aj.Concurrency):
            window, most = RUN_SECONDS, limit.limit
        else:
            continue
        values = [read_value(limit.by, work) for work in workload]
        for value, start in zip(values, starts, strict=True):
            peers = [at for other, at in zip(values, starts, strict=True) if other == value]
            assert sum(start <= at < start + window - 0.001 for at in peers) <= most, (limit, starts)


@pytest.mark.parametrize("seed", SEEDS)
async def test_limits_without_a_key_do_not_interfere(seed: int) -> None:
    rng = random.Random(seed)
    limits = draw_limits(rng)
    workload = [Work(rng.choice(["acme", "acme", "globex"]), rng.choice([1, 1, 2, 3])) for _ in range(6)]
    other_limits = draw_limits(rng)
    while list_mutexes(limits) & list_mutexes(other_limits):  # Registration would ask for a key.
        other_limits = draw_limits(rng)

    alone = await measure_starts(limits, workload)
    with_other = await measure_starts(
        limits, workload, other_limits=other_limits, other_queue=rng.choice(["one", "two"])
    )
    capped = await measure_starts(limits, workload, cap=rng.choice(CAPS))
    for starts in (alone, with_other, capped):
        assert_within_limits(limits, workload, starts)
        assert starts == pytest.approx(alone, abs=0.2)
