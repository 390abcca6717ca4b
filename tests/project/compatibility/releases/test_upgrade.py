"""Upgrade a database server that has a backlog, and finish its runs with workers of both releases."""

from __future__ import annotations

import asyncio
import os
import sys
from asyncio.subprocess import Process
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine

import actorjobs as aj
from actorjobs._store.schema.tables import HEAD
from tests.project.compatibility.next_release import NEXT, build_next_release
from tests.project.compatibility.releases import upgrade_app
from tests.project.compatibility.releases.upgrade_app import CALLS_PER_ROUND, ENTRIES_PER_ROUND
from tests.store.databases import admin_engine, create_database, drop_database
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS, becomes

OLD = HEAD
NEW = NEXT
APP = upgrade_app.__name__
WORKER = ("actorjobs", "worker", f"{APP}:runtime")


pytestmark = pytest.mark.long


@dataclass
class Deployment:
    """A database, and the processes of both releases."""

    url: str
    engine: AsyncEngine
    new_path: Path
    stack: AsyncExitStack

    async def start(self, version: str, *command: str) -> Process:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", *command),
            cwd=self.new_path if version == NEW else ROOT,
            env=os.environ | {"ACTORJOBS_STORE_URL": self.url, "PYTHONPATH": str(ROOT)},
        )
        self.stack.push_async_callback(process.wait)
        self.stack.callback(lambda: process.returncode is None and process.kill())
        return process

    async def upgrade_schema(self, version: str) -> None:
        assert await (await self.start(version, "actorjobs", "db", "upgrade")).wait() == 0

    async def query(self, sql: str) -> list[Any]:
        async with self.engine.begin() as connection:
            result = await connection.execute(text(sql))
            return list(result.scalars()) if result.returns_rows else []

    async def wait_for_calls(self, *, producer: str, worker: str) -> None:
        """Wait until a worker has performed more of a producer's work."""
        [last] = await self.query("SELECT coalesce(max(id), 0) FROM calls")
        calls = f"SELECT 1 FROM calls WHERE id > {last} AND name LIKE '{producer} %' AND version = '{worker}'"
        await becomes(lambda: self.query(f"{calls} LIMIT 1 OFFSET {len(CALLS_PER_ROUND)}"))


async def stop(*processes: Process) -> None:
    for process in processes:
        process.terminate()
        assert await process.wait() == 0


@pytest.fixture
async def deployment(any_server: str, tmp_path: Path) -> AsyncGenerator[Deployment]:
    async with AsyncExitStack() as stack:
        url = await create_database(any_server, is_migrated=False)
        stack.push_async_callback(drop_database, any_server, url)
        engine = admin_engine(url)
        stack.push_async_callback(engine.dispose)
        yield Deployment(url, engine, build_next_release(tmp_path), stack)


async def test_upgrade_loses_and_repeats_nothing(deployment: Deployment) -> None:
    await deployment.query("CREATE TABLE calls (id serial, name text, version text)")
    await deployment.upgrade_schema(OLD)
    old_worker = await deployment.start(OLD, *WORKER)
    old_producer = await deployment.start(OLD, APP)
    await deployment.wait_for_calls(producer=OLD, worker=OLD)
    await stop(old_worker, old_producer)

    await deployment.upgrade_schema(NEW)
    old_worker = await deployment.start(OLD, *WORKER)
    await deployment.start(NEW, *WORKER)
    new_producer = await deployment.start(NEW, APP)
    await deployment.wait_for_calls(producer=NEW, worker=OLD)
    await deployment.wait_for_calls(producer=NEW, worker=NEW)
    await stop(old_worker)

    async with aj.Runtime(store=deployment.url, jobs=[upgrade_app.workflow]).client() as client:
        [suspended] = await client.runs.list(tag="suspended")
        await client.runs.send(suspended.id, "resume", "now")
        await client.runs.wait(suspended.id, TIMEOUT_SECONDS)
        await client.runs.reschedule_many(tag="unique", state="scheduled")

    await stop(new_producer)
    await becomes(
        lambda: deployment.query("""SELECT 1 WHERE NOT EXISTS (SELECT 1 FROM actorjobs_runs WHERE state <> 'succeeded')
            AND NOT EXISTS (SELECT 1 FROM actorjobs_batches WHERE ended_at IS NULL)""")
    )
    assert await deployment.query("SELECT version FROM calls WHERE name LIKE 'suspended %' ORDER BY id") == [
        OLD,
        OLD,
        NEW,
    ]
    check_calls(await deployment.query("SELECT name FROM calls ORDER BY id"))


def check_calls(calls: list[str]) -> None:
    assert calls.count("unique") == 1
    entries = [call for call in calls if call.startswith("ledger")]
    assert entries[::2] == entries[1::2]
    for version in (OLD, NEW):
        performed = [call for call in calls if call.startswith(version)]
        rounds = 1 + max(int(call.split()[1]) for call in performed)
        assert sorted(performed) == sorted(f"{version} {n} {call}" for n in range(rounds) for call in CALLS_PER_ROUND)
        numbers = [int(entry.split()[-1]) for entry in entries[::2] if version in entry]
        assert numbers == list(range(ENTRIES_PER_ROUND * rounds))
