"""Choose random faults, and inject each into a target that is performing runs."""

from __future__ import annotations

import asyncio
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from datetime import UTC, datetime
from functools import partial
from random import Random
from typing import NamedTuple, TextIO

from benchmarks.faults.servers import Postgres, RabbitMQ, Server
from benchmarks.faults.soak.hosts import Activity, Host, LossyNetwork
from benchmarks.faults.soak.invariants import Outage

WEIGHTS = {
    "SIGKILL": 22.0,
    "SIGTERM, then SIGKILL": 14.0,
    "freeze": 14.0,
    "cut connections": 16.0,
    "lost responses": 12.0,
    "partition": 12.0,
    "lost responses to the client": 5.0,
    "PostgreSQL SIGKILL": 2.5,
    "RabbitMQ SIGKILL": 2.0,
    "RabbitMQ wiped": 2.0,
}
INTERVAL_LEASES = 0.4
"""The mean time between faults, as a fraction of the lease."""
MIN_UPTIME_SECONDS = 20.0
"""The time that the workers get to reconnect before a server fails again."""
STALL_TIMEOUT = 300.0


class Stalled(Exception):
    """No worker has performed a run for so long that no fault can be injected."""


class Target(NamedTuple):
    """A fault that is ready to inject, and the resource that it occupies until it heals."""

    name: str
    resource: Hashable
    inject: Callable[[], Awaitable[None]]


class Injector:
    """A source of faults, which overlap unless they need the same process, network or server."""

    def __init__(
        self,
        *,
        hosts: Sequence[Host],
        client_network: LossyNetwork,
        postgres: Postgres,
        rabbitmq: RabbitMQ,
        activity: Activity,
        lease: float,
        random: Random,
        log: TextIO,
    ) -> None:
        self.counts = Counter[str]()
        self.freezes: list[Outage] = []
        self.partitions: list[Outage] = []
        self._hosts = hosts
        self._client_network = client_network
        self._postgres = postgres
        self._rabbitmq = rabbitmq
        self._activity = activity
        self._lease = lease
        self._random = random
        self._log = log
        self._occupied: set[Hashable] = set()

    async def inject(self, number: int) -> None:
        """Inject `number` faults, and wait until all of them have healed.

        Raises:
            Stalled: The workers have stopped performing runs.
        """
        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(number):
                    await asyncio.sleep(self._random.expovariate(1 / (INTERVAL_LEASES * self._lease)))
                    kind, target = await self._choose()
                    self.counts[kind] += 1
                    self._occupied.add(target.resource)
                    group.create_task(self._apply(kind, target))
        except* Stalled as errors:
            raise errors.exceptions[0] from None

    async def _choose(self) -> tuple[str, Target]:
        deadline = time.monotonic() + STALL_TIMEOUT
        while time.monotonic() < deadline:
            [kind] = self._random.choices(list(WEIGHTS), list(WEIGHTS.values()))
            targets = [target for target in self._find_targets(kind) if target.resource not in self._occupied]
            if targets:
                return kind, self._random.choice(targets)
            await asyncio.sleep(0.2)
        raise Stalled(f"No worker has performed a run for {STALL_TIMEOUT:.0f} s.")

    def _find_targets(self, kind: str) -> list[Target]:
        self._activity.refresh()
        busy = [(host, pid) for host in self._hosts if (pid := host.pid) and self._activity.is_busy(pid)]
        busy = [(host, pid) for host, pid in busy if pid not in self._occupied]
        on_process = {"SIGKILL": self._kill, "SIGTERM, then SIGKILL": self._terminate, "freeze": self._freeze}
        on_network = {"cut connections": self._cut, "lost responses": self._lose}
        if kind in on_process:
            return [Target(f"{host.name} {pid}", pid, partial(on_process[kind], host, pid)) for host, pid in busy]
        if kind in on_network:
            return [Target(host.name, host.network, partial(on_network[kind], host.network)) for host, _ in busy]
        if kind == "partition":
            return [Target(host.name, host.network, partial(self._partition, host, pid)) for host, pid in busy]
        if not busy:
            return []
        if kind == "lost responses to the client":
            return [Target("client", self._client_network, partial(self._lose, self._client_network))]
        server = self._postgres if kind == "PostgreSQL SIGKILL" else self._rabbitmq
        if time.time() - server.available_at < MIN_UPTIME_SECONDS:
            return []
        inject = server.wipe if kind == "RabbitMQ wiped" else partial(self._restart, server)
        return [Target(server.service, server, inject)]

    async def _apply(self, kind: str, target: Target) -> None:
        self._write_log("injected", kind, target)
        await target.inject()
        self._write_log("healed", kind, target)
        self._occupied.remove(target.resource)

    def _write_log(self, verb: str, kind: str, target: Target) -> None:
        now = f"{datetime.now(UTC):%H:%M:%S.%f} {time.monotonic():.3f}"
        print(now, verb, f"{kind}: {target.name}", file=self._log, flush=True)

    def _choose_outage_seconds(self) -> float:
        """Return a time around the lease, or one that outlasts even an open connection's lease."""
        low, high = (4.0, 5.5) if self._random.random() < 0.25 else (0.2, 1.6)
        return self._lease * self._random.uniform(low, high)

    async def _kill(self, host: Host, pid: int) -> None:
        host.send_signal(pid, signal.SIGKILL)
        await host.wait_for_exit(pid)

    async def _terminate(self, host: Host, pid: int) -> None:
        host.send_signal(pid, signal.SIGTERM)
        await asyncio.sleep(self._random.uniform(0.0, 1.0))
        await self._kill(host, pid)

    async def _freeze(self, host: Host, pid: int) -> None:
        start = time.monotonic()
        host.send_signal(pid, signal.SIGSTOP)
        await asyncio.sleep(self._choose_outage_seconds())
        host.send_signal(pid, signal.SIGCONT)
        self.freezes.append(Outage(pid, start, time.monotonic()))

    async def _cut(self, network: LossyNetwork) -> None:
        network.cut()

    async def _lose(self, network: LossyNetwork) -> None:
        network.drop_responses()
        await asyncio.sleep(self._random.uniform(0.3, 1.0))
        network.cut()
        network.heal()

    async def _partition(self, host: Host, pid: int) -> None:
        start = time.monotonic()
        host.network.partition()
        await asyncio.sleep(self._choose_outage_seconds())
        host.network.heal()
        self.partitions.append(Outage(pid, start, time.monotonic()))

    async def _restart(self, server: Server) -> None:
        await server.restart(downtime_seconds=self._lease * self._random.uniform(0.0, 1.5))
