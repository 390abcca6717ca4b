"""The hosts that faults target, and the live view of their handlers."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import sys
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.faults.network import Network
from benchmarks.faults.soak.evidence import DIRECTORY_VARIABLE, Event, events_path, parse_events
from benchmarks.faults.soak.jobs import TICK_SECONDS
from benchmarks.faults.soak.preload import HOST_NAME
from benchmarks.faults.workers import Worker
from benchmarks.harness.plan import ROOT

BUSY_SECONDS = 2 * TICK_SECONDS


class LossyNetwork(Network):
    """A network that can also deliver a request and lose its response."""

    def drop_responses(self) -> None:
        for proxy in self._proxies:
            proxy.black_hole(to_server=False)


class Activity:
    """A reader that follows the event file while it is being written."""

    def __init__(self, directory: Path) -> None:
        self.events: list[Event] = []
        self._path = events_path(directory)
        self._path.touch()
        self._offset = 0
        self._latest: dict[int, Event] = {}

    def refresh(self) -> None:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        events = parse_events(complete.decode().splitlines())
        self.events += events
        self._latest |= {event.pid: event for event in events if event.attempt}

    def is_busy(self, pid: int | None) -> bool:
        """Return whether a handler in this process has just reported that it is running."""
        event = self._latest.get(pid or 0)
        age = math.inf if event is None or event.name == "ended" else time.monotonic() - event.at
        return age < BUSY_SECONDS


@dataclass(eq=False)
class Host:
    """A host with one worker process at a time.

    Attributes:
        stopped: The worker processes that a fault has told to exit.
    """

    name: str
    network: LossyNetwork
    pid_file: Path
    stopped: set[int] = field(default_factory=set)

    @property
    def pid(self) -> int | None:
        """The ID of the worker process, or `None` between two processes."""
        words = self._read_words()
        return int(words[-1]) if words[-2:-1] == ["started"] else None

    @property
    def unexpected_exits(self) -> set[int]:
        words = self._read_words()
        return {int(pid) for word, pid in zip(words[::2], words[1::2], strict=True) if word == "exited"} - self.stopped

    def has_started(self, pid: int) -> bool:
        """Check this host's own log, because another host may have had the same PID."""
        return f" {pid} actorjobs.worker: Worker started".encode() in self.pid_file.with_suffix(".log").read_bytes()

    def send_signal(self, pid: int, number: signal.Signals) -> None:
        if number in (signal.SIGTERM, signal.SIGKILL):
            self.stopped.add(pid)
        if self.pid == pid:  # Never signal a PID that may have been reused.
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    async def wait_for_exit(self, pid: int) -> None:
        while self.pid == pid:
            await asyncio.sleep(0.1)

    def _read_words(self) -> list[str]:
        return self.pid_file.read_text(encoding="ascii").split()


@asynccontextmanager
async def start_host(number: int, directory: Path, urls: Mapping[str, str], lease: float) -> AsyncGenerator[Host]:
    """Start a host that reaches the servers through its own network.

    `urls` maps environment variables to the URLs of the servers.
    """
    name = HOST_NAME.format(number)
    pid_file = directory / f"{name}.pids"
    pid_file.touch()
    async with LossyNetwork() as network:
        environment = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "ACTORJOBS_LEASE": str(lease),
            DIRECTORY_VARIABLE: str(directory),
            **{variable: await network.route(url) for variable, url in urls.items()},
        }
        command = (sys.executable, "-m", "benchmarks.faults.soak.preload", str(number))
        async with Worker(name, command, environment=environment, directory=directory):
            yield Host(name, network, pid_file)
