"""Dispatch the requested number of runs, print each ID, and exit one second later."""

from __future__ import annotations

import asyncio
import sys

from tests.system.faults.app import Work, make_runtime, work


async def main(count: int) -> None:
    async with make_runtime(queues={}).client() as runtime:
        for _ in range(count):
            handle = await runtime.dispatch(work, Work())
            print(handle.id, flush=True)
        await asyncio.sleep(1)  # The kill point may be reached after the last dispatch.


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
