"""A finished run hands its limit keys over to the next run without a poll.

A worker on a virtual clock polls only when the clock settles, and gets no notifications
from another runtime. A missed wake-up therefore makes these tests time out.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._brokers.notifier import Notifier
from tests.support.waiting import until

SHARED = aj.Concurrency(1, key="shared")
UNRELATED = aj.Concurrency(9)


class Application:
    """A job in each of the queues `a` and `b`, whose runs finish when the test allows it."""

    worker: aj.Runtime
    client: aj.Runtime

    def __init__(self, url: str) -> None:
        self.url = url
        self.clock = aj.VirtualClock()
        self.started: list[str] = []
        self.may_finish = defaultdict[str, asyncio.Event](asyncio.Event)

    @asynccontextmanager
    async def open(self, a: Any, b: Any, **options: Any) -> AsyncGenerator[None]:
        async def handler(name: str, account: int) -> None:
            if name == "failing":
                raise ConnectionError
            self.started.append(name)
            await self.may_finish[name].wait()

        self.jobs = {
            queue: aj.job(f"handover:{queue}", queue=queue, limits=limits, retry=aj.Retry(attempts=1))(handler)
            for queue, limits in {"a": a, "b": b}.items()
        }
        options |= {"store": self.url, "clock": self.clock, "jobs": list(self.jobs.values()), "grace": 0}
        async with aj.Runtime(**options) as self.worker, aj.Runtime(**options).client() as self.client:
            try:
                yield
            finally:
                for event in self.may_finish.values():
                    event.set()

    async def dispatch(self, job: str, name: str, **options: Any) -> None:
        """Dispatch a run without waking the worker."""
        with self.client.override():
            await self.jobs[job].options(tenant="acme", **options).dispatch(name, 7)

    async def check_handover(self, job: str, *, is_seen: bool, **options: Any) -> None:
        """Check that two runs follow a run of job `a`, whether or not a claim has found them blocked."""
        await self.dispatch("a", "first")
        await self.clock.settle()
        await self.dispatch(job, "second", **options)
        await self.dispatch(job, "third", **options)
        if is_seen:
            await self.clock.settle()
        assert self.started == ["first"]
        for name in ("first", "second", "third"):
            self.may_finish[name].set()
        await until(lambda: len(self.started) == 3)


@pytest.fixture
def app(every_url: str, monkeypatch: pytest.MonkeyPatch) -> Application:
    # As in production, a claim that takes a single run is not followed by another.
    monkeypatch.setattr(Notifier, "has_recent_poll", lambda *_: True)
    return Application(every_url)


@pytest.fixture(params=[False, pytest.param(True, marks=pytest.mark.slow)], ids=["unseen", "seen"])
def is_seen(request: pytest.FixtureRequest) -> bool:
    return request.param


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", ["a", "b"])
@pytest.mark.parametrize(
    "limit", [SHARED, aj.Concurrency(1, by="account", key="account"), aj.Ordered(by="account")], ids=repr
)
async def test_limit_of_jobs(app: Application, limit: Any, job: str, is_seen: bool) -> None:
    async with app.open(limit, limit):
        await app.check_handover(job, is_seen=is_seen)


async def test_limit_of_a_queue(app: Application, is_seen: bool) -> None:
    async with app.open(SHARED, [], queues={"b": aj.Queue(limit=SHARED)}):
        await app.check_handover("b", is_seen=is_seen)


async def test_probe_of_a_breaker(app: Application, is_seen: bool) -> None:
    breaker = aj.Breaker(after=1, of=1, pause=60, key="provider")
    async with app.open(breaker, breaker):
        await app.dispatch("a", "failing")
        await app.clock.advance(61)
        await app.check_handover("b", is_seen=is_seen)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("key", "job"), [("tenant=acme", "b"), ("tenant", "b"), ("api", "b"), ("queue=a", "a"), ("job=handover:a", "a")]
)
async def test_limit_of_an_operator(app: Application, key: str, job: str, is_seen: bool) -> None:
    rate = aj.Rate(100, per=1, key="api")
    async with app.open(rate, rate):
        await app.worker.limits.set(key, concurrency=1)
        await app.check_handover(job, is_seen=is_seen)


async def test_operator_extends_a_tenant_limit_to_other_jobs(app: Application, is_seen: bool) -> None:
    async with app.open(aj.Concurrency(5, by="tenant"), UNRELATED):
        await app.worker.limits.set("tenant=acme", concurrency=1)
        await app.check_handover("b", is_seen=is_seen)


async def test_run_in_a_queue_that_does_not_declare_its_key(app: Application) -> None:
    async with app.open(SHARED, UNRELATED):
        await app.check_handover("a", is_seen=True, queue="b")


@pytest.mark.parametrize("action", ["cancel", "delete"])
async def test_head_of_an_order_is_removed_in_the_same_process(app: Application, action: str) -> None:
    order = aj.Ordered(by="account")
    async with app.open(order, order):
        await app.worker.queues.pause("a")
        await app.dispatch("a", "first")
        await app.dispatch("b", "second")
        await app.clock.settle()
        assert app.started == []
        [head] = await app.worker.runs.list(queue="a")
        await getattr(app.worker.runs, action)(head.id)
        await until(lambda: app.started == ["second"])
