"""Claiming the runs of a chunk together."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import Claim, ClaimResult
from actorjobs._model.poison import POISON_CANDIDATE_THRESHOLD
from actorjobs._store.limits import claims
from actorjobs._store.limits.chunks import select_members
from actorjobs._store.sql.limits import ChunkRow
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from tests.store.conformance.features.limits import OTHER, insert_runs
from tests.store.conformance.support import JOB, QUEUE, envelope
from tests.store.limits.support import claim_all, claim_once, start_worker, use_limits
from tests.store.support import write_row

MAX_LENGTH = 16 * 1024 * 1024
"""The documented limit for the payloads of one chunk."""


class Item(BaseModel):
    n: int


def define_chunked(chunk: aj.Chunk, *limits: aj.Concurrency | aj.Rate) -> Definition:
    @aj.job(JOB, queue=QUEUE, chunk=chunk, limits=limits)
    async def perform(items: list[Item]) -> None: ...

    return get_definition(perform)


def list_calls(claims: Sequence[Claim]) -> list[list[str]]:
    return [[run.run_id for run in (claim, *claim.followers)] for claim in claims]


def row(run_id: str, lost_attempts: int = 0, timeout: float | None = None, length: int = 1) -> ChunkRow:
    return ChunkRow(run_id, lost_attempts, timeout, length)


@pytest.mark.parametrize(
    ("rows", "members"),
    [
        pytest.param([], "", id="empty"),
        pytest.param([row("a", lost_attempts=1), row("b")], "a", id="lost leader"),
        pytest.param([row("a"), row("b", lost_attempts=1), row("c")], "ac", id="lost follower"),
        pytest.param([row("a", timeout=5), row("b", length=MAX_LENGTH), row("c", timeout=5)], "ac", id="timeout"),
        pytest.param([row("a"), row("b"), row("c", timeout=5)], "ab", id="timeout of the leader"),
        pytest.param([row("a", length=MAX_LENGTH - 1), row("b"), row("c")], "ab", id="total length"),
        pytest.param([row("a", length=MAX_LENGTH + 1), row("b")], "a", id="large leader"),
    ],
)
def test_runs_share_a_call_only_if_they_are_alike_and_fit(rows: list[ChunkRow], members: str) -> None:
    assert select_members(rows) == list(members)


async def test_chunk_starts_when_it_is_full_or_has_waited(store: Store, clock: VirtualClock) -> None:
    await start_worker(store, job=define_chunked(aj.Chunk(2, wait=5)))
    [oldest] = await insert_runs(store, envelope(tenant="b"))
    await clock.advance(2)
    run_ids = await insert_runs(store, *(envelope(tenant="a") for _ in range(3)), envelope(job=OTHER))
    assert list_calls(await claim_all(store)) == [run_ids[:2], run_ids[3:]]
    assert await claim_once(store) == ClaimResult(claims=(), next_due=3, is_postponed=True)
    await clock.advance(3)
    assert list_calls(await claim_all(store)) == [[oldest]]
    await clock.advance(2)
    assert list_calls(await claim_all(store)) == [run_ids[2:3]]
    assert await claim_once(store) == ClaimResult(claims=())


@pytest.mark.parametrize("limit", [aj.Concurrency(2, key="api"), aj.Rate(2, per=60, key="api")], ids=repr)
async def test_limits_count_calls_instead_of_runs(store: Store, limit: aj.Concurrency | aj.Rate) -> None:
    await start_worker(store, job=define_chunked(aj.Chunk(2), limit))
    run_ids = await insert_runs(store, *(envelope() for _ in range(6)))
    calls = await claim_all(store)
    assert list_calls(calls) == [run_ids[:2], run_ids[2:4]]
    assert [follower.partition_key for claim in calls for follower in claim.followers] == ["", ""]


async def test_poison_candidates_are_claimed_alone_without_waiting(store: Store) -> None:
    await start_worker(store, job=define_chunked(aj.Chunk(3, wait=5)))
    candidate, _ = await insert_runs(store, envelope(), envelope())
    await write_row(store, candidate, lost_attempts=POISON_CANDIDATE_THRESHOLD)
    assert list_calls(await claim_all(store, poison_candidates=True)) == [[candidate]]


async def test_one_claim_takes_a_bounded_number_of_chunks(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(claims, "MAX_CHUNKS", 2)
    await start_worker(store, job=define_chunked(aj.Chunk(2)))
    await insert_runs(store, *(envelope(tenant=tenant) for tenant in "abcd"))
    assert [len((await claim_once(store, limit=limit)).claims) for limit in (1, 100)] == [1, 2]


async def test_outdated_chunk_is_released_with_its_followers(store: Store) -> None:
    await start_worker(store, job=define_chunked(aj.Chunk(2)))
    run_ids = await insert_runs(store, envelope(), envelope())
    use_limits(store, job=define_chunked(aj.Chunk(2), aj.Concurrency(1, key="new")))
    assert list_calls(await claim_all(store)) == [run_ids]


async def test_claim_follows_a_single_chunk(store: Store) -> None:
    await start_worker(store, job=define_chunked(aj.Chunk(2)))
    run_ids = await insert_runs(store, *(envelope() for _ in range(4)))
    assert list_calls(await claim_all(store, include_next_due=False)) == [run_ids[:2], run_ids[2:]]
