"""Limits: runs wait in lanes until every limit of their keys lets them start."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any

import actorjobs as aj
from actorjobs._jobs import Partitions, Rule, get_definition
from actorjobs._jobs.options.queue import Queue
from actorjobs._model.claims import Claim, ClaimRequest
from actorjobs._model.run import Envelope, Outcome
from actorjobs._store import Store
from tests.store.conformance.support import (
    JOB,
    OWNER,
    QUEUE,
    StoreSetting,
    Travel,
    end,
    ending,
    envelope,
    run_id,
    settle,
    take,
    worker,
)
from tests.store.conformance.support import accepted as plainly_accepted

OTHER = "suite:other"


def partitions(*limits: Any, **queue: Any) -> Partitions:
    """The limits of the suite's job, and the options of its queue."""

    @aj.job(JOB, queue=QUEUE, limits=limits or None)
    async def limited(n: int = 0, customer_id: int | None = None) -> None: ...

    @aj.job(OTHER, queue=QUEUE)
    async def free() -> None: ...

    return Partitions({JOB: get_definition(limited), OTHER: get_definition(free)}, {QUEUE: Queue(**queue)})


async def limited(store: Store, *limits: Any, **queue: Any) -> Store:
    """The store in a worker that knows these limits."""
    store.limits.partitions = partitions(*limits, **queue)
    if OWNER not in {one.id for one in await store.workers.list()}:
        await store.workers.register(worker(OWNER))
    return store


async def accepted(store: Store, *envelopes: Envelope) -> list[str]:
    return await plainly_accepted(store, *(store.limits.partitions.assign(one) for one in envelopes))


async def claimed(store: Store, limit: int = 100, **fields: Any) -> list[Claim]:
    jobs = {JOB: 1, OTHER: 1}
    return await take(store, **{"jobs": jobs, "limit": limit, "partitioned": True} | fields)


def of(customer: int | None, **fields: Any) -> Envelope:
    return envelope(payload={"customer_id": customer}, **fields)


def customers(claims: Sequence[Claim]) -> dict[str, int]:
    return dict(Counter(one.payload.removeprefix('{"customer_id":').removesuffix("}") for one in claims))


