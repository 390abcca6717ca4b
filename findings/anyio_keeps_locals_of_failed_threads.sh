#!/usr/bin/env bash
# anyio 4.16.0 on asyncio, CPython 3.11: when a function raises in `anyio.to_thread.run_sync`, its local variables stay
# alive until the next garbage collection. With `asyncio.to_thread`, they are freed immediately. If collections are
# rare, a worker that runs many failing functions with large data grows by gigabytes.
#
# Observed: `asyncio.to_thread: freed`, `anyio.to_thread.run_sync: kept until gc.collect()`.
#
# Cause: the awaited future refers to the exception, and a frame in its traceback refers to the future.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/pip" install --quiet --disable-pip-version-check anyio==4.16.0
"$folder/bin/python" - <<'END'
import asyncio
import gc
import weakref

import anyio.to_thread


class Data:
    pass


def fail(kept):
    data = Data()
    kept.append(weakref.ref(data))
    raise ValueError("no")


async def what_becomes_of_data(run_in_thread):
    kept = []
    try:
        await run_in_thread(fail, kept)
    except ValueError:
        pass
    await asyncio.sleep(0.1)
    if kept[0]() is None:
        return "freed"
    gc.collect()
    return "kept until gc.collect()" if kept[0]() is None else "kept"


async def main():
    gc.disable()
    seen = {
        "asyncio.to_thread": await what_becomes_of_data(asyncio.to_thread),
        "anyio.to_thread.run_sync": await what_becomes_of_data(anyio.to_thread.run_sync),
    }
    for name, what in seen.items():
        print(f"{name}: {what}")
    assert list(seen.values()) == ["freed", "kept until gc.collect()"], "The behavior has changed."


asyncio.run(main())
END
