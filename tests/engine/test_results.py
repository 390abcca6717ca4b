"""The wake-ups and polls for callers that wait for a run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine import results as results_module
from actorjobs._engine.results import Results
from actorjobs._model.run import Observation, RunState
from actorjobs._support.pacing import MAX_POLL_INTERVAL, MIN_POLL_INTERVAL
from actorjobs.errors import NoRuntime
from tests.store.conformance.support import build_settlement, row_to_claim
from tests.support.engine import SettlingClock


class Waits:
    """`Results` on a store that holds only states, and on a clock that replaces real time."""

    def __init__(self, real_time: SettlingClock) -> None:
        self.real_time = real_time
        self.runtime_clock = SettlingClock()
        self.stored = dict.fromkeys("abcd", RunState.RUNNING)
        self.failed_dependencies: set[str] = set()
        self.queries: list[list[str]] = []
        self.requests: list[list[str]] = []
        self.is_available = True
        self.stops = 0
        self.can_stop = True
        self.callers: list[asyncio.Task[bool]] = []
        store: Any = self
        store.runs = self
        store.graph = self
        store.result_signals = self
        self.results = Results(store, self.runtime_clock)

    async def states(self, run_ids: Sequence[str]) -> dict[str, RunState]:
        self.queries.append(list(run_ids))
        if not self.is_available:
            raise aj.StoreUnavailable("The connection was refused.")
        return self.stored

    async def find_failed(self, run_ids: Sequence[str]) -> set[str]:
        assert run_ids
        return self.failed_dependencies.intersection(run_ids)

    async def request(self, run_ids: Sequence[str], _on_signal: object) -> None:
        self.requests.append(list(run_ids))

    async def stop_listening(self) -> bool:
        self.stops += 1
        return self.can_stop

    def signal(self, run_id: str) -> None: ...

    async def start(self, run_id: str, timeout: float | None = None, **options: float) -> asyncio.Task[bool]:
        wait = asyncio.create_task(self.results.wait_until_finished(run_id, timeout, **options))
        self.callers.append(wait)
        await self.real_time.settle()
        return wait

    async def poll(self) -> None:
        await self.real_time.advance(MAX_POLL_INTERVAL)


@pytest.fixture
async def waits(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Waits]:
    real_time = SettlingClock()
    real_time.replace_real_time(monkeypatch, results_module)
    waits = Waits(real_time)
    waits.results.start()
    await real_time.settle()
    yield waits
    for caller in waits.callers:
        caller.cancel()
    await waits.results.close()


async def test_final_settlement_wakes_all_callers_of_its_run_without_a_query(waits: Waits) -> None:
    callers = [await waits.start(run_id) for run_id in "aab"]
    for state in (RunState.RETRYING, None):
        waits.results.settled(build_settlement(row_to_claim("b")), state)
    waits.results.settled(build_settlement(row_to_claim("a")), RunState.DEAD_LETTERED)
    await waits.real_time.settle()
    assert (callers[0].result(), callers[1].result(), callers[2].done(), waits.queries) == (True, True, False, [])


@pytest.mark.parametrize("event", ["canceled", "dead_lettered", "expired", "deleted", "cancel_requested"])
async def test_only_a_change_that_finishes_the_run_wakes_its_caller(waits: Waits, event: str) -> None:
    caller = await waits.start("a")
    waits.results.changed(Observation(event=event, at=waits.real_time.now(), run_id="a"))
    await waits.real_time.settle()
    assert caller.done() is (event != "cancel_requested")


async def test_one_query_finds_the_finished_deleted_and_blocked_runs(waits: Waits) -> None:
    waits.stored |= {"a": RunState.SUCCEEDED, "b": RunState.SCHEDULED, "c": RunState.SCHEDULED}
    waits.failed_dependencies = {"b", "d"}
    callers = {run_id: await waits.start(run_id) for run_id in ("a", "b", "c", "d", "deleted")}
    await waits.poll()
    assert [run_id for run_id, caller in callers.items() if caller.done()] == ["a", "b", "deleted"]
    await waits.poll()
    assert waits.queries == [list(callers), ["c", "d"]]


async def test_polls_continue_after_an_outage(waits: Waits, caplog: pytest.LogCaptureFixture) -> None:
    caller = await waits.start("deleted")
    waits.is_available = False
    await waits.poll()
    assert not caller.done()
    waits.is_available = True
    await waits.poll()
    assert (caller.result(), caplog.messages) == (True, [])


async def test_polls_back_off_but_a_new_wait_is_polled_early(waits: Waits) -> None:
    await waits.start("a")
    await waits.real_time.advance(10)
    await waits.start("b", since=waits.real_time.monotonic() - 10)
    await waits.start("c")
    await waits.real_time.advance(MIN_POLL_INTERVAL)
    assert waits.queries == [["a"], ["c"]]
    await waits.real_time.advance(MAX_POLL_INTERVAL - MIN_POLL_INTERVAL)
    assert sorted(waits.queries[-1]) == ["a", "b", "c"]


async def test_only_a_long_wait_requests_a_signal_and_only_once(waits: Waits) -> None:
    callers = [await waits.start(run_id) for run_id in "aab"]
    await waits.real_time.advance(MIN_POLL_INTERVAL)
    assert (waits.queries, waits.requests) == ([["a", "b"]], [])
    await waits.poll()
    await waits.poll()
    assert waits.requests == [["a", "b"]]
    callers[-1].cancel()
    await waits.poll()
    await waits.start("b")
    await waits.poll()
    assert waits.requests == [["a", "b"], ["b"]]


async def test_run_is_polled_at_the_pace_of_its_latest_wait(waits: Waits) -> None:
    await waits.real_time.advance(MAX_POLL_INTERVAL - MIN_POLL_INTERVAL)
    await waits.start("a")
    await waits.start("a", since=0)
    for _ in range(2):
        await waits.real_time.advance(MIN_POLL_INTERVAL)
    assert waits.queries == [["a"], ["a"]]


@pytest.mark.parametrize("clock_name", ["real_time", "runtime_clock"])
async def test_timeout_on_either_clock_ends_only_its_own_wait(waits: Waits, clock_name: str) -> None:
    impatient = await waits.start("a", 5)
    patient = await waits.start("a")
    await getattr(waits, clock_name).advance(4.75)
    assert not impatient.done()
    await getattr(waits, clock_name).advance(0.25)
    assert (impatient.result(), patient.done()) == (False, False)
    waits.results.settled(build_settlement(row_to_claim("a")), RunState.SUCCEEDED)
    await waits.real_time.settle()
    assert patient.result()


async def test_run_is_no_longer_polled_without_a_caller(waits: Waits) -> None:
    caller = await waits.start("a")
    caller.cancel()
    await waits.poll()
    assert waits.queries == []


async def test_wait_that_starts_just_after_a_wake_up_is_kept(waits: Waits) -> None:
    settlement = build_settlement(row_to_claim("a"))
    await waits.start("a")
    waits.results.settled(settlement, RunState.DEAD_LETTERED)
    caller = await waits.start("a")
    waits.results.settled(settlement, RunState.SUCCEEDED)
    await waits.real_time.settle()
    assert caller.result()


async def test_closing_fails_pending_and_later_waits(waits: Waits) -> None:
    pending = await waits.start("a")
    await waits.results.check_can_wait()
    await waits.results.close()
    later = await waits.start("a")
    assert (type(pending.exception()), type(later.exception())) == (NoRuntime, NoRuntime)
    assert "actorjobs-results" not in {task.get_name() for task in asyncio.all_tasks()}
    with pytest.raises(NoRuntime):
        await waits.results.check_can_wait()


async def test_slow_search_for_failed_dependencies_is_repeated_less_often(
    waits: Waits, monkeypatch: pytest.MonkeyPatch
) -> None:
    find_failed = waits.find_failed
    searches: list[Sequence[str]] = []

    async def search_slowly(run_ids: Sequence[str]) -> set[str]:
        searches.append(run_ids)
        await waits.real_time.sleep(MAX_POLL_INTERVAL)
        return await find_failed(run_ids)

    monkeypatch.setattr(waits, "find_failed", search_slowly)
    waits.stored["a"] = RunState.SCHEDULED
    wait = await waits.start("a")
    for _ in range(10):
        await waits.poll()
    assert len(searches) == 1

    waits.failed_dependencies.add("a")
    for _ in range(5):
        await waits.poll()
    assert wait.result()


async def test_listening_stops_after_the_last_wait_as_soon_as_it_can(waits: Waits) -> None:
    caller = await waits.start("a")
    await waits.real_time.advance(2 * results_module.LISTEN_SECONDS)
    caller.cancel()
    await waits.poll()
    await waits.poll()
    assert waits.stops == 0

    for can_stop, stops in [(False, 1), (True, 2), (True, 2)]:
        waits.can_stop = can_stop
        await waits.real_time.advance(results_module.LISTEN_SECONDS)
        assert waits.stops == stops
