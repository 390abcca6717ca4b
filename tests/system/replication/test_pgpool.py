"""Read/write splitting through Pgpool-II, with a standby that has stopped replaying."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.engine import make_url

import actorjobs as aj
from actorjobs._store.backends.postgres.database import PostgresDatabase
from actorjobs._worker.maintenance.rescue import Reconciler
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, answered, until
from tests.system.replication.support import Servers, diagnose_replication, fetch_value, migrate
from tests.system.support.postgres import PostgresServer

pytestmark = pytest.mark.long

ONLY_STANDBY = {"backend_weight0": 0}
PER_STATEMENT = {"statement_level_load_balance": "on"}


@dataclass
class Pair:
    servers: Servers
    primary: str
    standby: str

    async def start_pgpool(self, overrides: dict[str, Any], port: int | None = None) -> str:
        port = port or free_port()
        directory = self.servers.directory
        settings = {
            "backend_clustering_mode": "streaming_replication",
            "listen_addresses": "127.0.0.1",
            "port": port,
            "pcp_port": port + 1,
            "pid_file_name": directory / f"{port}.pid",
            "pool_passwd": "",
            "sr_check_user": "actorjobs",
            "num_init_children": 16,
            "load_balance_mode": "on",
            **dict.fromkeys(("socket_dir", "pcp_socket_dir", "logdir"), directory),
        }
        for index, url in enumerate((self.primary, self.standby)):
            node = {"hostname": "127.0.0.1", "port": make_url(url).port, "weight": 1}
            settings |= {f"backend_{name}{index}": value for name, value in node.items()}
        lines = [f"{name} = '{value}'\n" for name, value in (settings | overrides).items()]
        config = self.servers.write(f"{port}.conf", "".join(lines))
        process = await self.servers.start("pgpool", "-n", "-f", config, ready="successfully started")
        # Only a clean shutdown frees the shared memory.
        self.servers.callback(process.wait, TIMEOUT_SECONDS)
        self.servers.callback(process.send_signal, signal.SIGINT)
        return str(make_url(self.primary).set(port=port))


@pytest.fixture
async def pair(private_servers: Servers, postgres_programs: Path) -> AsyncGenerator[Pair]:
    async with PostgresServer(postgres_programs) as primary:
        await migrate(primary.url)
        async with PostgresServer(postgres_programs, primary=primary) as standby:
            await fetch_value(standby.url, "SELECT pg_wal_replay_pause()")
            with private_servers:
                yield Pair(private_servers, primary.url, standby.url)


@aj.job("pgpool:double")
async def double(n: int) -> int:
    return 2 * n


async def test_splitting_is_rejected(pair: Pair) -> None:
    by_name = {"app_name_redirect_preference_list": "actorjobs:standby"}
    for settings in (ONLY_STANDBY, {}, PER_STATEMENT, by_name):
        url = await pair.start_pgpool(settings)
        for options in (
            "",
            "?prepared_statements=off",
        ) * 4:  # With equal weights, half of the sessions read from the primary.
            with pytest.raises(aj.InvalidOption, match="sends reads to a standby"):
                await diagnose_replication(url + options)


async def test_rejection_ends_retries(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    port = free_port()
    async with aj.Runtime(store=str(make_url(pair.primary).set(port=port))).when_reachable():
        await pair.start_pgpool(ONLY_STANDBY, port)
        await until(lambda: "Restart the application" in caplog.text)
    assert "sends reads to a standby" in caplog.text


async def test_pgpool_works_without_splitting(pair: Pair) -> None:
    by_name = {"app_name_redirect_preference_list": "actorjobs:primary"}
    for settings in ({"load_balance_mode": "off"}, {"backend_weight1": 0}, by_name):
        async with aj.Runtime(store=await pair.start_pgpool(settings), jobs=[double]):
            assert await (await double.dispatch(2)).result(TIMEOUT_SECONDS) == 4


async def test_client_of_standby_recovers_after_promotion(pair: Pair) -> None:
    finding = await diagnose_replication(pair.primary)
    assert finding.level == "warning"
    assert finding.message.startswith("asynchronous; a failover can lose")
    assert "read-only standby" in (await diagnose_replication(pair.standby)).message
    async with aj.Runtime(store=pair.standby, jobs=[double]).client():
        with pytest.raises(aj.StoreUnavailable):
            await double.dispatch(1)
        await fetch_value(pair.standby, "SELECT pg_promote()")
        await answered(lambda: double.dispatch(1))
    assert (await diagnose_replication(pair.standby)).level == "ok"


@pytest.mark.parametrize("settings", [ONLY_STANDBY, PER_STATEMENT], ids=["per session", "per statement"])
async def test_undetected_splitting_repeats_nothing(
    pair: Pair, settings: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    effects: list[tuple[str, int]] = []
    reconciled: list[None] = []
    reconcile = Reconciler.reconcile

    async def count(*arguments: Any) -> None:
        await reconcile(*arguments)
        reconciled.append(None)

    @aj.job("pgpool:order")
    async def fulfill(ctx: aj.DurableContext, order: int) -> int:
        async def charge() -> None:
            effects.append(("charge", order))
            target = len(reconciled) + 2
            await until(lambda: len(reconciled) >= target)

        async def book() -> None:
            effects.append(("book", order))
            async with client.store.engine.begin() as connection:
                await ctx.record_step_in(connection, None)

        await ctx.step("charge", charge)
        await ctx.step("book", book)
        total = await ctx.wait_for(await ctx.dispatch("total", double, order))
        await ctx.sleep("pause", 2)
        assert effects.count(("charge", order)) == 1
        return total

    monkeypatch.setattr(Reconciler, "reconcile", count)
    monkeypatch.setattr(PostgresDatabase, "_check_topology", lambda *_: None)
    async with aj.Runtime(store=pair.primary, jobs=[double]) as client:
        handles = [await client.dispatch(fulfill.envelope(order)) for order in range(5)]
        # A prepared statement would stay on the node that prepared it.
        options = "?prepared_statements=off" if settings == PER_STATEMENT else ""
        async with aj.Runtime(store=await pair.start_pgpool(settings) + options, jobs=[fulfill, double]):
            runs = await asyncio.gather(*(client.runs.wait(handle.id, TIMEOUT_SECONDS) for handle in handles))
    assert sorted(effects) == [(step, order) for step in ("book", "charge") for order in range(5)]
    assert [(run.result, len(run.errors)) for run in runs] == [(2 * order, 0) for order in range(5)]
