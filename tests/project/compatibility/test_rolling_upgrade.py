"""Rehearse an upgrade from this release to the next one on PostgreSQL, under load."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._store.schema.tables import HEAD
from tests.project.compatibility.next_release import NEXT, build_next_release
from tests.project.compatibility.rolling_app import record, workflow
from tests.store.databases import create_database, drop_database
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS, becomes

APP = "tests.project.compatibility.rolling_app"
WORKER = ("actorjobs", "worker", f"{APP}:runtime")
BLOCKED_MIGRATION = """SELECT 1 FROM pg_stat_activity
  WHERE datname = current_database() AND wait_event_type = 'Lock' AND query LIKE 'ALTER TABLE%'"""

pytestmark = pytest.mark.long


class Deployment:
    """A database, a client of this release, and processes of both releases."""

    def __init__(self, url: str, client: aj.Runtime, directory: Path, stack: AsyncExitStack) -> None:
        self.client = client
        self.dispatched: list[str] = []
        self._url = url
        self._directory = directory
        self._stack = stack
        self._paths = {HEAD: ROOT, NEXT: build_next_release(directory / "next")}

    async def start(self, release: str, *command: str) -> Process:
        variables = {"ACTORJOBS_STORE_URL": self._url, "PYTHONPATH": f"{self._paths[release]}{os.pathsep}{ROOT}"}
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", *command, cwd=self._directory, env=os.environ | variables
        )
        self._stack.push_async_callback(stop, process)
        return process

    async def run(self, release: str, *command: str) -> None:
        assert await (await self.start(release, *command)).wait() == 0

    async def query(self, sql: str) -> list[Any]:
        async with self.client.store.engine.connect() as connection:
            return list(await connection.scalars(text(sql)))

    async def wait_for_row(self, sql: str) -> None:
        await becomes(lambda: self.query(sql))

    async def wait_for_call(self, name: str, release: str) -> None:
        await self.wait_for_row(f"SELECT 1 FROM calls WHERE name LIKE '{name}' AND release = '{release}'")

    async def perform(self, *names: str) -> None:
        self.dispatched += names
        runs = [await record.dispatch(name) for name in names]
        for run in runs:
            await run.result(timeout=TIMEOUT_SECONDS)

    async def apply_load(self, stopped: asyncio.Event) -> None:
        while not stopped.is_set():
            await self.perform(*(f"load {len(self.dispatched) + offset}" for offset in range(20)))


async def stop(process: Process) -> int:
    if process.returncode is None:
        process.terminate()
    return await process.wait()


@pytest.fixture
async def deployment(postgres_server: str, tmp_path: Path) -> AsyncGenerator[Deployment]:
    async with AsyncExitStack() as stack:
        url = await create_database(postgres_server)
        stack.push_async_callback(drop_database, postgres_server, url)
        client = await stack.enter_async_context(aj.Runtime(store=url, jobs=[record, workflow]).client())
        async with client.store.engine.begin() as connection:
            await connection.execute(text("CREATE TABLE calls (id serial, name text, release text)"))
        yield Deployment(url, client, tmp_path, stack)


async def test_rolling_upgrade_loses_and_repeats_nothing(deployment: Deployment) -> None:
    old_worker = await deployment.start(HEAD, *WORKER)
    suspended = await workflow.dispatch("workflow")
    stopped = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(deployment.apply_load(stopped))
        await deployment.wait_for_call("workflow before", HEAD)
        await deployment.run(NEXT, "actorjobs", "db", "upgrade")
        assert await deployment.client.store.schema_version() == NEXT

        new_worker = await deployment.start(NEXT, *WORKER)
        await deployment.wait_for_call("load %", NEXT)
        await deployment.wait_for_row(f"""SELECT 1 FROM calls WHERE release = '{HEAD}'
            AND id > (SELECT min(id) FROM calls WHERE release = '{NEXT}')""")

        assert await stop(old_worker) == 0
        await deployment.client.runs.send(suspended.id, "resume", "now")
        await deployment.wait_for_call("workflow after", NEXT)

        # Roll back the workers, and then the schema.
        await deployment.start(HEAD, *WORKER)
        assert await stop(new_worker) == 0
        await deployment.perform("after the rollback")
        await deployment.run(NEXT, "actorjobs", "db", "downgrade")
        await deployment.perform("after the downgrade")
        stopped.set()

    expected = [*deployment.dispatched, "workflow before", "workflow after"]
    assert sorted(await deployment.query("SELECT name FROM calls")) == sorted(expected)
    assert await deployment.query("SELECT DISTINCT state FROM actorjobs_runs") == ["succeeded"]
    assert await deployment.client.store.schema_version() == HEAD


async def test_old_worker_performs_what_the_next_release_stored(deployment: Deployment) -> None:
    await deployment.run(NEXT, "actorjobs", "db", "upgrade")
    await deployment.run(NEXT, APP)
    assert await deployment.query("SELECT region FROM actorjobs_runs") == ["eu"]
    await deployment.start(HEAD, *WORKER)
    await deployment.wait_for_row("SELECT 1 FROM actorjobs_batches WHERE ended_at IS NOT NULL")
    assert await deployment.query("SELECT name FROM calls ORDER BY id") == ["member", "callback"]

    assert (await deployment.client.schedules.get("yearly")).last_error is None
    await deployment.client.schedules.run_now("yearly")
    await deployment.wait_for_call("tick", HEAD)


async def test_blocked_migration_does_not_block_workers(deployment: Deployment) -> None:
    """PostgreSQL queues every statement behind an `ALTER TABLE` that is waiting for its lock."""
    await deployment.start(HEAD, *WORKER)
    await deployment.perform("before")
    async with deployment.client.store.engine.begin() as connection:
        await record.options(tx=connection).dispatch("in a long transaction")
        migration = await deployment.start(NEXT, "actorjobs", "db", "upgrade")
        await deployment.wait_for_row(BLOCKED_MIGRATION)
        await deployment.perform("during")
    assert await migration.wait() == 0
    await deployment.wait_for_call("in a long transaction", HEAD)
