"""Worker processes that appear to run on separate hosts, and the signals that disrupt them."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

RESTART_DELAY = 1.0

# actorjobs reads the lock files of workers with the same host name, wherever they are,
# so a separate TMPDIR is not enough. A UTS namespace requires root.
_ON_HOST = ("unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"')


class Worker:
    """A command with its own process group, host name and temporary directory.

    Entering the context starts the command, and leaving it kills the process group.
    The output goes to `directory/NAME.log`.

    Args:
        name: The host name, which stays the same across restarts.
        command: The executable and its arguments.
        environment: The complete environment, except for `TMPDIR`.
        directory: The working directory, which must exist.
        supervised: Whether to restart the command a second after it exits, as systemd
            would. `kill` and `terminate` suspend this until the next `start`.
    """

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        environment: Mapping[str, str],
        directory: Path,
        supervised: bool = False,
    ) -> None:
        self.name = name
        self.log = directory / f"{name}.log"
        self.exits: list[float] = []
        """The `time.time()` of each exit that `kill` or `terminate` did not cause."""
        self._command = command
        self._temporary = directory / f"{name}.tmp"
        self._environment = {**environment, "TMPDIR": str(self._temporary)}
        self._directory = directory
        self._is_supervised = supervised
        self._is_stopping = False
        self._process: asyncio.subprocess.Process | None = None
        self._monitor: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.kill()

    @property
    def is_running(self) -> bool:
        """Whether the main process exists, even if it is frozen."""
        return self._process is not None and self._process.returncode is None

    async def start(self) -> None:
        """Start the command, after killing any previous process."""
        await self.kill()
        self._is_stopping = False
        self._monitor = asyncio.create_task(self._supervise(await self._spawn()))

    async def restart(self) -> None:
        """Kill the process group and start the command again."""
        await self.start()

    async def kill(self) -> None:
        """Send SIGKILL to the process group, and wait until the main process has exited."""
        self._is_stopping = True
        self._signal_group(signal.SIGKILL)
        if self._monitor is not None:
            self._monitor.cancel()
            await asyncio.wait([self._monitor])
        await self.wait()
        self._process = None

    def terminate(self) -> None:
        """Send SIGTERM to the main process only, as Docker and Kubernetes do."""
        self._is_stopping = True
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.terminate()

    def freeze(self) -> None:
        """Send SIGSTOP to the process group."""
        self._signal_group(signal.SIGSTOP)

    def thaw(self) -> None:
        """Send SIGCONT to the process group."""
        self._signal_group(signal.SIGCONT)

    async def wait(self) -> None:
        """Wait until the current main process has exited."""
        if self._process is not None:
            await self._process.wait()

    async def _spawn(self) -> asyncio.subprocess.Process:
        self._temporary.mkdir(exist_ok=True)
        with self.log.open("a") as log:
            self._process = await asyncio.create_subprocess_exec(
                *(*_ON_HOST, self.name, *self._command),
                env=self._environment,
                cwd=self._directory,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        return self._process

    async def _supervise(self, process: asyncio.subprocess.Process) -> None:
        while True:
            await process.wait()
            self._signal_group(signal.SIGKILL)  # As in a container, children do not outlive the main process.
            self._process = None  # Never signal a PID that may have been reused.
            if not self._is_stopping:
                self.exits.append(time.time())
            await asyncio.sleep(RESTART_DELAY)
            if self._is_stopping or not self._is_supervised:
                return
            process = await self._spawn()

    def _signal_group(self, number: signal.Signals) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, number)
