"""The failover of a three-node Patroni cluster in strict synchronous mode, under load."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import signal
import time
from collections import Counter
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._store.backends.postgres import database
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, answered, becomes, until
from tests.system.replication.support import Servers, diagnose_replication, fetch_value, kill, migrate

pytestmark = pytest.mark.long

CALLERS = 4


class Node:
    def __init__(self, servers: Servers) -> None:
        self._servers = servers
        self._port = free_port()
        self._data = servers.directory / str(self._port)
        self.address = f"127.0.0.1:{self._port}"
        self.url = f"postgresql://actorjobs@{self.address}/postgres"

    async def start(self, etcd: str, programs: Path) -> None:
        api = f"127.0.0.1:{self._port + 1}"
        timing = {"ttl": 20, "loop_wait": 2, "retry_timeout": 8}
        config = {
            "scope": "jobs",
            "name": f"node{self._port}",
            "etcd3": {"host": etcd},
            "restapi": {"listen": api, "connect_address": api},
            "watchdog": {"mode": "off"},
            "bootstrap": {
                "dcs": {"synchronous_mode": True, "synchronous_mode_strict": True, **timing},
                "initdb": ["no-sync", {"encoding": "UTF8"}],
            },
            "postgresql": {
                "listen": self.address,
                "connect_address": self.address,
                "bin_dir": str(programs),
                "data_dir": str(self._data),
                "authentication": {"superuser": {"username": "actorjobs"}, "replication": {"username": "replicator"}},
                # The asynchronous standby may be ahead of the new leader, which cannot commit until it has a standby.
                "remove_data_directory_on_diverged_timelines": True,
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {"unix_socket_directories": str(self._servers.directory)},
            },
        }
        path = self._servers.write(f"{self._port}.yml", json.dumps(config))
        self._servers.callback(self._kill_postgres)
        self._patroni = await self._servers.start("patroni", path, ready="no action. I am")

    def crash(self) -> None:
        kill(self._patroni)
        self._kill_postgres()

    def _kill_postgres(self) -> None:
        """Shut down immediately. Patroni starts PostgreSQL in a separate session."""
        pid_file = self._data / "postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            while True:
                os.kill(int(pid_file.read_text().split()[0]), signal.SIGQUIT)
                time.sleep(0.1)


async def start_cluster(servers: Servers, programs: Path) -> list[Node]:
    """Return the nodes, starting with the leader."""
    port = free_port()
    etcd = f"127.0.0.1:{port}"
    urls = [f"--{name}-client-urls=http://{etcd}" for name in ("listen", "advertise")]
    await servers.start("etcd", *urls, f"--listen-peer-urls=http://127.0.0.1:{port + 1}", ready="ready to serve")
    nodes = [Node(servers) for _ in range(3)]
    for node in nodes:
        await node.start(etcd, programs)
    is_synchronous = "SELECT current_setting('synchronous_standby_names') LIKE 'node%'"
    await becomes(lambda: fetch_value(nodes[0].url, is_synchronous))
    return nodes


async def test_failover_loses_no_acknowledged_run(
    private_servers: Servers, postgres_programs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "STATEMENT_TIMEOUT_SECONDS", 2.0)
    nodes = await start_cluster(private_servers, postgres_programs)
    leader = nodes[0]
    url = f"postgresql://actorjobs@{','.join(node.address for node in nodes)}/postgres"
    await answered(lambda: migrate(url))
    finding = await answered(lambda: diagnose_replication(url))
    assert (finding.level, finding.message.split()[0]) == ("ok", "synchronous")

    numbers = itertools.count()
    acknowledged: dict[int, str] = {}
    calls = Counter[int]()
    shipped: set[int] = set()
    recharged: list[int] = []

    @aj.job("patroni:order")
    async def fulfill(ctx: aj.DurableContext, order: int) -> int:
        async def charge() -> None:
            if order in shipped:  # The next step has started, so this step was acknowledged.
                recharged.append(order)

        await ctx.step("charge", charge)
        await ctx.step("ship", lambda: shipped.add(order))
        return order

    async def dispatch(order: int) -> str:
        calls[order] += 1
        return (await client.dispatch(fulfill.options(idempotency_key=str(order)).envelope(order))).id

    async def produce() -> None:
        for order in numbers:
            acknowledged[order] = await answered(partial(dispatch, order))
            await asyncio.sleep(0.02)

    async with (
        aj.Runtime(store=url, jobs=[fulfill]),
        aj.Runtime(store=url, jobs=[fulfill]),
        aj.Runtime(store=url, jobs=[fulfill]).client() as client,
    ):
        async with asyncio.TaskGroup() as tasks:
            callers = [tasks.create_task(produce()) for _ in range(CALLERS)]
            await until(lambda: len(shipped) >= 200)
            # Cut off the standbys first, so that retries find runs that only the leader has.
            senders = await fetch_value(leader.url, "SELECT array_agg(pid) FROM pg_stat_replication")
            try:
                for pid in senders:
                    os.kill(pid, signal.SIGSTOP)
                calls.clear()
                await until(lambda: calls.total() >= 3 * CALLERS)
            finally:
                await asyncio.to_thread(leader.crash)  # The postmaster kills the stopped processes.
            target = len(acknowledged) + 200
            await until(lambda: len(acknowledged) >= target)
            for caller in callers:
                caller.cancel()
        for order, run_id in acknowledged.items():
            assert (await answered(partial(client.runs.wait, run_id, TIMEOUT_SECONDS))).result == order
        assert await answered(lambda: dispatch(0)) == acknowledged[0]
    assert not recharged