class Limiting(StoreSetting):
    async def test_so_many_of_a_key_work_at_once(self, store: Store) -> None:
        await limited(store, aj.Concurrency(2, by="customer_id"))
        await accepted(store, *(of(customer) for customer in (1, 1, 1, 1, 2, 2, 2, None, None, None)))
        first = await claimed(store)
        assert customers(first) == {"1": 2, "2": 2, "null": 3}
        assert await claimed(store) == []
        await end(store, next(one for one in first if one.payload == '{"customer_id":1}'))
        assert customers(await claimed(store)) == {"1": 1}
        assert (await store.runs.get(first[1].run_id)).limits == ("customer_id=1",)

    async def test_a_run_that_is_tried_again_waits_in_line_again(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Concurrency(1, key="one"))
        await accepted(store, envelope(), envelope())
        [first] = await claimed(store)
        await settle(store, ending(first, Outcome.FAILED, delay=10))
        [second] = await claimed(store)
        assert second.run_id != first.run_id
        await travel(20)
        assert await claimed(store) == []
        await end(store, second)
        assert [one.run_id for one in await claimed(store)] == [first.run_id]

    async def test_several_stores_at_once_never_exceed_it(self, store: Store, twin: Store) -> None:
        for one in (store, twin):
            await limited(one, aj.Concurrency(3, key="all"), aj.Concurrency(1, by="customer_id"))
        await accepted(store, *(of(number % 5) for number in range(60)))
        done = 0
        while done < 60:
            groups = await asyncio.gather(*(claimed(one, 10) for one in (store, twin) for _ in range(3)))
            claims = [claim for group in groups for claim in group]
            assert 1 <= len(claims) <= 3
            assert max(customers(claims).values()) == 1
            await settle(store, *map(ending, claims))
            done += len(claims)

    async def test_so_many_start_in_any_period(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Rate(5, per=10, key="api"))
        await accepted(store, *(envelope() for _ in range(12)))
        assert len(await claimed(store, 2)) == 2
        await travel(6)
        assert len(await claimed(store)) == 3
        await travel(3.9)
        assert await claimed(store) == []
        await travel(0.2)
        assert len(await claimed(store)) == 2  # those of the first two are ten seconds ago
        await travel(6)
        assert len(await claimed(store)) == 3

    async def test_next_due_tells_when_a_rate_allows_more(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Rate(1, per=10, key="api"))
        await accepted(store, envelope(), envelope())
        request: dict[str, Any] = {"queue": QUEUE, "jobs": {JOB: 1}, "limit": 5, "partitioned": True}
        await take(store, **request)
        await travel(4)
        [answer] = await store.attempts.claim_due([ClaimRequest(**request)], OWNER)
        assert answer.next_due is not None
        assert 5.9 < answer.next_due < 6.1

    async def test_a_breaker_pauses_what_fails_and_lets_one_run_try(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Breaker(key="api", after=3, of=4, pause=60))
        await accepted(store, *(envelope(max_attempts=1) for _ in range(20)))
        outcomes = [Outcome.FAILED, Outcome.SUCCEEDED, Outcome.TIMED_OUT, Outcome.FAILED]
        for claim, outcome in zip(await claimed(store, 4), outcomes, strict=True):
            await settle(store, ending(claim, outcome))
        assert await claimed(store) == []
        await travel(59)
        assert await claimed(store) == []
        await travel(2)
        [probe] = await claimed(store)
        assert await claimed(store) == []
        await settle(store, ending(probe, Outcome.FAILED))
        assert await claimed(store) == []
        await travel(61)
        [probe] = await claimed(store)
        await settle(store, ending(probe))
        assert len(await claimed(store)) == 14
        runs = await store.runs.list(aj.RunFilter(), limit=100, cursor=None)
        assert max(run.attempt for run in runs) == 1

    async def test_only_the_trial_decides_about_a_breaker(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Breaker(key="api", after=3, of=4, pause=60))
        await accepted(store, *(envelope(max_attempts=1) for _ in range(20)))
        good, bad, *others = await claimed(store, 5)  # these two take long
        for claim in others:
            await settle(store, ending(claim, Outcome.FAILED))
        await travel(61)
        [trial] = await claimed(store)
        for claim, outcome in ((good, Outcome.SUCCEEDED), (bad, Outcome.FAILED)):
            await settle(store, ending(claim, outcome))
            assert await claimed(store) == []
        await travel(61)  # the trial takes long, too, or its worker is gone
        [trial] = await claimed(store)
        await settle(store, ending(trial))
        assert len(await claimed(store)) == 13

    async def test_what_has_no_limit_goes_on(self, store: Store) -> None:
        await limited(store, aj.Concurrency(1, key="one"))
        await accepted(store, *(envelope() for _ in range(50)))
        [free] = await accepted(store, envelope(job=OTHER, payload={}))
        assert free in {one.run_id for one in await claimed(store, 5)}

    async def test_the_highest_priority_goes_first(self, store: Store) -> None:
        await limited(store, aj.Concurrency(100, by="customer_id"))
        await accepted(store, *(of(number, priority=number % 10) for number in range(40)))
        taken: list[int] = []
        for _ in range(10):
            taken += [one.priority for one in await claimed(store, 4)]
        assert taken == sorted(taken, reverse=True)

    async def test_a_queue_has_a_limit_for_all_its_jobs(self, store: Store) -> None:
        await limited(store, limit=[aj.Concurrency(3)])
        await accepted(store, *(envelope(job=job, payload={}) for job in (JOB, OTHER) * 3))
        assert len(await claimed(store)) == 3

    async def test_shares_are_fair_and_weighted(self, store: Store) -> None:
        await limited(store, fair_by="tenant", weights={"big": 3})
        await accepted(store, *(envelope(tenant=tenant) for tenant in ["a"] * 40 + ["big"] * 40))
        served = Counter[str | None]()
        for _ in range(5):
            served.update(one.tenant for one in await claimed(store, 4))
        assert served == {"a": 5, "big": 15}
        await accepted(store, envelope(tenant="late"))
        assert "late" in {one.tenant for one in await claimed(store, 4)}

    async def test_more_lanes_than_one_claim_looks_at_all_get_their_turn(self, store: Store) -> None:
        await limited(store, aj.Concurrency(1, by="customer_id"))
        await accepted(store, *(of(number % 60) for number in range(120)))
        seen = Counter[str]()
        while seen.total() < 120:
            claims = await claimed(store, 4)
            seen.update(customers(claims))
            await settle(store, *map(ending, claims))
        assert set(seen.values()) == {2}
        assert len(seen) == 60

    async def test_runs_that_were_dispatched_without_limits_get_them(self, store: Store) -> None:
        await plainly_accepted(store, *(of(1) for _ in range(4)))
        await limited(store, aj.Concurrency(2, by="customer_id"))
        assert len(await claimed(store)) == 2

    async def test_runs_that_wait_get_their_shares_when_a_queue_becomes_fair(self, store: Store) -> None:
        await limited(store, aj.Concurrency(9, key="all"))
        await accepted(store, *(envelope(tenant="a") for _ in range(30)), envelope(tenant="b"))
        await limited(store, aj.Concurrency(9, key="all"), fair_by="tenant")
        served = [await claimed(store, 2) for _ in range(3)]
        assert "b" in {one.tenant for claims in served for one in claims}

    async def test_new_limits_hold_for_runs_that_wait_for_others(self, store: Store) -> None:
        await limited(store, aj.Concurrency(9, key="first"))
        await accepted(store, *(of(1) for _ in range(4)))
        await limited(store, aj.Concurrency(9, key="first"), aj.Concurrency(2, by="customer_id"))
        assert sum([len(await claimed(store)) for _ in range(3)]) == 2
        await limited(store)
        assert await claimed(store) == []  # without limits, runs leave their lanes
        assert len(await claimed(store, partitioned=False)) == 2

    async def test_operators_limit_a_tenant_that_no_job_names(self, store: Store) -> None:
        await limited(store)
        known = store.limits.partitions
        await store.limits.set("tenant=acme", lambda _: Rule(is_paused=True), "unpaid")
        known.settings = (await store.queues.poll(OWNER, [])).limits
        assert known.settings == {"tenant=acme": Rule(is_paused=True)}
        held, _ = await accepted(store, envelope(tenant="acme"), envelope(tenant="other"))
        assert [one.tenant for one in await claimed(store)] == ["other"]
        [use] = await store.limits.usage()
        assert (use.key, use.is_full, use.waiting, use.reason) == ("tenant=acme", True, 1, "unpaid")
        assert (await store.runs.get(held)).limits == ("tenant=acme",)
        [full] = await store.limits.exhausted(["tenant=acme", "queue=free"])
        assert (full.key, full.reason) == ("tenant=acme", "unpaid")
        await store.limits.set("tenant=acme", lambda _: Rule())
        known.settings = (await store.queues.poll(OWNER, [])).limits
        assert await claimed(store) == []
        assert [one.run_id for one in await claimed(store, partitioned=False)] == [held]

    async def test_a_dead_workers_runs_count_until_they_are_rescued(self, store: Store) -> None:
        await limited(store, aj.Concurrency(1, key="one"))
        await accepted(store, envelope(), envelope())
        [lost] = await claimed(store)
        [info] = await store.workers.list()
        await store.workers.declare_dead([info])
        assert await claimed(store, owner="worker-2") == []
        [found] = await store.attempts.lost(10)
        await settle(store, ending(found, Outcome.LOST))
        assert lost.run_id == found.run_id
        assert len(await claimed(store, owner="worker-2")) == 1

    async def test_runs_that_were_lost_twice_keep_to_their_limits(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Concurrency(1, key="one"))
        await accepted(store, envelope(max_attempts=10), envelope(max_attempts=10))
        for _ in range(4):
            [claim] = await claimed(store)
            await settle(store, ending(claim, Outcome.LOST))
            await travel(100)
        assert await claimed(store) == []
        [suspect] = await claimed(store, poison_candidates=True, limit=1)
        assert await claimed(store, poison_candidates=True, limit=1) == []
        await end(store, suspect)
        assert len(await claimed(store, poison_candidates=True, limit=1)) == 1

    async def test_keys_that_nobody_uses_are_forgotten(self, store: Store, travel: Travel) -> None:
        await limited(store, aj.Rate(1, per=1, key="api"))
        for _ in range(2):
            await accepted(store, envelope())
            assert len(await claimed(store)) == 1
            await travel(40 * 86400)
            await store.retention.purge({}, 10)

    async def test_a_paused_queue_starts_nothing(self, store: Store) -> None:
        await limited(store, aj.Concurrency(1, key="one"))
        await accepted(store, envelope())
        await store.queues.set(QUEUE, is_paused=True)
        assert await claimed(store) == []
        await store.queues.set(QUEUE, is_paused=False)
        assert len(await claimed(store)) == 1

    async def test_a_repeated_dispatch_takes_no_second_place(self, store: Store) -> None:
        await limited(store, aj.Concurrency(2, key="two"))
        one = store.limits.partitions.assign(envelope(id=run_id()))
        await plainly_accepted(store, one)
        [again] = await store.dispatches.insert([one])
        assert isinstance(again, aj.Accepted)
        assert again.existing
        assert len(await claimed(store)) == 1
