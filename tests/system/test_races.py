"""A hundred callers in four processes ask for one run: an index of the database lets one of them have it."""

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

PROCESSES, CALLERS = 4, 25


@asynccontextmanager
async def racer(url: str) -> AsyncGenerator[Process]:
    command = (sys.executable, "-m", "tests.system.apps.race_app", str(CALLERS))
    environment = os.environ | {"ACTORJOBS_STORE_URL": url}
    process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE, env=environment)
    try:
        yield process
    finally:
        await process.communicate(b"")  # closes its input, which ends it
    assert process.returncode == 0


async def line_of(process: Process) -> str:
    assert process.stdout is not None
    return (await process.stdout.readline()).decode()


async def ask(processes: list[Process], kind: str) -> list[tuple[str, bool]]:
    for process in processes:
        assert process.stdin is not None
        process.stdin.write(f"{kind}\n".encode())
    return [(run_id, existing) for process in processes for run_id, existing in json.loads(await line_of(process))]


@pytest.mark.long
@pytest.mark.system
async def test_a_hundred_callers_get_one_run(system_store_url: str) -> None:
    async with AsyncExitStack() as stack:
        processes = [await stack.enter_async_context(racer(system_store_url)) for _ in range(PROCESSES)]
        assert [await line_of(process) for process in processes] == ["ready\n"] * PROCESSES
        for kind in KINDS:
            given = await ask(processes, kind)
            assert len(given) == PROCESSES * CALLERS, kind
            assert len({run_id for run_id, _ in given}) == 1, kind
            assert sum(not existing for _, existing in given) == 1, kind
    runtime = aj.Runtime(store=system_store_url, jobs=[contended])
    async with runtime.client():
        assert len(await runtime.runs.list()) == len(KINDS)
