"""One cell of the table: a system's producer and two workers, and the evidence that they write."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, replace
from itertools import count, cycle
from pathlib import Path

from benchmarks.faults.analysis import History, Outcome, analyze
from benchmarks.faults.evidence import EVIDENCE_FILE, LONG, RELEASE_FILE, SURVIVOR, VICTIM, WARMUP, read_events
from benchmarks.faults.network import Network
from benchmarks.faults.presets import SLOTS, VARIABLE, Config, System
from benchmarks.faults.servers import Postgres, Server
from benchmarks.faults.workers import Worker
from benchmarks.harness.environments import interpreter_path
from benchmarks.harness.plan import ROOT, bare_environment

LONG_JOBS = 3
_POLL_INTERVAL = 0.2
_SETUP_TIMEOUT = 300.0


class SetupError(Exception):
    """A system did not reach the state in which the fault is injected."""


class Cell:
    """A system under one fault. The logs and the evidence stay in `directory`."""

    def __init__(self, system: System, directory: Path) -> None:
        self.system = system
        self.directory = directory
        self.network = Network()
        """The victim's network. It carries traffic only if `start_workers` was told to use it."""
        self.workers: dict[str, Worker] = {}
        self.long_jobs: list[str] = []
        self.outcome: Outcome | None = None
        self.outage_seconds: float | None = None
        self.error: str | None = None
        self._config = Config(
            name=f"faults_{os.urandom(4).hex()}", database="", broker="", options=system.options, is_sync=system.is_sync
        )
        self._python = sys.executable if system.environment is None else str(interpreter_path(system.environment))
        self._producer: asyncio.subprocess.Process | None = None
        self._stack = AsyncExitStack()
        self._history = History()
        self._offset = 0
        self._warmups = 0
        self._numbers = count()
        self._durations = cycle((0.25, 0.5, 0.75, 1.0))
        directory.mkdir(parents=True)
        (directory / EVIDENCE_FILE).touch()

    @property
    def history(self) -> History:
        """The evidence so far."""
        events, self._offset = read_events(self.directory / EVIDENCE_FILE, self._offset)
        for event in events:
            self._history.add(event)
        return self._history

    async def provision(self, servers: Mapping[str, Server]) -> None:
        if self.system.broker is not None:
            self._config = replace(self._config, broker=servers[self.system.broker].url)
        if self.system.store is not None:
            postgres = servers[self.system.store]
            assert isinstance(postgres, Postgres)
            self._config = replace(self._config, database=await postgres.create_database(self._config.name))

    async def start_producer(self) -> None:
        """Start or restart the producer, and wait until it is ready."""
        await self._stop_producer()
        starts = self.history.producer_starts
        with (self.directory / "producer.log").open("a") as log:
            self._producer = await asyncio.create_subprocess_exec(
                *(self._python, "-m", "benchmarks.faults.producer", self.system.adapter),
                env=_environment(self._config),
                cwd=self.directory,
                stdin=asyncio.subprocess.PIPE,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        await self.require(lambda: self.history.producer_starts > starts, "the producer to start")

    async def start_workers(self, *, proxied: bool = False) -> None:
        """Start both workers, and wait until each has finished a job."""
        await self._stack.enter_async_context(self.network)
        command = [self._python, "-m", *self.system.worker.format(adapter=self.system.adapter).split()]
        for name in (VICTIM, SURVIVOR):
            config = await self._route() if proxied and name == VICTIM else self._config
            worker = Worker(name, command, environment=_environment(config), directory=self.directory, supervised=True)
            self.workers[name] = await self._stack.enter_async_context(worker)
        await self.require(self._warm_up, "both workers to finish a job")

    def send(self, job: str, seconds: float) -> None:
        assert self._producer is not None
        assert self._producer.stdin is not None
        self._producer.stdin.write(f"{job} {seconds}\n".encode())

    async def send_jobs(self, number: int, *, interval: float = 0.25, seconds: float | None = None) -> None:
        """Dispatch jobs at a steady rate. By default, they take 0.25 to 1 second."""
        for _ in range(number):
            self.send(f"job-{next(self._numbers)}", seconds or next(self._durations))
            await asyncio.sleep(interval)

    async def start_long_jobs(self) -> None:
        """Dispatch long jobs until three are running on the victim. The others end by themselves."""
        async with asyncio.timeout(_SETUP_TIMEOUT):
            while len(self.long_jobs) < LONG_JOBS:
                job = f"{LONG}-{next(self._numbers)}"
                if await self._start_job(job, 3.0) == VICTIM:
                    self.long_jobs.append(job)

    def release_long_jobs(self) -> None:
        (self.directory / RELEASE_FILE).touch()

    async def wait_until(self, condition: Callable[[], bool], *, deadline: float) -> bool:
        """Wait for a condition, and return whether it held before the `time.time()` deadline."""
        while not condition():
            if self._producer is not None and self._producer.returncode is not None:
                raise SetupError("The producer exited. See producer.log.")
            if time.time() > deadline:
                return False
            await asyncio.sleep(_POLL_INTERVAL)
        return True

    async def require(self, condition: Callable[[], bool], description: str) -> None:
        if not await self.wait_until(condition, deadline=time.time() + _SETUP_TIMEOUT):
            raise SetupError(f"Timed out waiting for {description}. See the logs.")

    async def finish(self, *, since: float) -> None:
        """Analyze the evidence, measuring recovery from `since`, and stop the processes."""
        self.outcome = analyze(self.history, since=since, until=time.time(), long_jobs=self.long_jobs)
        await self.close()

    async def close(self) -> None:
        await self._stop_producer()
        await self._stack.aclose()

    async def _start_job(self, job: str, seconds: float) -> str:
        self.send(job, seconds)
        await self.require(lambda: bool(self.history.executions(job)), f"{job} to start")
        return self.history.executions(job)[0].host

    def _warm_up(self) -> bool:
        """Return whether both workers have finished a job, and dispatch more jobs if necessary."""
        jobs = [job for name, job in self.history.jobs.items() if name.startswith(WARMUP)]
        if len(jobs) < self._warmups or not all(job.is_settled for job in jobs):
            return False
        if {execution.host for job in jobs for execution in job.completions} == {VICTIM, SURVIVOR}:
            return True
        for _ in range(SLOTS + 2):  # One worker cannot run them all at once.
            self._warmups += 1
            self.send(f"{WARMUP}-{self._warmups}", 1.0)
        return False

    async def _route(self) -> Config:
        database = self._config.database and await self.network.route(self._config.database)
        broker = self._config.broker and await self.network.route(self._config.broker)
        return replace(self._config, database=database, broker=broker)

    async def _stop_producer(self) -> None:
        if self._producer is not None:
            with suppress(ProcessLookupError):
                self._producer.kill()
            await self._producer.wait()
            self._producer = None


def _environment(config: Config) -> dict[str, str]:
    # Celery does not run as root without C_FORCE_ROOT.
    return bare_environment() | {VARIABLE: json.dumps(asdict(config)), "PYTHONPATH": str(ROOT), "C_FORCE_ROOT": "1"}
