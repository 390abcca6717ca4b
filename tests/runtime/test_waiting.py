"""Each wait for a run in another process has its own backoff, and waits share their queries."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import aclosing
from functools import partial

import pytest

import actorjobs as aj
from actorjobs._admin import batches
from actorjobs._engine import results
from actorjobs._store.admin.runs import RunStore
from actorjobs._support.pacing import MAX_POLL_INTERVAL, MIN_POLL_INTERVAL, next_poll_time
from actorjobs._worker.streams import reader
from tests.support.waiting import TIMEOUT_SECONDS, until

YEAR = 365 * 86400.0


@aj.job("waiting:noop")
async def noop() -> None: ...


@pytest.fixture
def polls(monkeypatch: pytest.MonkeyPatch) -> list[Sequence[str]]:
    """The run IDs of each finished poll."""
    seen: list[Sequence[str]] = []
    states = RunStore.states

    async def record(self: RunStore, run_ids: Sequence[str]) -> Mapping[str, aj.RunState]:
        found = await states(self, run_ids)
        seen.append(run_ids)
        return found

    monkeypatch.setattr(RunStore, "states", record)
    return seen


async def consume(items: AsyncIterator[object]) -> None:
    async for _ in items:
        pass


def list_poll_times(since: float, until: float) -> list[float]:
    times = [next_poll_time(since, since)]
    while times[-1] < until:
        times.append(next_poll_time(since, times[-1]))
    return times


def test_interval_grows_with_the_age_of_the_wait() -> None:
    times = list_poll_times(0, 10)
    assert times[0] == MIN_POLL_INTERVAL
    assert times[-1] - times[-2] == MAX_POLL_INTERVAL
    assert sum(at <= 1 for at in times) == 16


def test_waits_of_different_ages_poll_at_the_same_times() -> None:
    times = {at for number in range(1000) for at in list_poll_times(number / 1000, 3)}
    assert len(times) < 300
    assert sorted(at for at in times if at > 2) == [2.25, 2.5, 2.75, 3]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["result", "events", "stream", "batch"])
async def test_old_wait_does_not_delay_a_new_one(
    sqlite_url: str, polls: list[Sequence[str]], monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    # At its longest interval, no wait would ever poll.
    monkeypatch.setattr(results, "next_poll_time", partial(next_poll_time, max_interval=YEAR))
    for module, name in ((batches, "EVENT_POLL_SECONDS"), (reader, "POLL_SECONDS")):
        monkeypatch.setattr(module, name, YEAR)
    async with aj.Runtime(store=sqlite_url, jobs=[noop]).client() as client, asyncio.timeout(TIMEOUT_SECONDS):
        slow = await noop.options(delay=3600).dispatch()
        old = asyncio.create_task(client._session._results.wait_until_finished(slow.id, None, since=-YEAR))
        async with client.batch("one") as batch:
            run = await batch.dispatch(noop)
        waits = {
            "result": lambda: client.runs.wait(run.id),
            "events": lambda: consume(client.runs.events(run.id)),
            "stream": lambda: consume(client.runs.read_stream(run.id)),
            "batch": lambda: consume(client.batches.events(batch.id)),
        }
        new = asyncio.create_task(waits[kind]())
        async with aj.Runtime(store=sqlite_url, jobs=[noop]):
            await new
        old.cancel()
    assert not any(slow.id in poll for poll in polls)


@pytest.mark.slow
async def test_thousand_waits_share_their_polls(sqlite_url: str, polls: list[Sequence[str]]) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[noop]).client() as client, asyncio.TaskGroup() as group:
        handles = await client.dispatch_many(noop.envelopes([{}] * 1000))
        waits = [group.create_task(handle.result()) for handle in handles]
        await until(lambda: any(len(poll) == 1000 for poll in polls))
        for wait in waits:
            wait.cancel()


async def test_watchers_of_a_batch_share_their_polls(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[noop]).client() as client:
        async with client.batch("one") as batch:
            await batch.dispatch(noop)

        async def get_first_state() -> aj.types.BatchInfo:
            async with aclosing(client.batches.events(batch.id)) as states:
                return await anext(states)

        states = await asyncio.gather(*(get_first_state() for _ in range(100)))
    assert all(state is states[0] for state in states)
