"""Dispatch one job per line of standard input, and record whether the system accepted it.

Dispatches are concurrent, like the requests of a web application, and are not retried.
"""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module

from benchmarks.faults.evidence import record
from benchmarks.faults.presets import Send

_MAX_THREADS = 16


async def _dispatch(send: Send, job: str, seconds: float) -> None:
    record("send", job)
    try:
        await send(job, seconds)
    except Exception as error:
        record("reject", job)
        print(job, repr(error), flush=True)
    else:
        record("accept", job)


async def _produce(adapter: str) -> None:
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(_MAX_THREADS))
    lines = asyncio.StreamReader()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with import_module(adapter).open_sender() as send, asyncio.TaskGroup() as group:
        record("ready", "-")
        async for line in lines:
            job, seconds = line.decode().split()
            group.create_task(_dispatch(send, job, float(seconds)))


if __name__ == "__main__":
    asyncio.run(_produce(sys.argv[1]))
