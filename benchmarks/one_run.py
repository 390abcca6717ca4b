"""List the functions that one run enters: `python -m benchmarks.one_run`.

The list is a guide to reading the code. Its length is not a target.

A single process dispatches and performs an empty job, using ACTORJOBS_STORE_URL and, if
set, ACTORJOBS_BROKER_URL. It traces twenty runs and lists only the functions that all
of them enter, which filters out unrelated work such as sweeps.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from types import FrameType

import actorjobs as aj

PACKAGE = str(Path(aj.__file__).parent)


@aj.job("one-run:empty")
async def empty() -> None: ...


async def trace_run(runtime: aj.Runtime) -> list[str]:
    """Return the package functions that one run enters, in order, as `file:name`."""
    entered: dict[str, None] = {}

    def enter(frame: FrameType, event: str, _argument: object) -> None:
        file = frame.f_code.co_filename
        is_named = not frame.f_code.co_name.startswith("<")  # Skip comprehensions and lambdas.
        if event == "call" and is_named and file.startswith(PACKAGE):
            entered[f"{file.removeprefix(PACKAGE)[1:]}:{frame.f_code.co_qualname}"] = None

    sys.setprofile(enter)
    try:
        await (await runtime.dispatch(empty)).result(timeout=10)
    finally:
        sys.setprofile(None)
    return list(entered)


async def main() -> None:
    async with aj.Runtime(jobs=[empty]) as runtime:
        for _ in range(20):  # Warm up caches and prepared statements.
            await (await runtime.dispatch(empty)).result(timeout=10)
        traces = [await trace_run(runtime) for _ in range(20)]
    functions = [function for function in traces[0] if all(function in trace for trace in traces)]
    print("\n".join(functions))


if __name__ == "__main__":
    asyncio.run(main())
