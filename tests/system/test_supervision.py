"""Each worker component reports an unexpected error, recovers, and loses no run."""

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
from actorjobs._worker.liveness import detector
from tests.brokers.topologies import forget
from tests.telemetry.support.measured import Measured

RECOVERY_SECONDS = 60.0

STORE_METHODS = {
    "claiming": "attempts.claim_due",
    "recording": "attempts.settle",
    "heartbeat": "workers.heartbeat",
    "poll": "queues.poll",
    "rescue": "attempts.lost",
    "reconcile": "attempts.list_owned",
    "expiry": "expirations.expire",
    "schedules": "schedules.due",
    "dependencies": "dependencies.sweep",
}
"""The store method that each of a worker's recurring activities depends on."""

RABBITMQ_STORE_METHODS = {"claiming": "attempts.claim_due", "recording": "attempts.settle"}

LONG_LIVED_TASKS = {"default/1", "fetcher for default", "actorjobs-listener"}
LONG_LIVED_TASKS |= {"lease guard", "reconcile", "rescue", "expiry", "dependencies", "retention", "poll"}
"""The names of the tasks that run for the lifetime of a worker."""


@aj.job("supervision:count")
async def count(n: int) -> int:
    await asyncio.sleep(0.01)
    return n


class Load:
    """A continuous dispatcher that records its run IDs."""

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
    """Dispatch continuously, then check that every run succeeded on its first attempt."""
    load = Load(runtime)
    task = asyncio.create_task(load.run())
    try:
        yield load
    finally:
        task.cancel()
        await asyncio.wait({task})
    runs = [await runtime.runs.wait(run_id, timeout=RECOVERY_SECONDS) for run_id in load.ids]
    assert {(run.state, run.attempt) for run in runs} == {(aj.RunState.SUCCEEDED, 1)}


async def until(condition: Callable[[], object], seconds: float = RECOVERY_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "Timed out waiting for the condition."
        await asyncio.sleep(0.02)


async def assert_recovers_from_error(
    runtime: aj.Runtime, method_path: str, measured: Measured, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Make a store method fail temporarily, and check that the worker recovers.

    The health report, the metrics and the doctor must all report the error.
    """

    async def fail(*_: Any, **__: Any) -> Any:
        raise RuntimeError(f"injected failure in {method_path}")

    repository, _, method = method_path.partition(".")
    with monkeypatch.context() as patch:
        patch.setattr(type(getattr(runtime.store, repository)), method, fail)
        await until(lambda: any("injected failure" in error for error in runtime.health.values()))
        component = next(component for component, error in runtime.health.items() if "injected failure" in error)
        await until(
            lambda: measured.values("actorjobs.worker.errors", "actorjobs.worker.component").get(component) == 1
        )
        async with asyncio.timeout(RECOVERY_SECONDS):
            while not any(f": {component}: " in finding.message for finding in await runtime.diagnose()):
                await asyncio.sleep(0.1)
    await until(lambda: not runtime.health)
    assert await (await runtime.dispatch(count.envelope(-1))).result(timeout=RECOVERY_SECONDS) == -1


@pytest.mark.long
async def test_every_component_recovers_from_unexpected_error(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await assert_all_components_recover(sqlite_url, monkeypatch)


@pytest.mark.extended  # The errors do not depend on the database.
@pytest.mark.long
async def test_every_component_recovers_on_each_server(any_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await assert_all_components_recover(any_url, monkeypatch)


async def assert_all_components_recover(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(detector, "SEARCH_SECONDS", 0)
    monkeypatch.setattr("actorjobs._worker.maintenance.task.FALLBACK_INTERVAL", 0)
    measured = Measured()
    runtime = aj.Runtime(store=url, jobs=[count], queues={"default": 5}, grace=5, meter_provider=measured.provider)
    async with runtime, under_load(runtime):
        for method_path in STORE_METHODS.values():
            await assert_recovers_from_error(runtime, method_path, measured, monkeypatch)


@pytest.mark.long
async def test_claiming_and_settling_recover_on_rabbitmq(
    postgres_url: str, rabbitmq_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    namespace = f"supervision-{uuid4().hex[:12]}"
    measured = Measured()
    options = {"jobs": [count], "queues": {"default": 5}, "grace": 5, "meter_provider": measured.provider}
    runtime = aj.Runtime(store=postgres_url, broker=rabbitmq_server, namespace=namespace, **options)
    try:
        async with runtime, under_load(runtime):
            for method_path in RABBITMQ_STORE_METHODS.values():
                await assert_recovers_from_error(runtime, method_path, measured, monkeypatch)
    finally:
        await forget(rabbitmq_server, namespace)


@pytest.mark.parametrize("kind", ["file", "server"])
async def test_every_task_restarts_after_external_cancellation(kind: str, sqlite_url: str, postgres_url: str) -> None:
    """Simulate an application that cancels everything in `asyncio.all_tasks()`."""
    before = asyncio.all_tasks()
    url = sqlite_url if kind == "file" else postgres_url
    runtime = aj.Runtime(store=url, jobs=[count], queues={"default": 5}, grace=5)
    async with runtime:
        await (await runtime.dispatch(count.envelope(0))).result(timeout=RECOVERY_SECONDS)
        names = sorted({task.get_name() for task in asyncio.all_tasks() - before})
        assert set(names) >= LONG_LIVED_TASKS
        for name in names:
            for task in asyncio.all_tasks():
                if task.get_name() == name:
                    task.cancel()
            await asyncio.sleep(0)
            if name in LONG_LIVED_TASKS:
                await until(lambda name=name: name in {task.get_name() for task in asyncio.all_tasks()})
            await until(lambda: not runtime.health)
            handle = await runtime.dispatch(count.envelope(1))
            # If the run's actor was just canceled, the run is released after 10 s.
            assert await handle.result(timeout=RECOVERY_SECONDS) == 1, name


@aj.job("supervision:cancel")
async def cancel_everything() -> None:
    for task in asyncio.all_tasks():
        task.cancel()


application = aj.Runtime(jobs=[cancel_everything, count], grace=1)


async def test_worker_survives_cancellation_of_all_its_tasks(sqlite_url: str) -> None:
    before = asyncio.all_tasks()
    async with aj.Runtime(store=sqlite_url, jobs=[count]) as runtime:
        for task in asyncio.all_tasks() - before:
            task.cancel()
        await asyncio.sleep(0)
        handle = await runtime.dispatch(count.envelope(1))
        # A claim canceled in flight may have claimed the run, which is then released after 10 s.
        assert await handle.result(timeout=RECOVERY_SECONDS) == 1
        assert not runtime.health


@pytest.mark.long
async def test_job_that_cancels_all_tasks_does_not_stop_worker_process(sqlite_url: str) -> None:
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
