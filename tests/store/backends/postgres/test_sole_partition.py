"""PostgreSQL's claim in one round trip, for a queue whose due runs share their concurrency limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import pytest
from sqlalchemy import delete, select, text, update

import actorjobs as aj
from actorjobs._jobs.options.limits import Rule
from actorjobs._store.schema.tables import limit_keys, runs
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.features.limits import OTHER, claim_runs, insert_runs, set_limits
from tests.store.conformance.support import OWNER, envelope
from tests.store.conformance.support import insert_runs as insert_unpartitioned_runs
from tests.store.databases import opening

LIMIT = aj.Concurrency(3, key="api")


@pytest.fixture(params=["on", pytest.param("off", marks=pytest.mark.long)])
async def store(postgres_url: str, request: pytest.FixtureRequest) -> AsyncGenerator[Store]:
    """Yield a store that has claimed one of five runs, and has therefore seen the partition."""
    async with opening(f"{postgres_url}?prepared_statements={request.param}") as open_store:
        store = await set_limits(await open_store("default", VirtualClock()), LIMIT)
        await insert_runs(store, *(envelope(tenant="acme") for _ in range(5)))
        await claim_runs(store, 1)
        yield store


async def override(store: Store, key: str, rule: Rule) -> None:
    """Store an override, and apply it as a poll would."""
    await store.limits.set(key, lambda _: rule)
    store.limits.partitions.settings = {key: rule}


@pytest.mark.parametrize("change", ["locked", "deleted"])
async def test_claim_counts_runs_that_started_while_it_waited(store: Store, change: str) -> None:
    is_blocking = text("SELECT 1 FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))")
    async with store.engine.begin() as other:
        await other.execute(select(limit_keys).with_for_update() if change == "locked" else delete(limit_keys))
        waiting = select(runs.c.id).where(runs.c.state == "queued").limit(1).scalar_subquery()
        await other.execute(update(runs).where(runs.c.id == waiting).values(state="running", claimed_by=OWNER))
        claiming = asyncio.create_task(claim_runs(store))
        while not claiming.done() and not await other.scalar(is_blocking):
            pass
    assert len([*await claiming, *await claim_runs(store)]) == 1
    async with store.engine.connect() as connection:
        assert await connection.scalar(select(limit_keys.c.name)) == "api"


async def test_key_that_stays_locked_is_skipped(store: Store) -> None:
    async with store.engine.begin() as other:
        await other.execute(select(limit_keys).with_for_update())
        assert await claim_runs(store) == []
    assert len(await claim_runs(store)) == 2


@pytest.mark.parametrize("accept", [insert_runs, insert_unpartitioned_runs])
async def test_run_with_higher_priority_goes_first(store: Store, accept: Any) -> None:
    urgent = await accept(store, envelope(priority=9))
    assert [claim.run_id for claim in await claim_runs(store, 1)] == urgent


async def test_exhausted_limit_does_not_hide_other_partitions(store: Store) -> None:
    assert len(await claim_runs(store)) == 2
    assert await claim_runs(store) == []
    unlimited = await insert_runs(store, envelope(job=OTHER, priority=0))
    assert [claim.run_id for claim in await claim_runs(store)] == unlimited


@pytest.mark.parametrize(
    ("key", "rule", "expected"),
    [
        ("api", Rule(concurrency=2), 1),
        ("api", Rule(rate=(1, 60.0)), 1),
        ("api", Rule(is_paused=True), 0),
        ("tenant=acme", Rule(is_paused=True), 0),
        ("job", Rule(is_paused=True), 0),
    ],
)
async def test_override_applies_to_next_claim(store: Store, key: str, rule: Rule, expected: int) -> None:
    await override(store, key, rule)
    assert len(await claim_runs(store)) == expected


async def test_run_of_job_with_other_limits_is_reassigned(store: Store) -> None:
    partition_key = store.limits.partitions.assign(envelope()).partition_key
    [moved] = await insert_unpartitioned_runs(store, envelope(job=OTHER, partition_key=partition_key))
    await override(store, "api", Rule(concurrency=10))
    assert len([*await claim_runs(store), *await claim_runs(store)]) == 5
    assert (await store.runs.get(moved)).limits == ()
