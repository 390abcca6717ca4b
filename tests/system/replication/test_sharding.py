"""The code and commands of docs/production/sharding.md, on two PostgreSQL servers."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncGenerator, Generator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import uuid4

import asyncpg
import httpx
import pytest
from sqlalchemy.ext.asyncio import create_async_engine

import actorjobs as aj
from tests.brokers.topologies import forget
from tests.project.docs.blocks import blocks_of
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, becomes, polling
from tests.system.replication.support import fetch_value, kill, migrate
from tests.system.support.postgres import PostgresServer

pytestmark = pytest.mark.long

BLOCKS = blocks_of((ROOT / "docs/production/sharding.md").read_text(encoding="utf-8"))
ACTIONS = ("charge", "invoice", "receipt")
PUBLISH = """
import asyncio, sys
from shop.publish import PRODUCERS, publish_charge

async def main(tenant, *orders):
    eu, us = PRODUCERS.values()
    async with eu, us:
        for order in sorted(orders * 2):
            await publish_charge(tenant, int(order))

asyncio.run(main(*sys.argv[1:]))
"""

ServerPair = tuple[PostgresServer, PostgresServer]


def find_script(text: str) -> str:
    """Return the guide's only bash block that contains `text`."""
    [script] = [block.text for block in BLOCKS if block.language == "bash" and text in block.text]
    return script


class Shell:
    """A working directory and an environment for the guide's commands."""

    def __init__(self, directory: Path, postgres_programs: Path, **variables: str) -> None:
        self.directory = directory
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
        search_path = f"{Path(sys.executable).parent}:{postgres_programs}:{os.environ['PATH']}"
        self._environment = inherited | variables | {"PATH": search_path}

    @contextmanager
    def start(self, script: str) -> Generator[subprocess.Popen[bytes]]:
        command = ["bash", "-ec", script]
        process = subprocess.Popen(command, cwd=self.directory, env=self._environment, start_new_session=True)
        try:
            yield process
        finally:
            kill(process)

    async def run(self, script: str) -> None:
        with self.start(script) as process:
            assert await asyncio.to_thread(process.wait, TIMEOUT_SECONDS) == 0, script


@pytest.fixture
async def server_pair(postgres_programs: Path) -> AsyncGenerator[ServerPair]:
    """Two servers whose databases have the same name."""
    async with (
        PostgresServer(postgres_programs, settings="-c wal_level=logical") as first,
        PostgresServer(postgres_programs) as second,
    ):
        yield first, second


@pytest.fixture
async def shop(
    server_pair: ServerPair, rabbitmq_server: str, postgres_programs: Path, tmp_path: Path
) -> AsyncGenerator[Shell]:
    """The guide's application, with unique namespaces because RabbitMQ is shared."""
    prefix = f"shop{uuid4().hex[:12]}-"
    (tmp_path / "shop").mkdir()
    for block in BLOCKS:
        if block.file:
            (tmp_path / block.file).write_text(block.text.replace("shop-", prefix), encoding="utf-8")
    shutil.copy(Path(__file__).with_name("sharded_jobs.py"), tmp_path / "shop" / "jobs.py")
    (tmp_path / "publish.py").write_text(PUBLISH, encoding="utf-8")
    eu, us = server_pair
    yield Shell(
        tmp_path, postgres_programs, EU_STORE_URL=eu.url, US_STORE_URL=us.url, ACTORJOBS_BROKER_URL=rabbitmq_server
    )
    for shard in ("eu", "us"):
        await forget(rabbitmq_server, prefix + shard, ["default"])


async def post_order(port: int, tenant: str, order: int) -> int:
    """Return the response's status code, once the server is listening."""
    async with httpx.AsyncClient(timeout=TIMEOUT_SECONDS, headers={"x-tenant": tenant}) as client:
        async for _ in polling():
            try:
                return (await client.post(f"http://127.0.0.1:{port}/orders/{order}/charge")).status_code
            except httpx.ConnectError:
                continue
    raise AssertionError("unreachable")


async def wait_for_orders(server: PostgresServer, tenant: str, count: int) -> None:
    query = f"SELECT count(*) >= {count * len(ACTIONS)} FROM actorjobs_runs WHERE tenant = '{tenant}'"
    await becomes(lambda: fetch_value(server.url, f"{query} AND state = 'succeeded'"))


