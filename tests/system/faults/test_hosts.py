"""Simulate several hosts by running workers in separate network namespaces.

One test partitions a worker from the network. The other makes the database host
unreachable.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import socket
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from secrets import token_hex
from urllib.parse import urlsplit

import pytest

import actorjobs as aj
from tests.system.faults.app import Work
from tests.system.faults.bench import ON_OTHER_HOST, Bench, becomes, canceled_run_ids, kill_process, until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(os.geteuid() != 0 or shutil.which("ip") is None, reason="network namespaces need root and ip"),
]


async def ip(*arguments: str) -> None:
    process = await asyncio.create_subprocess_exec("ip", *arguments, stderr=asyncio.subprocess.PIPE)
    _, error = await process.communicate()
    if process.returncode != 0:
        raise OSError(f"ip {' '.join(arguments)}: {error.decode()}")


class Host:
    """A network namespace that can reach only two IP addresses of this host, `gateway` and `other`."""

    def __init__(self, number: int) -> None:
        self.gateway = f"10.211.{number}.1"
        self.other = f"10.211.{number}.5"
        self._addresses = f"10.211.{number}.2", f"10.211.{number}.6"
        self.name = f"aj-{token_hex(3)}"
        self._outside = f"{self.name}o"
        self._inside = f"{self.name}i"
        self._exits = AsyncExitStack()

    @property
    def prefix(self) -> tuple[str, ...]:
        return ("ip", "netns", "exec", self.name, *ON_OTHER_HOST)

    async def __aenter__(self) -> Host:
        try:
            await ip("netns", "add", self.name)
            self._exits.push_async_callback(ip, "netns", "del", self.name)
            await ip("link", "add", self._outside, "type", "veth", "peer", "name", self._inside, "netns", self.name)
            for gateway in (self.gateway, self.other):
                await ip("addr", "add", f"{gateway}/30", "dev", self._outside)
            await ip("link", "set", self._outside, "up")
            for address in self._addresses:
                await ip("-n", self.name, "addr", "add", f"{address}/30", "dev", self._inside)
            for device in ("lo", self._inside):
                await ip("-n", self.name, "link", "set", device, "up")
        except OSError as error:
            await self._exits.aclose()
            pytest.skip(f"Network namespaces are unavailable: {error}")
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._exits.aclose()

    async def disconnect(self) -> None:
        await ip("link", "set", self._outside, "down")

    async def black_hole(self, gateway: str) -> None:
        """Make an IP address silently drop all packets."""
        # Without a permanent neighbor entry, the kernel would report the host as unreachable.
        neighbor = ("lladdr", "02:00:00:00:00:01", "nud", "permanent")
        await ip("-n", self.name, "neigh", "replace", gateway, "dev", self._inside, *neighbor)
        await ip("addr", "del", f"{gateway}/30", "dev", self._outside)

    async def connect(self) -> None:
        await ip("link", "set", self._outside, "up")

    @asynccontextmanager
    async def forward(self, url: str, gateway: str | None = None) -> AsyncGenerator[str]:
        """Forward to a server on 127.0.0.1, and yield its URL as seen from the namespace."""
        gateway = gateway or self.gateway
        parts = urlsplit(url)
        assert parts.port is not None

        async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError):
                while chunk := await reader.read(65536):
                    writer.write(chunk)
                    await writer.drain()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            client_socket = writer.get_extra_info("socket")  # Detect a dead host as quickly as the server would.
            client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in ((socket.TCP_KEEPIDLE, 5), (socket.TCP_KEEPINTVL, 5), (socket.TCP_KEEPCNT, 2)):
                client_socket.setsockopt(socket.IPPROTO_TCP, option, value)
            from_server, to_server = await asyncio.open_connection("127.0.0.1", parts.port)
            async with asyncio.TaskGroup() as group:
                group.create_task(relay(reader, to_server))
                group.create_task(relay(from_server, writer))

        async with await asyncio.start_server(serve, gateway, 0) as server:
            port = server.sockets[0].getsockname()[1]
            login = parts.netloc.rpartition("@")[0]
            yield parts._replace(netloc=f"{login}@{gateway}:{port}").geturl()


async def start_worker_on(bench: Bench, host: Host, stack: AsyncExitStack) -> asyncio.subprocess.Process:
    store = await stack.enter_async_context(host.forward(bench.store))
    broker = await stack.enter_async_context(host.forward(bench.broker))
    return await bench.process(
        *host.prefix, ACTORJOBS_STORE_URL=store, ACTORJOBS_BROKER_URL=broker, FAULTS_CONCURRENCY="5"
    )


async def has_worker_count(bench: Bench, number: int) -> bool:
    return len(await bench.client.store.workers.list()) == number


async def are_rescued(bench: Bench, runs: list[str]) -> bool:
    attempts = [await bench.client.runs.attempts(run_id) for run_id in runs]
    return all(run_attempts[0].outcome is aj.types.Outcome.LOST for run_attempts in attempts)


async def test_runs_of_partitioned_host_are_rescued_by_another(bench: Bench) -> None:
    async with AsyncExitStack() as stack:
        first, second = [await stack.enter_async_context(Host(number)) for number in (17, 18)]
        isolated, rescuer = [await start_worker_on(bench, host, stack) for host in (first, second)]
        await becomes(lambda: has_worker_count(bench, 2))
        await asyncio.sleep(17)  # A worker must be up this long before it declares others dead.
        all_runs = await bench.dispatch_many(10, Work(seconds=20))  # Five runs per worker.
        await bench.wait_until_started(all_runs)
        runs = [run_id for run_id in all_runs if isolated.pid in bench.effects()[run_id][1].pids]
        assert len(runs) == 5
        await first.disconnect()
        began = time.monotonic()
        await becomes(lambda: are_rescued(bench, runs), timeout=60)
        print(f"\nrescued {time.monotonic() - began:.1f} s after the partition", end="")
        await until(lambda: all(2 in bench.effects()[run_id] for run_id in runs), timeout=60)
        print(f", running again after {time.monotonic() - began:.1f} s")
        assert set(canceled_run_ids(bench.effects())) == set(runs)
        await asyncio.sleep(max(0.0, 25 - (time.monotonic() - began)))
        await first.connect()
        await bench.dispatch_many(100, Work(seconds=0.5))
        await bench.check_history(120)
        for run_id in runs:
            outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
            assert outcomes == [aj.types.Outcome.LOST, aj.types.Outcome.SUCCEEDED]
        assert isolated.returncode is None
        for process in (isolated, rescuer):
            await kill_process(process)


async def test_worker_fails_over_when_database_host_is_unreachable(bench: Bench) -> None:
    """The lost host is first in the URL. The second accepts writes before the loss is detected."""
    async with AsyncExitStack() as stack:
        host = await stack.enter_async_context(Host(19))
        urls = [
            await stack.enter_async_context(host.forward(bench.store, gateway))
            for gateway in (host.gateway, host.other)
        ]
        first, second = [urlsplit(url).netloc.rpartition("@")[2] for url in urls]
        store = urls[0].replace(first, f"{first},{second}")
        worker = await bench.process(*host.prefix, ACTORJOBS_STORE_URL=store, ACTORJOBS_BROKER_URL="embedded")
        await bench.wait_until_started(await bench.dispatch_many(10, Work(seconds=0.1)))
        await host.black_hole(host.gateway)
        began = time.monotonic()
        await bench.wait_until_started(await bench.dispatch_many(10), timeout=60)
        print(f"\nrunning again {time.monotonic() - began:.1f} s after the host was lost")
        await bench.check_history(90)
        await kill_process(worker)
