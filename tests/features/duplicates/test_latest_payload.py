"""A job's `on_conflict="replace"` keeps the latest payload, and refuses options that would lose it."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.testing.harness import JobHarness

REPLACE = aj.Unique(["product"], on_conflict="replace")
ACTIVE = aj.Unique(["product"], while_="active", on_conflict="replace")

pushed: list[int] = []


async def handle(ctx: aj.JobContext, product: int, cents: int) -> None:
    if cents < 0:
        raise ConnectionError
    if cents == 100:  # The price changes while it is being pushed.
        await push.dispatch(product, 120)
    pushed.append(cents)


async def handle_id(product: int) -> None: ...


class Price(BaseModel):
    product: int
    cents: int


async def handle_chunk(prices: list[Price]) -> None: ...


push = aj.job("latest:push", unique=REPLACE, retries=1, retry_delay=60)(handle)


@pytest.fixture(autouse=True)
def reset() -> None:
    pushed.clear()


def get_while(job: Any) -> str:
    envelope = job.envelope(7, 1)
    assert envelope.unique.keys() == {"by", "while_", "period", "on_conflict", "max_wait"}  # 0.2.0 rejects any other.
    return str(envelope.unique["while_"])


async def test_payload_that_arrives_during_a_run_is_applied_last(every_url: str) -> None:
    async with JobHarness(push, store=every_url) as harness:
        await push.dispatch(7, 100)
        await harness.drain()
    assert pushed == [100, 120]


@pytest.mark.parametrize(
    ("declared", "dispatched", "expected"),
    [
        (REPLACE, None, "queued"),
        (REPLACE, aj.Unique(["product"], on_conflict="replace", max_wait=5), "queued"),
        (REPLACE, aj.Unique(["cents"], on_conflict="replace"), "active"),
        (REPLACE, aj.Unique(["product"]), "queued"),
        (REPLACE, ACTIVE, "active"),
        (None, REPLACE, "active"),
        (ACTIVE, None, "active"),
        (aj.Unique(["product"]), None, "active"),
        (aj.Unique(on_conflict="replace"), None, "active"),
        (aj.Unique(["product"], on_conflict="replace", period=60), None, "active"),
    ],
)
def test_only_the_rule_of_a_job_keeps_the_latest_by_default(declared: Any, dispatched: Any, expected: str) -> None:
    assert get_while(aj.job("latest:other", unique=declared)(handle).options(unique=dispatched)) == expected


@pytest.mark.slow_variants
@pytest.mark.parametrize("in_tx", [False, True])
@pytest.mark.parametrize("is_retrying", [False, True])
async def test_run_from_before_the_upgrade_is_replaced(every_url: str, is_retrying: bool, in_tx: bool) -> None:
    async with JobHarness(push, store=every_url) as harness:
        old = await push.options(unique=ACTIVE, delay=0 if is_retrying else 60).dispatch(7, -1)
        await push.options(unique=ACTIVE, delay=90, tenant="other").dispatch(7, 3)
        await harness.advance(1)
        for cents in (1, 2):
            if in_tx:
                async with harness.runtime.store.engine.begin() as tx:
                    new = await push.options(tx=tx, delay=5).dispatch(7, cents)
            else:
                new = await push.options(delay=5).dispatch(7, cents)
        await harness.advance(100)
        assert (await new.run()).id == old.id
    assert pushed == [2, 3]


async def test_another_service_replaces_a_waiting_run(every_url: str) -> None:
    reference = aj.JobRef("latest:push", Price, None).options(unique=REPLACE)
    async with JobHarness(push, store=every_url) as harness:
        await push.options(delay=10).dispatch(7, 1)
        await reference.options(delay=5).dispatch(Price(product=7, cents=2))
        await harness.advance(60)
    assert pushed == [2]


def test_options_that_let_older_data_win_are_refused() -> None:
    with pytest.raises(aj.InvalidOption, match=r"expires_in= cannot .* while_='active'"):
        aj.job("latest:other", unique=REPLACE, expires_in=5)(handle)
    with pytest.raises(aj.InvalidOption, match=r"chunk= cannot .* load the latest data"):
        aj.job("latest:other", unique=REPLACE, chunk=aj.Chunk(5))(handle_chunk)
    with pytest.raises(aj.InvalidOption, match="expires_in= cannot"):
        push.options(expires_in=5).envelope(7, 1)
    latest = aj.Unique(["product"], while_="queued", on_conflict="replace")
    with pytest.raises(aj.InvalidOption, match="expires_in= cannot"):
        aj.job("latest:other", expires_in=5)(handle).options(unique=latest).envelope(7, 1)


def test_options_are_allowed_if_older_data_cannot_win() -> None:
    same_payload = aj.Unique(while_="queued", on_conflict="replace")
    for rule in (ACTIVE, same_payload):
        aj.job("latest:other", unique=rule, chunk=aj.Chunk(5))(handle_chunk)
        aj.job("latest:other", unique=rule, expires_in=5)(handle)
    assert aj.job("latest:other", unique=REPLACE, expires_in=5)(handle_id).options(expires_in=9).envelope(7).unique
    assert push.options(unique=False, expires_in=5).envelope(7, 1).expires_in == 5


async def test_dispatch_without_the_delay_performs_the_latest_payload_now(every_url: str) -> None:
    debounced = aj.job("latest:debounced", delay=10, unique=REPLACE)(handle)
    async with JobHarness(debounced, store=every_url) as harness:
        await debounced.dispatch(7, 1)
        await debounced.options(delay=0).dispatch(7, 2)
        await harness.drain()
        assert pushed == [2]
        await harness.advance(60)
    assert pushed == [2]
