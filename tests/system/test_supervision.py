"""Every part of a worker may fail with an error that nobody foresaw: it says so, goes on by itself, loses nothing."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Any
from uuid import uuid4

import pytest

import actorjobs as aj
from actorjobs._worker import lease
from tests.brokers.topologies import forget
from tests.telemetry.support.measured import Measured

RECOVERY_SECONDS = 60.0

DUTIES = {
    "claiming": "attempts.claim_due",
    "recording": "attempts.settle",
    "heartbeat": "workers.heartbeat",
    "control": "queues.poll",
    "rescue": "attempts.lost",
    "reconcile": "attempts.running",
    "expiry": "retention.expire",
    "schedules": "schedules.due",
    "dependencies": "dependencies.sweep",
}
"""What a worker does all the time, by the verb of the store that it needs for it."""

ON_RABBITMQ = {"claiming": "attempts.claim_due", "recording": "attempts.settle"}

LASTING = {"default/1", "fetcher of default", "actorjobs-watch"}
LASTING |= {"lease guard", "reconcile", "rescue", "expiry", "dependencies", "retention", "control"}
"""Tasks that live as long as their worker."""


@aj.job("supervision:count")
async def count(n: int) -> int:
    await asyncio.sleep(0.01)
    return n


class Load:
    """Dispatches all the time, and knows what it has dispatched."""

    def __init__(self, runtime: aj.Runtime) -> None:
        self._runtime = runtime
        self.ids: list[str] = []

    async def run(self) -> None:
        while True:
            delay = 0.0 if len(self.ids) % 20 else 2.0
            self.ids.append((await self._runtime.dispatch(count.options(delay=delay).envelope(len(self.ids)))).id)
            await asyncio.sleep(0.02)


@asynccontextmanager
async def under_load(runtime: aj.Runtime) -> AsyncGenerator[Load]:
    """In the end every run has succeeded, at its first attempt."""
    load = Load(runtime)
    task = asyncio.create_task(load.run())
    try:
        yield load
    finally:
        task.cancel()
        await asyncio.wait({task})
    runs = [await runtime.runs.wait(run_id, timeout=RECOVERY_SECONDS) for run_id in load.ids]
    assert {(run.state, run.attempt) for run in runs} == {(aj.RunState.SUCCEEDED, 1)}


async def until(holds: Callable[[], object], seconds: float = RECOVERY_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < deadline, "that should have happened by now"
        await asyncio.sleep(0.02)


async def fails_and_returns(
    runtime: aj.Runtime, verb: str, measured: Measured, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A verb fails for a while, wherever it is called. The worker goes on; health, metrics and doctor say why."""

    async def fail(*_: Any, **__: Any) -> Any:
        raise RuntimeError(f"nobody foresaw this in {verb}")

    duty, _, method = verb.partition(".")
    with monkeypatch.context() as patch:
        patch.setattr(type(getattr(runtime.store, duty)), method, fail)
        await until(lambda: any("nobody foresaw this" in problem for problem in runtime.health.values()))
        part = next(part for part, problem in runtime.health.items() if "nobody foresaw this" in problem)
        await until(lambda: measured.values("actorjobs.worker.errors", "actorjobs.worker.component").get(part) == 1)
        async with asyncio.timeout(RECOVERY_SECONDS):
            while not any(f": {part}: " in finding.message for finding in await runtime.diagnose()):
                await asyncio.sleep(0.1)
    await until(lambda: not runtime.health)
    assert await (await runtime.dispatch(count.envelope(-1))).result(timeout=RECOVERY_SECONDS) == -1


@pytest.mark.long
async def test_every_duty_returns_after_an_error(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await every_duty_returns(sqlite_url, monkeypatch)


@pytest.mark.repeats  # the errors do not come from the database
@pytest.mark.long
async def test_every_duty_returns_on_each_server(any_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await every_duty_returns(any_url, monkeypatch)


async def every_duty_returns(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lease, "SEARCH_SECONDS", 0)
    monkeypatch.setattr("actorjobs._worker.maintenance.task.FALLBACK_INTERVAL", 0)
    measured = Measured()
    runtime = aj.Runtime(store=url, jobs=[count], queues={"default": 5}, grace=5, meter_provider=measured.provider)
    async with runtime, under_load(runtime):
        for verb in DUTIES.values():
            await fails_and_returns(runtime, verb, measured, monkeypatch)


@pytest.mark.long
async def test_every_duty_returns_on_rabbitmq(
    postgres_url: str, rabbitmq_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    namespace = f"supervision-{uuid4().hex[:12]}"
    measured = Measured()
    options = {"jobs": [count], "queues": {"default": 5}, "grace": 5, "meter_provider": measured.provider}
    runtime = aj.Runtime(store=postgres_url, broker=rabbitmq_server, namespace=namespace, **options)
    try:
        async with runtime, under_load(runtime):
            for verb in ON_RABBITMQ.values():
                await fails_and_returns(runtime, verb, measured, monkeypatch)
    finally:
        await forget(rabbitmq_server, namespace)


@pytest.mark.parametrize("kind", ["file", "server"])
async def test_every_task_returns_when_somebody_cancels_it(kind: str, sqlite_url: str, postgres_url: str) -> None:
    """As `for task in asyncio.all_tasks(): task.cancel()` does somewhere in an application."""
    before = asyncio.all_tasks()
    url = sqlite_url if kind == "file" else postgres_url
    runtime = aj.Runtime(store=url, jobs=[count], queues={"default": 5}, grace=5)
    async with runtime:
        await (await runtime.dispatch(count.envelope(0))).result(timeout=RECOVERY_SECONDS)
        names = sorted({task.get_name() for task in asyncio.all_tasks() - before})
        assert set(names) >= LASTING
        for name in names:
            for task in asyncio.all_tasks():
                if task.get_name() == name:
                    task.cancel()
            await asyncio.sleep(0)
            if name in LASTING:
                await until(lambda name=name: name in {task.get_name() for task in asyncio.all_tasks()})
            await until(lambda: not runtime.health)
            handle = await runtime.dispatch(count.envelope(1))
            # A run whose actor was just canceled is released when nobody has performed it for 10 s.
            assert await handle.result(timeout=RECOVERY_SECONDS) == 1, name


@aj.job("supervision:cancel")
async def cancel_everything() -> None:
    for task in asyncio.all_tasks():
        task.cancel()


application = aj.Runtime(jobs=[cancel_everything, count], grace=1)


async def test_a_worker_survives_the_end_of_all_its_tasks(sqlite_url: str) -> None:
    before = asyncio.all_tasks()
    async with aj.Runtime(store=sqlite_url, jobs=[count]) as runtime:
        for task in asyncio.all_tasks() - before:
            task.cancel()
        await asyncio.sleep(0)
        handle = await runtime.dispatch(count.envelope(1))
        # A claim that was canceled under way may have got the run: it is released after 10 s.
        assert await handle.result(timeout=RECOVERY_SECONDS) == 1
        assert not runtime.health


@pytest.mark.long
async def test_a_job_that_cancels_all_tasks_does_not_end_its_process(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[cancel_everything, count]).client() as client:
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "actorjobs", "worker", "tests.system.test_supervision:application"),
            env=os.environ | {"ACTORJOBS_STORE_URL": sqlite_url},
        )
        await (await client.dispatch(count.envelope(1))).result(timeout=60)
        await client.dispatch(cancel_everything.envelope())
        await asyncio.sleep(1)
        assert await (await client.dispatch(count.envelope(2))).result(timeout=60) == 2
        assert worker.returncode is None
        worker.terminate()
        assert await asyncio.wait_for(worker.wait(), 60) == 0
