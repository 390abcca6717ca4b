"""Check random chunked workloads against a model in which every run is performed alone.

However the runs are grouped, and wherever their actor lives, each must end as it would
have on its own.
"""

from __future__ import annotations

import os
from pathlib import Path
from random import Random

import pytest

import actorjobs as aj
from tests.features.chunked_jobs import InClass, Item, Model, in_thread, on_loop

STATE_WHEN_ALONE = {"": "succeeded", "log": "succeeded", "cancel": "canceled"}
"""The final state by action. Every other action dead-letters its run."""
FAULTS = ["log", "own", "raise", "fail", "cancel", "skip"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("isolation", [None, "process"])
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.long)])
async def test_runs_end_as_they_would_alone(
    every_url: str, seed: int, isolation: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("ACTOR_EVENTS", str(tmp_path / "events"))
    rng = Random(seed)
    jobs = [on_loop, in_thread, InClass]
    queue = aj.Queue(2, actor=Model, isolation=isolation, limit=aj.Concurrency(1, by="tenant"))
    runtime = aj.Runtime(store=every_url, jobs=jobs, queues={"default": queue}, grace=0)
    actions = [""] * 20 + FAULTS + (["exit"] if isolation else [])
    envelopes = [
        rng.choice(jobs).envelope(
            Item(n=n, action=rng.choice(actions)),
            tenant=rng.choice(["a", None]),
            retry=aj.Retry(rng.randint(1, 2), aj.Fixed(0)),
        )
        for n in range(80)
    ]
    async with runtime:  # Deploy in the middle of the work.
        handles = await runtime.dispatch_many(envelopes)
        await runtime.runs.wait(rng.choice(handles).id, 100)
    async with runtime:
        runs = [await runtime.runs.wait(handle.id, 100) for handle in handles]

    assert [run.state for run in runs] == [STATE_WHEN_ALONE.get(run.payload["action"], "dead_lettered") for run in runs]
    assert max(len(run.result["chunk"]) for run in runs if run.result) == 4
    for run in filter(lambda run: run.result, runs):
        assert (run.result["n"], run.result["tenant"]) == (run.payload["n"], run.tenant)
        assert {(runs[n].job, runs[n].tenant) for n in run.result["chunk"]} == {(run.job, run.tenant)}
        assert (run.result["pid"] == os.getpid()) == (isolation is None)
