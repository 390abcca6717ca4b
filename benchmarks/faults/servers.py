"""Private PostgreSQL, RabbitMQ and Valkey servers that can be killed, wiped and restarted.

`scripts/services` runs the servers. RabbitMQ and Valkey come from
`scripts/install/newest`, which requires root on Debian.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Self
from urllib.parse import urlsplit

import aio_pika
import asyncpg  # type: ignore[import-untyped]

from benchmarks.harness.plan import ROOT
from benchmarks.harness.servers import DEFAULT_HOST
from benchmarks.reporting import machine

_POLL_INTERVAL = 0.2
_PROBE_TIMEOUT = 10.0
_START_TIMEOUT = 600.0


class ServerError(Exception):
    """A private server could not be started or stopped."""


class Server:
    """A server whose URL stays the same across restarts.

    Entering the context starts the server. Leaving it kills the server and deletes its
    data.
    """

    service: ClassVar[str]
    _settings: ClassVar[dict[str, str]] = {}

    def __init__(self) -> None:
        self.url = ""
        self.version = ""
        self.available_at = 0.0
        """The `time.time()` at which the server first responded after its latest start."""
        self._directory = Path(tempfile.mkdtemp(prefix="actorjobs-faults-"))

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def start(self) -> None:
        """Start the server with its existing data, and wait until it responds.

        Raises:
            ServerError: The server did not start, or another process has taken its port.
        """
        # The script returns some time after the server is up, so probe concurrently.
        probe = asyncio.create_task(self._wait_until_available()) if self.url else None
        try:
            await self._run_script("up")
            url = self._read_url()
            if self.url not in ("", url):
                raise ServerError(f"Expected {self.service} to restart on its port, but the port was taken. Try again.")
            self.url = url
            async with asyncio.timeout(_START_TIMEOUT):
                await (probe or self._wait_until_available())
        finally:
            if probe is not None:
                probe.cancel()

    async def kill(self) -> None:
        """Send SIGKILL to all of the server's processes, and wait until they have exited."""
        roots = self._running_pids()
        _signal_all(roots, signal.SIGSTOP)  # A stopped server cannot fork while its children are listed.
        pids = [pid for root in roots for pid in machine.process_tree(root)]
        _signal_all(pids, signal.SIGKILL)
        while any(_command_line(pid) for pid in pids):
            await asyncio.sleep(0.05)

    async def restart(self, *, downtime_seconds: float = 0.0) -> None:
        """Kill the server, wait, and start it again."""
        await self.kill()
        await asyncio.sleep(downtime_seconds)
        await self.start()

    async def wipe(self) -> None:
        """Kill the server, delete its data, and start it again with the same credentials."""
        await self.kill()
        await self._delete_data()
        await self.start()

    async def close(self) -> None:
        await self.kill()
        await self._run_script("down")
        shutil.rmtree(self._directory, ignore_errors=True)

    async def _delete_data(self) -> None:
        await asyncio.to_thread(shutil.rmtree, Path(self._read_state("home")) / "data")

    async def _fetch_version(self) -> str:
        raise NotImplementedError

    async def _wait_until_available(self) -> None:
        while True:
            with suppress(Exception):  # Each driver has its own errors for a server that is still starting.
                async with asyncio.timeout(_PROBE_TIMEOUT):
                    self.version = await self._fetch_version()
                self.available_at = time.time()
                return
            await asyncio.sleep(_POLL_INTERVAL)

    async def _run_script(self, command: str) -> None:
        # With an ACTORJOBS_TEST_*_URL variable, the script would use a shared server.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
        process = await asyncio.create_subprocess_exec(
            *(ROOT / "scripts" / "services", command, self.service),
            env=inherited | self._settings | {"ACTORJOBS_SERVICES_DIR": str(self._directory)},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=(log := (self._directory / "script.log").open("w")),
            start_new_session=True,
        )
        log.close()
        try:
            await process.wait()
        finally:
            await process.wait()  # Even if canceled, let the script record the PIDs that `close` needs.
        if process.returncode:
            output = (self._directory / "script.log").read_text(encoding="utf-8", errors="replace")
            raise ServerError(f"`scripts/services {command} {self.service}` failed:\n{output[-2000:]}")

    def _read_url(self) -> str:
        return self._read_state("url")

    def _read_state(self, name: str) -> str:
        paths = [*self._directory.glob(f"{self.service}/{name}"), *self._directory.glob(f"*/{self.service}/{name}")]
        return paths[0].read_text(encoding="utf-8").strip() if paths else ""

    def _running_pids(self) -> list[int]:
        stop = self._read_state("stop").split()
        if stop[:1] == ["compose"]:
            raise ServerError(f"Expected a local {self.service} process, got a container. Run as root on Debian.")
        # A PID may have been reused since the server was killed.
        return [int(pid) for pid in stop[2:] if self._read_state("home") in _command_line(int(pid))]


class Postgres(Server):
    """The installed version of PostgreSQL, with `fsync` on and 200 connections."""

    service = "postgres"

    async def create_database(self, name: str) -> str:
        """Create an empty database and return its URL."""
        connection = await asyncpg.connect(self.url)
        try:
            await connection.execute(f'CREATE DATABASE "{name}"')
        finally:
            await connection.close()
        return urlsplit(self.url)._replace(path=f"/{name}").geturl()

    async def _delete_data(self) -> None:
        raise ServerError("Only brokers can be wiped. Use `create_database` to get an empty database.")

    async def _fetch_version(self) -> str:
        connection = await asyncpg.connect(self.url)
        try:
            return str(await connection.fetchval("SHOW server_version")).split()[0]
        finally:
            connection.terminate()


class RabbitMQ(Server):
    """One node of the newest RabbitMQ. Clients share the default virtual host, which survives a wipe."""

    service = "rabbitmq"
    _settings: ClassVar[dict[str, str]] = {"ACTORJOBS_NEWEST": "1"}

    def _read_url(self) -> str:
        return super()._read_url() + DEFAULT_HOST

    async def _fetch_version(self) -> str:
        # The AMQP client logs every failed connection, so wait for the port first.
        _, writer = await asyncio.open_connection("127.0.0.1", urlsplit(self.url).port)
        writer.close()
        async with await aio_pika.connect(self.url) as connection:
            assert connection.transport is not None
            return str(connection.transport.connection.server_properties["version"])


class Valkey(Server):
    """The newest Valkey, with `appendfsync always`."""

    service = "valkey"
    _settings: ClassVar[dict[str, str]] = {"ACTORJOBS_NEWEST": "1", "ACTORJOBS_VALKEY_DURABLE": "1"}

    async def _fetch_version(self) -> str:
        url = urlsplit(self.url)
        reader, writer = await asyncio.open_connection(url.hostname, url.port)
        try:
            writer.write(f"AUTH {url.password}\r\nPING\r\nINFO server\r\nQUIT\r\n".encode())
            lines = (await reader.read()).decode().splitlines()
        finally:
            writer.close()
        if "+PONG" not in lines:
            raise ServerError("Valkey is still loading its data.")
        return dict(line.split(":", 1) for line in lines if ":" in line)["valkey_version"]


def _signal_all(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def _command_line(pid: int) -> str:
    """Return the command line of a process, or an empty string if it has exited."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
