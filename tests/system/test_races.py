"""Dispatch the same run from 100 callers in four processes. A unique index admits only one."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

import actorjobs as aj
from tests.system.apps.race_app import KINDS, contended

PROCESSES = 4
CALLERS = 25


@asynccontextmanager
async def start_racer(url: str) -> AsyncGenerator[Process]:
    command = (sys.executable, "-m", "tests.system.apps.race_app", str(CALLERS))
    environment = os.environ | {"ACTORJOBS_STORE_URL": url}
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env=environment)
    try:
        yield process
    finally:
        await process.communicate(b"")  # Closing its input makes it exit.
    assert process.returncode == 0


async def read_line(process: Process) -> str:
    assert process.stdout is not None
    return (await process.stdout.readline()).decode()


async def dispatch_from_all(processes: list[Process], kind: str) -> list[tuple[str, bool]]:
    for process in processes:
        assert process.stdin is not None
        process.stdin.write(f"{kind}\n".encode())
    return [(run_id, existing) for process in processes for run_id, existing in json.loads(await read_line(process))]


@pytest.mark.long
async def test_concurrent_dispatches_from_many_processes_create_one_run(system_store_url: str) -> None:
    async with AsyncExitStack() as stack:
        processes = [await stack.enter_async_context(start_racer(system_store_url)) for _ in range(PROCESSES)]
        assert [await read_line(process) for process in processes] == ["ready\n"] * PROCESSES
        for kind in KINDS:
            results = await dispatch_from_all(processes, kind)
            assert len(results) == PROCESSES * CALLERS, kind
            assert len({run_id for run_id, _ in results}) == 1, kind
            assert sum(not existing for _, existing in results) == 1, kind
    runtime = aj.Runtime(store=system_store_url, jobs=[contended])
    async with runtime.client():
        assert len(await runtime.runs.list()) == len(KINDS)
