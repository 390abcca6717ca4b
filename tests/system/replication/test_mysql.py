"""Clusters, replicas, and proxies of MariaDB and MySQL."""

from __future__ import annotations

import asyncio
import subprocess
import uuid
from contextlib import closing, suppress
from typing import Any

import pymysql
import pytest

import actorjobs as aj
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until
from tests.system.replication.support import GALERA, Servers, diagnose_replication, kill, migrate

pytestmark = pytest.mark.long

NEWEST_MYSQL = [str(ROOT / "scripts" / "install" / "newest"), "mysql"]
STATE_TRANSFER = """#!/bin/sh
case "$*" in *"--role joiner"*)
  echo "ready 127.0.0.1:1"
  for _ in $(seq 1000); do [ -s "$HOME/gtid" ] && break; sleep 0.1; done
  exec cat "$HOME/gtid"
esac
while [ "$1" != --gtid ]; do shift; done
echo "$2" >"$HOME/gtid"
echo continue
echo "done $2"
"""
"""Galera's state transfer for a node that starts from a copy. The usual scripts need a system-wide server."""


class Node:
    """A private MariaDB or MySQL server."""

    process: subprocess.Popen[bytes]

    def __init__(self, servers: Servers, *, mysql: bool = False) -> None:
        self._servers = servers
        self._wrapper = NEWEST_MYSQL if mysql else []
        self.port = free_port()
        self.data = servers.directory / str(self.port)
        self.url = f"mysql://jobs@127.0.0.1:{self.port}/jobs"
        self._options = ["--no-defaults", f"--datadir={self.data}", f"--tmpdir={servers.directory}"]
        self._options += ["--secure-file-priv=NULL", "--mysqlx=OFF"] if mysql else ["--innodb-log-file-size=8M"]

    async def create(self, *options: str) -> None:
        """Start a new server with an empty database, and a user without global privileges."""
        if self._wrapper:
            command = ["mysqld", *self._options, "--initialize-insecure"]
        else:
            command = [
                "mariadb-install-db",
                *self._options,
                "--skip-test-db",
                "--auth-root-authentication-method=normal",
            ]
        await self._servers.start(*command, ready=None, wrapper=self._wrapper)
        await self.start(*options)
        self.execute("CREATE DATABASE jobs", "CREATE USER jobs", "GRANT ALL ON jobs.* TO jobs")

    async def start(self, *options: str) -> None:
        own = [
            f"--port={self.port}",
            f"--server-id={self.port}",
            f"--socket={self.data}.sock",
            f"--pid-file={self.data}.pid",
        ]
        command = [
            "mysqld" if self._wrapper else "mariadbd",
            *self._options,
            "--bind-address=127.0.0.1",
            *own,
            *options,
        ]
        self.process = await self._servers.start(*command, ready="ready for connections", wrapper=self._wrapper)

    async def clone(self) -> Node:
        """Shut down, and return a stopped server with the same data."""
        self.process.terminate()
        await until(lambda: self.process.poll() is not None)
        other = Node(self._servers)
        await self._servers.start("cp", "-r", self.data, other.data, ready=None)
        return other

    def execute(self, *statements: str) -> Any:
        with (
            pymysql.connect(unix_socket=f"{self.data}.sock", user="root", autocommit=True) as connection,
            connection.cursor() as cursor,
        ):
            for statement in statements:
                cursor.execute(statement)
            return cursor.fetchall()

    async def wait_for_finding(self, level: str, message: str) -> None:
        async def is_reported() -> bool:
            finding = await diagnose_replication(self.url)
            print(finding)
            return finding.level == level and finding.message.startswith(message)

        await becomes(is_reported)


async def start_galera(servers: Servers) -> tuple[Node, Node]:
    def build_options(node: Node, peers: str = "") -> list[str]:
        addresses = f"gmcast.listen_addr=tcp://127.0.0.1:{node.port + 1};ist.recv_addr=127.0.0.1:{free_port()}"
        return [
            "--binlog-format=ROW",
            "--innodb-autoinc-lock-mode=2",
            "--wsrep-on=ON",
            "--wsrep-sst-method=copied",
            f"--wsrep-provider={GALERA}",
            f"--wsrep-provider-options={addresses};gcache.size=16M",
            f"--wsrep-node-address=127.0.0.1:{node.port + 1}",
            f"--wsrep-cluster-address=gcomm://{peers}",
        ]

    servers.write("wsrep_sst_copied", STATE_TRANSFER).chmod(0o755)
    first = Node(servers)
    await first.create(*build_options(first))
    await migrate(first.url)
    second = await first.clone()
    await first.start(*build_options(first))
    await second.start(*build_options(second, f"127.0.0.1:{first.port + 1}"))
    await until(lambda: second.execute("SHOW STATUS LIKE 'wsrep_ready'")[0][1] == "ON")
    return first, second


async def test_galera_warns_and_keeps_limits_exact(private_servers: Servers, caplog: pytest.LogCaptureFixture) -> None:
    nodes = await start_galera(private_servers)
    await nodes[1].wait_for_finding("warning", "Galera")
    assert "only one write node is supported" in caplog.text
    events: list[str] = []

    async def post() -> None:
        events.append("start")
        await asyncio.sleep(0.2)
        events.append("end")

    limit = aj.Concurrency(1, key="ledger")
    debit, credit = (aj.job(f"galera:{name}", queue=name, limits=limit)(post) for name in ("debit", "credit"))
    async with (
        aj.Runtime(store=nodes[0].url, jobs=[debit]) as first,
        aj.Runtime(store=nodes[1].url, jobs=[credit]) as second,
    ):
        for _ in range(12):
            for handle in await asyncio.gather(first.dispatch(debit.envelope()), second.dispatch(credit.envelope())):
                await handle.result(TIMEOUT_SECONDS)
            await asyncio.sleep(0.3)  # Idle workers claim concurrently.
    assert events == ["start", "end"] * 24


