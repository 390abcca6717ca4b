"""List the functions that one run enters: `python -m benchmarks.one_run`.

The list is a guide to reading the code. Its length is not a target.

An empty job is dispatched and performed, in one process, on the store at ACTORJOBS_STORE_URL and, if it is set, with
the broker at ACTORJOBS_BROKER_URL. That is done twenty times: a function that is not entered each time belongs to
something else, such as a sweep that was due.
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


async def way(runtime: aj.Runtime) -> list[str]:
    """The functions of the package that one run enters, each as `file:name`, in order."""
    entered: dict[str, None] = {}

    def enter(frame: FrameType, event: str, _argument: object) -> None:
        file = frame.f_code.co_filename
        is_named = not frame.f_code.co_name.startswith("<")  # comprehensions and lambdas belong to their function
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
        for _ in range(20):  # so that caches are filled and statements prepared
            await (await runtime.dispatch(empty)).result(timeout=10)
        ways = [await way(runtime) for _ in range(20)]
    functions = [one for one in ways[0] if all(one in other for other in ways)]
    print("\n".join(functions))


if __name__ == "__main__":
    asyncio.run(main())
