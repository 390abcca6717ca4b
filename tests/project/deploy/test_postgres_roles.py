"""The roles of deploy/postgres-roles.sql, tested in a dedicated database."""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy.engine import make_url

import actorjobs as aj
from actorjobs._store.sql.migrate import upgrade
from actorjobs.testing.harness import JobHarness
from tests.brokers.topologies import forget
from tests.features.batches.test_batches import ended
from tests.features.duplicates.test_deferred_runs import dispatch_in_transaction, list_waiting, save
from tests.project.deploy.test_restarts import documented
from tests.store.databases import admin_engine, create_database, drop_database
from tests.support import ROOT
from tests.system.replication.support import fetch_value
from tests.system.support.postgres import PostgresServer

SQL = (ROOT / "deploy" / "postgres-roles.sql").read_text(encoding="utf-8")
ROLES = ("owner", "worker", "client", "reader")
PASSWORD = "a-password"


@aj.job("roles:flaky", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def flaky(ctx: aj.JobContext) -> int:
    if ctx.attempt == 1:
        raise RuntimeError("not yet")
    return ctx.attempt


@aj.job("roles:one", unique=aj.Unique(on_conflict="replace"))
async def unique_job(ctx: aj.DurableContext, text: str) -> None: ...


@aj.job("roles:durable")
async def durable(ctx: aj.DurableContext) -> int:
    attempt = await ctx.wait_for(await ctx.dispatch("child", flaky))
    await ctx.wait_for("greeting")
    return await ctx.step("last", lambda: attempt)


class Database:
    """A database whose roles have a unique prefix, because roles are server-wide."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.prefix = f"aj{os.getpid()}{os.urandom(3).hex()}"

    def url_for(self, role: str) -> str:
        url = make_url(self.url).set(username=f"{self.prefix}_{role}", password=PASSWORD)
        return url.render_as_string(hide_password=False)

    async def administer(self, *statements: str) -> None:
        connection = await asyncpg.connect(self.url)
        try:
            for statement in statements:
                await connection.execute(statement)
        finally:
            await connection.close()

    async def apply(self) -> None:
        await self.administer(re.sub(r"\bjobs_", f"{self.prefix}_", SQL))

    async def query(self, role: str, statement: str) -> list[Any]:
        connection = await asyncpg.connect(self.url_for(role))
        try:
            rows: list[Any] = await connection.fetch(statement)
            return rows
        finally:
            await connection.close()


@pytest.fixture
async def database(postgres_server: str) -> AsyncGenerator[Database]:
    """A database set up as the script documents: apply, migrate as owner, apply again."""
    database = Database(await create_database(postgres_server, is_migrated=False))
    try:
        await database.apply()
        await database.administer(*(f"ALTER ROLE {database.prefix}_{role} PASSWORD '{PASSWORD}'" for role in ROLES))
        engine = admin_engine(database.url_for("owner"))
        async with engine.begin() as connection:
            await connection.run_sync(upgrade)
        await engine.dispose()
        await database.apply()
        yield database
    finally:
        roles = ", ".join(f"{database.prefix}_{role}" for role in ROLES)
        await drop_database(postgres_server, database.url)
        database.url = postgres_server
        await database.administer(f"DROP ROLE {roles}")


@pytest.mark.parametrize("broker", ["embedded", "rabbitmq"])
async def test_each_role_has_the_privileges_it_needs(database: Database, broker: str, rabbitmq_server: str) -> None:
    namespace = f"roles-{os.urandom(4).hex()}"
    options: dict[str, Any] = {"jobs": [flaky, unique_job], "namespace": namespace}
    if broker == "rabbitmq":
        options["broker"] = rabbitmq_server
    try:
        async with (
            aj.Runtime(store=database.url_for("client"), **options).client() as client,
            aj.Runtime(store=database.url_for("worker"), **options) as worker,
        ):
            run = await client.dispatch(flaky)
            assert await run.result(timeout=60) == 2
            await worker.queues.pause("default", reason="a test")
            waiting = await client.dispatch(unique_job.options(delay=60), "a")
            assert (await client.dispatch(unique_job.options(delay=60), "a")).id == waiting.id
            await client.runs.send(waiting.id, "greeting", "hello")
            await client.runs.cancel(waiting.id)
            assert (await client.runs.get(waiting.id)).state is aj.RunState.CANCELED
            await client.runs.retry(waiting.id)
            replayed = await client.runs.replay(run.id, again=True)
            assert len(await client.runs.list()) == 3
            operation = await client.store.operations.begin("replay", f"run {run.id}")  # The dashboard does this.
            await client.store.operations.report_progress(operation, 1, 1)
            assert [entry.action for entry in await client.audit.list()] == ["replay", "retry", "cancel", "pause"]
            await client.runs.cancel(replayed.id)
            await client.runs.delete(run.id)
            await client.dispatch_many([flaky.envelope() for _ in range(3)])
            schedule = aj.Schedule("roles", job=flaky, cron="@yearly")
            await client.schedules.put(schedule)
            await client.schedules.delete("roles")
            async with client.batch("batch", then=flaky) as batch:
                await batch.dispatch(flaky)
            await worker.queues.resume("default")
            assert (await ended(client, batch)).state == "succeeded"
            assert not [finding for finding in await worker.diagnose() if finding.level == "error"]
        rows = await database.query("reader", "SELECT count(*) FROM actorjobs_runs")
        assert rows[0][0] == 7
    finally:
        if broker == "rabbitmq":
            await asyncio.shield(forget(rabbitmq_server, namespace, ("default",)))


@pytest.mark.long
async def test_documented_commands_need_no_superuser(postgres_programs: Path) -> None:
    [commands] = documented("bash", "postgres-roles.sql")
    assert commands.count("psql ") == commands.count("psql -v ON_ERROR_STOP=1 ") == 2
    async with PostgresServer(postgres_programs) as server:
        await fetch_value(server.url, "CREATE ROLE administrator LOGIN CREATEROLE")
        await fetch_value(server.url, "CREATE DATABASE shop OWNER administrator")
        address = f"127.0.0.1:{make_url(server.url).port}/shop"
        script = commands.replace(":...@host/DATABASE", f"@{address}")
        script = script.replace("DATABASE", f"postgresql://administrator@{address}")
        environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{postgres_programs}:{os.environ['PATH']}"}
        await asyncio.to_thread(subprocess.run, ["bash", "-ec", script], cwd=ROOT, env=environment, check=True)

        async with (
            aj.Runtime(store=f"postgresql://jobs_client@{address}", jobs=[flaky]).client() as client,
            aj.Runtime(store=f"postgresql://jobs_worker@{address}", jobs=[flaky]),
        ):
            assert await (await client.dispatch(flaky)).result(timeout=60) == 2
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await fetch_value(f"postgresql://jobs_worker@{address}", "DELETE FROM actorjobs_audit_log")


async def test_client_role_can_merge_deferred_runs(database: Database) -> None:
    async with aj.Runtime(store=database.url_for("client"), jobs=[save]).client() as client:
        for text in ("old", "new"):
            await dispatch_in_transaction(client, save.envelope(text))
        assert await list_waiting(client) == ["new"]


async def test_client_role_can_operate_durable_runs(database: Database) -> None:
    async with (
        aj.Runtime(store=database.url_for("client"), jobs=[flaky, durable]).client() as client,
        aj.Runtime(store=database.url_for("worker"), jobs=[flaky, durable]),
    ):
        await client.runs.send(durable.key("early"), "greeting")
        run = await client.dispatch(durable.options(idempotency_key="early"))
        assert await run.result(timeout=60) == 2
        replayed = await client.runs.replay(run.id, again=True)
        await client.runs.send(replayed.id, "greeting")
        assert (await client.runs.wait(replayed.id, 60)).result == 2
        for run_id in (replayed.id, run.id):
            await client.runs.delete(run_id)
    for table in ("steps", "waits", "messages"):
        assert not await database.query("reader", f"SELECT * FROM actorjobs_{table}")


@pytest.mark.parametrize(
    ("role", "statement"),
    [
        ("reader", "DELETE FROM actorjobs_runs"),
        ("reader", "UPDATE actorjobs_queues SET is_paused = true"),
        ("reader", "UPDATE actorjobs_schedules SET missed = 1"),
        ("reader", "DELETE FROM actorjobs_messages"),
        ("client", "UPDATE actorjobs_queues SET is_paused = true"),
        ("client", "DELETE FROM actorjobs_workers"),
        ("client", "UPDATE actorjobs_attempts SET outcome = 'succeeded'"),
        ("client", "UPDATE actorjobs_audit_log SET action = 'x'"),
        ("worker", "DROP TABLE actorjobs_runs"),
        ("worker", "CREATE TABLE mine (id int)"),
        ("client", "TRUNCATE actorjobs_runs"),
        ("worker", "SELECT * FROM application_table"),
    ],
)
async def test_roles_have_no_other_privileges(database: Database, role: str, statement: str) -> None:
    await database.administer("CREATE TABLE application_table (id int)")
    await database.apply()
    with pytest.raises(asyncpg.InsufficientPrivilegeError):
        await database.query(role, statement)


async def test_client_role_cannot_start_a_worker(database: Database) -> None:
    with pytest.raises(aj.errors.StorePermissionDenied, match="permission denied for table actorjobs_jobs") as denied:
        async with aj.Runtime(store=database.url_for("client"), jobs=[flaky]):
            pass
    assert PASSWORD not in str(denied.value)


async def test_client_replaces_a_unique_run_that_has_failed(database: Database) -> None:
    @aj.job(
        "roles:latest",
        unique=aj.Unique(by=["account"], while_="active", on_conflict="replace"),
        retry=aj.Retry(2, aj.Fixed(3600)),
    )
    async def latest(account: int, text: str) -> None:
        raise RuntimeError(text)

    async with JobHarness(latest, store=database.url_for("worker"), namespace="default") as harness:
        run = await latest.dispatch(1, "old")
        await harness.advance(1)
    async with aj.Runtime(store=database.url_for("client"), jobs=[latest]).client() as client:
        assert (await client.dispatch(latest, 1, "new")).id == run.id
        assert (await client.runs.get(run.id)).payload["text"] == "new"