@pytest.mark.server("mysql")
async def test_group_replication_needs_single_primary(private_servers: Servers) -> None:
    node = Node(private_servers, mysql=True)
    await node.create(
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        "--plugin-load-add=group_replication.so",
        "--plugin-load-add=semisync_source.so",
        "--group-replication-start-on-boot=OFF",
        "--group-replication-single-primary-mode=OFF",
        "--group-replication-bootstrap-group=ON",
        "--group-replication-communication-stack=XCOM",
        f"--group-replication-local-address=127.0.0.1:{node.port + 1}",
    )
    await migrate(node.url)
    node.execute("SET GLOBAL rpl_semi_sync_source_enabled = ON")
    assert "rpl_semi_sync_source_timeout" in (await diagnose_replication(node.url)).advice
    node.execute("SET GLOBAL rpl_semi_sync_source_enabled = OFF")
    node.execute(f"SET GLOBAL group_replication_group_name = '{uuid.uuid4()}'", "START GROUP_REPLICATION")
    await until(
        lambda: node.execute("SELECT member_state FROM performance_schema.replication_group_members") == (("ONLINE",),)
    )
    with pytest.raises(aj.InvalidOption, match="multi-primary"):
        await aj.Runtime(store=node.url).open()
    node.execute("SELECT group_replication_switch_to_single_primary_mode()")
    await node.wait_for_finding("ok", "single-primary Group Replication")


async def test_unsupported_engines_are_rejected(private_servers: Servers) -> None:
    node = Node(private_servers)
    await node.create()
    for name, version in {
        "TiDB": "8.0.11-TiDB-v8.5.0",
        "Vitess": "8.0.30-Vitess",
        "OceanBase": "5.7.25-OceanBase_CE-v4.3.5",
    }.items():
        kill(node.process)
        await node.start(f"--version={version}")
        with pytest.raises(aj.InvalidOption, match=f"got {name}"):
            await migrate(node.url)


@pytest.fixture
async def pair(private_servers: Servers) -> tuple[Node, Node]:
    """Return a primary and its asynchronous replica."""
    primary = Node(private_servers)
    await primary.create()
    await migrate(primary.url)
    replica = await primary.clone()
    await primary.start("--log-bin")
    await replica.start("--read-only", "--rpl-semi-sync-slave-enabled")
    replica.execute(
        f"CHANGE MASTER TO master_host = '127.0.0.1', master_port = {primary.port}, master_user = 'root'", "START SLAVE"
    )
    return primary, replica


async def test_doctor_reports_semisynchronous_replication(pair: tuple[Node, Node]) -> None:
    primary, replica = pair
    await replica.wait_for_finding("warning", "this server is a read-only standby")
    await primary.wait_for_finding("warning", "asynchronous; a failover can lose")
    primary.execute("SET GLOBAL rpl_semi_sync_master_enabled = ON")
    replica.execute("STOP SLAVE", "START SLAVE")
    await primary.wait_for_finding("warning", "semisynchronous, but not for every write")
    advice = (await diagnose_replication(primary.url)).advice
    primary.execute(*(f"SET GLOBAL {change}" for change in advice.removeprefix("Set ").rstrip(".").split(" and ")))
    await primary.wait_for_finding("ok", "semisynchronous;")
    kill(replica.process)
    primary.execute("SET GLOBAL rpl_semi_sync_master_timeout = 1", "CREATE DATABASE unreplicated")
    await primary.wait_for_finding("warning", "semisynchronous, but currently asynchronous")


async def test_splitting_is_rejected(pair: tuple[Node, Node]) -> None:
    """The proxy sends every SELECT without a lock to the replica, as a typical routing rule does."""

    async def read_packet(reader: asyncio.StreamReader) -> bytes:
        header = await reader.readexactly(4)
        return header + await reader.readexactly(int.from_bytes(header[:3], "little"))

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)

    async def split(from_client: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        from_primary, primary = await asyncio.open_connection("127.0.0.1", pair[0].port)
        from_replica, replica = await asyncio.open_connection("127.0.0.1", pair[1].port)
        with closing(client), closing(primary), closing(replica), suppress(OSError, asyncio.IncompleteReadError):
            tasks.create_task(forward(from_primary, client))
            await read_packet(from_replica)
            login = await read_packet(from_client)  # Without a password, one login suits both servers.
            primary.write(login)
            replica.write(login)
            await read_packet(from_replica)
            tasks.create_task(forward(from_replica, client))
            while packet := await read_packet(from_client):
                is_read = packet[5:].startswith(b"SELECT") and b"FOR UPDATE" not in packet
                (replica if is_read else primary).write(packet)

    async with asyncio.TaskGroup() as tasks, await asyncio.start_server(split, "127.0.0.1", 0) as proxy:
        with pytest.raises(aj.InvalidOption, match="sends reads to a standby"):
            await migrate(f"mysql://jobs@127.0.0.1:{proxy.sockets[0].getsockname()[1]}/jobs")
