"""A test bench with in-process runtimes, worker processes and a check of the run history."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

from aiormq.abc import AbstractChannel

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from tests.brokers.pools import notifier_of
from tests.support import ROOT
from tests.support.poison import skip_loss_delays
from tests.system.faults import app
from tests.system.faults.app import Work
from tests.system.support.checker import TERMINAL, DispatchRecord, Effects, find_violations, read_effects

ON_OTHER_HOST = ("unshare", "--uts", "sh", "-c", 'hostname "elsewhere-$$" && exec "$@"', "sh")
"""A command prefix that sets a new hostname, so that the process appears to be on another host."""
TIMEOUT = 60.0


class Bench:
    """A namespace in which to inject faults.

    `store` and `broker` are URLs. A runtime can override them to connect through a
    proxy.
    """

    def __init__(self, *, store: str, broker: str, namespace: str, directory: Path, stack: AsyncExitStack) -> None:
        self.store = store
        self.broker = broker
        self.namespace = namespace
        self.topology = Topology(namespace)
        self.dispatched: dict[str, DispatchRecord] = {}
        self._directory = directory
        self._stack = stack
        self._numbers = count()
        self._client: aj.Runtime | None = None
        self.effects_directory = directory / "effects"
        self.effects_directory.mkdir()
        app.effects = self.effects_directory

    # Clients and workers

    @property
    def client(self) -> aj.Runtime:
        """The runtime that only dispatches and manages runs."""
        assert self._client is not None
        return self._client

    def runtime(self, concurrency: int = 10, **options: Any) -> aj.Runtime:
        defaults = {
            "store": self.store,
            "broker": self.broker,
            "namespace": self.namespace,
            "queues": {"work": concurrency},
        }
        return app.make_runtime(**defaults | options)

    async def open_client(self, **options: Any) -> aj.Runtime:
        self._client = await self._stack.enter_async_context(self.runtime(**options).client())
        return self._client

    async def worker(self, concurrency: int = 10, *, only: Any = None, **options: Any) -> aj.Runtime:
        """Start a worker in this process. It is closed when the test ends."""
        runtime = self.runtime(concurrency, **options)
        await runtime.open(only=only)
        self._stack.push_async_callback(runtime.close)
        return runtime

    def environment(self, **variables: str) -> dict[str, str]:
        settings = {"ACTORJOBS_STORE_URL": self.store, "ACTORJOBS_BROKER_URL": self.broker}
        settings |= {"ACTORJOBS_NAMESPACE": self.namespace, "FAULTS_EFFECTS": str(self.effects_directory)}
        return {**os.environ, **settings, "PYTHONPATH": str(ROOT), **variables}

    async def process(self, *prefix: str, **variables: str) -> asyncio.subprocess.Process:
        """Start `actorjobs worker` in a subprocess that logs to the test's directory.

        The subprocess is killed when the test ends.
        """
        command = (*prefix, sys.executable, "-m", "actorjobs", "worker", "tests.system.faults.app:runtime")
        with self.log_path(next(self._numbers)).open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command, env=self.environment(**variables), stdout=log, stderr=log, cwd=ROOT
            )
        self._stack.push_async_callback(kill_process, process)
        return process

    def log_path(self, number: int) -> Path:
        return self._directory / f"worker-{number}.log"

    # Dispatching and checking

    async def dispatch(self, work: Work | None = None, /, *, via: aj.Runtime | None = None, **options: Any) -> str:
        handle = await (via or self.client).dispatch(app.work, work or Work(), **options)
        self.dispatched[handle.id] = DispatchRecord("plain")
        return handle.id

    async def dispatch_many(self, number: int, work: Work | None = None, **options: Any) -> list[str]:
        payload = (work or Work()).model_dump()
        envelopes = [self.client.envelope("faults:work", payload, **options) for _ in range(number)]
        handles = await self.client.dispatch_many(envelopes)
        self.dispatched |= {handle.id: DispatchRecord("plain") for handle in handles}
        return [handle.id for handle in handles]

    async def track_all_runs(self) -> None:
        """Track every run in the store, including those whose dispatch never returned."""
        cursor: str | None = ""
        while cursor is not None:
            page = await self.client.runs.list(limit=1000, cursor=cursor or None)
            self.dispatched |= {run.id: self.dispatched.get(run.id, DispatchRecord("plain")) for run in page}
            cursor = page.cursor

    def effects(self) -> dict[str, dict[int, Effects]]:
        return read_effects(self.effects_directory)

    async def wait_until_started(self, runs: Sequence[str], timeout: float = TIMEOUT) -> None:
        await until(lambda: set(runs) <= set(self.effects()), timeout)

    async def wait_until_finished(self, timeout: float = 60.0) -> None:
        """Wait until every run has finished, skipping the long delays of suspects."""
        deadline = time.monotonic() + timeout
        while True:
            counts = (await self.client.runs.counts()).states
            left = {state for state, number in counts.items() if number} - TERMINAL
            if not left:
                return
            assert time.monotonic() < deadline, f"Unfinished runs: {counts} ({left})"
            await skip_loss_delays(self.client)
            await asyncio.sleep(0.1)

    async def check_history(self, timeout: float = 120.0, *, max_attempts: int | None = None) -> None:
        """Wait for all runs to finish, and assert that no guarantee was violated.

        Attempts that were released before an actor started them do not count toward
        `max_attempts`.
        """
        await self.wait_until_finished(timeout)
        runs = {run_id: await self.client.runs.get(run_id) for run_id in self.dispatched}
        attempts = {run_id: await self.client.runs.attempts(run_id) for run_id in self.dispatched}
        errors = find_violations(self.dispatched, runs, attempts, self.effects())
        if max_attempts is not None:
            for run_id, run_attempts in attempts.items():
                started = [
                    attempt
                    for attempt in run_attempts
                    if attempt.actor is not None or attempt.outcome is not aj.types.Outcome.INTERRUPTED
                ]
                if len(started) > max_attempts:
                    errors.append(f"{run_id}: took {len(started)} attempts: {run_attempts}")
        assert not errors, f"{len(errors)} violations, including:\n" + "\n".join(errors[:20])

    async def wait_for_notification(self, worker: aj.Runtime, timeout: float = TIMEOUT) -> None:
        """Dispatch until RabbitMQ notifies this idle worker, then wait until both sides are healthy."""
        stats = notifier_of(worker).stats
        began = time.monotonic()
        while notifier_of(worker).stats.notifications["received"] == stats.notifications["received"]:
            health = {**self.client.health, **worker.health}
            assert time.monotonic() - began < timeout, f"No notification arrived through RabbitMQ: {health}"
            await self.dispatch()
            await asyncio.sleep(0.1)
        await until(lambda: not (worker.health or self.client.health), timeout)

    @asynccontextmanager
    async def channel(self) -> AsyncGenerator[AbstractChannel]:
        """Open a raw channel, as an operator or another application would."""
        async with connect_first(parse_broker_url(self.broker), name="test:meddle") as connection:
            yield await connection.channel()

    @property
    def work_queue(self) -> str:
        return self.topology.work_queue("work")


async def kill_process(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        process.send_signal(signal.SIGCONT)
        process.kill()
    await process.wait()


async def until(condition: Callable[[], bool], timeout: float = TIMEOUT, *, interval: float = 0.02) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, "Timed out waiting for the condition."
        await asyncio.sleep(interval)


async def becomes(condition: Callable[[], Awaitable[bool]], timeout: float = TIMEOUT) -> None:
    deadline = time.monotonic() + timeout
    while not await condition():
        assert time.monotonic() < deadline, "Timed out waiting for the condition."
        await asyncio.sleep(0.1)


def canceled_run_ids(effects: Mapping[str, Mapping[int, Effects]]) -> list[str]:
    return [run_id for run_id, attempts in effects.items() if any(attempt.canceled for attempt in attempts.values())]
