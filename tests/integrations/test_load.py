"""Load tests with 200 dispatching and 200 non-dispatching requests per second."""

from __future__ import annotations

from pathlib import Path

import pytest

import actorjobs as aj
from benchmarks.overhead.web import Window, added, measure, serving
from benchmarks.overhead.web_server import FRAMEWORKS

RATE = 200
MAX_MILLISECONDS = 5.0
ROUNDS = 10
MIN_QUIET_WINDOWS = 5
"""The number of quiet windows required. Each has 400 requests of each kind."""


@pytest.mark.long
@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("in_thread", [False, True], ids=["task", "thread"])
async def test_every_acknowledged_dispatch_is_stored(framework: str, in_thread: bool, tmp_path: Path) -> None:
    store = f"sqlite:///{tmp_path}/runs.db"
    async with serving(framework, {"ACTORJOBS_STORE_URL": store}) as url:
        windows = await measure(url, rate=RATE, seconds=1, windows=2, in_thread=in_thread)
    acknowledged = sum(len(window.dispatching) for window in windows) + RATE  # Include the one-second warm-up.
    assert acknowledged == 3 * RATE
    async with aj.Runtime(store=store).client() as client:
        assert (await client.runs.counts()).states[aj.RunState.QUEUED] == acknowledged


@pytest.mark.extended
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_dispatch_adds_little_p99_latency(framework: str, tmp_path: Path) -> None:
    await assert_low_overhead(framework, f"sqlite:///{tmp_path}/runs.db")


@pytest.mark.extended
@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_postgres_dispatch_adds_little_p99_latency(framework: str, postgres_url: str) -> None:
    await assert_low_overhead(framework, postgres_url)


async def assert_low_overhead(framework: str, store: str) -> None:
    """Check the added p99 latency, ignoring windows in which the machine was busy."""
    quiet: list[Window] = []
    async with serving(framework, {"ACTORJOBS_STORE_URL": store}) as url:
        for _ in range(ROUNDS):
            windows = await measure(url, rate=RATE, seconds=2, windows=5)
            quiet += [window for window in windows if window.is_quiet]
            if len(quiet) >= MIN_QUIET_WINDOWS:
                break
    if len(quiet) < MIN_QUIET_WINDOWS:
        pytest.skip(f"The machine is busy. Only {len(quiet)} of {5 * ROUNDS} windows were quiet.")
    milliseconds = added(quiet, 0.99)
    print(f"{framework}: a dispatch adds {milliseconds:.2f} ms to the p99")
    assert milliseconds <= MAX_MILLISECONDS