async def test_shards_apply_each_effect_once_and_fail_independently(shop: Shell, server_pair: ServerPair) -> None:
    eu, us = server_pair
    shards = {"acme": eu, "globex": us}
    port = free_port()
    web_command = f"exec uvicorn shop.web:app --port {port}"
    with ExitStack() as workers:
        for command in find_script("actorjobs worker").splitlines():
            if command.endswith("&"):
                workers.enter_context(shop.start(f"exec {command.removesuffix('&')}"))
            else:
                await shop.run(command)

        with shop.start(web_command):
            for tenant, server in shards.items():
                assert [await post_order(port, tenant, order) for order in (0, 0, 1)] == [202, 202, 202]
                await wait_for_orders(server, tenant, 2)  # The worker has now declared its queue.
                await shop.run(f"python publish.py {tenant} {{1..9}}")
                await wait_for_orders(server, tenant, 10)
            await us.stop("immediate")
            assert [await post_order(port, tenant, 10) for tenant in shards] == [202, 503]

        with shop.start(web_command):  # This process starts during the outage.
            assert [await post_order(port, tenant, 11) for tenant in shards] == [202, 503]
            for tenant in reversed(shards):
                await shop.run(f"python publish.py {tenant} {{12..19}}")
            await wait_for_orders(eu, "acme", 20)

            await us.start()
            async for _ in polling():
                if [await post_order(port, "globex", order) for order in (10, 11)] == [202, 202]:
                    break
            await wait_for_orders(us, "globex", 20)

    effects = (shop.directory / "effects.log").read_text(encoding="utf-8").splitlines()
    expected = [f"{action} {tenant} {order}" for action in ACTIONS for tenant in shards for order in range(20)]
    assert sorted(effects) == sorted(expected)
    for tenant, server in shards.items():
        assert await fetch_value(server.url, "SELECT array_agg(tenant) FROM actorjobs_runs") == [tenant] * 60


@aj.job("move:double")
async def double(number: int) -> int:
    return 2 * number


async def finish_replication(old: PostgresServer, new: PostgresServer) -> None:
    position = await fetch_value(old.url, "SELECT pg_current_wal_lsn()::text")
    await becomes(lambda: fetch_value(new.url, "SELECT bool_and(srsubstate = 'r') FROM pg_subscription_rel"))
    await becomes(lambda: fetch_value(old.url, f"SELECT bool_and(replay_lsn >= '{position}') FROM pg_stat_replication"))
    await fetch_value(new.url, "DROP SUBSCRIPTION actorjobs")
    async with aj.Runtime(store=new.url).client() as client:
        [advice] = [finding.advice for finding in await client.diagnose() if finding.check == "sequences"]
    for statement in re.findall(r"SELECT setval[^;]+", advice):
        await fetch_value(new.url, statement)


@pytest.mark.parametrize("method", ["dump", "replication"])
async def test_moved_store_keeps_its_runs_and_old_tables_reject_writes(
    method: str, server_pair: ServerPair, postgres_programs: Path, tmp_path: Path
) -> None:
    old, new = server_pair
    shell = Shell(tmp_path, postgres_programs, OLD_URL=old.url, NEW_URL=new.url)
    await migrate(old.url)
    await fetch_value(old.url, "CREATE TABLE orders (id integer)")
    async with aj.Runtime(store=old.url, jobs=[double]).client() as client:
        if method == "replication":
            await shell.run(find_script("--schema-only"))
        waiting = await double.options(idempotency_key="key").dispatch(21)
        await client.runs.cancel((await double.dispatch(0)).id)  # This advances the sequences.
    if method == "replication":
        await finish_replication(old, new)
    else:
        await shell.run(find_script("store.sql"))
    await shell.run(find_script("RENAME"))

    assert await fetch_value(old.url, "SELECT count(*) FROM orders") == 0
    with pytest.raises(aj.errors.SchemaOutdated):
        await aj.Runtime(store=old.url).open()
    async with aj.Runtime(store=new.url, jobs=[double]) as runtime:
        repeated = await double.options(idempotency_key="key").dispatch(21)
        assert repeated.id == waiting.id
        assert await repeated.result(timeout=TIMEOUT_SECONDS) == 42
        await runtime.runs.cancel((await double.options(delay=3600).dispatch(0)).id)
        for dispatch in (dispatch_with_asyncpg, dispatch_with_sqlalchemy):
            await dispatch(new.url)
            with pytest.raises(aj.InvalidOption):
                await dispatch(old.url)


async def dispatch_with_asyncpg(url: str) -> None:
    connection = await asyncpg.connect(url)
    try:
        async with connection.transaction():
            await double.options(tx=connection).dispatch(1)
    finally:
        await connection.close()


async def dispatch_with_sqlalchemy(url: str) -> None:
    engine = create_async_engine(url.replace("postgresql:", "postgresql+asyncpg:"))
    try:
        async with engine.begin() as connection:
            await double.options(tx=connection).dispatch(1)
    finally:
        await engine.dispose()
