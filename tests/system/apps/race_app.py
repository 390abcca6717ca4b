"""Dispatch the same run from many concurrent callers and print the returned run IDs."""

from __future__ import annotations

import asyncio
import json
import sys
from functools import partial

import actorjobs as aj
from tests.support.waiting import answered

KINDS: dict[str, dict[str, object]] = {
    "unique": {"unique": aj.Unique()},
    "replace": {"unique": aj.Unique(on_conflict="replace"), "delay": 3600},
    "period": {"unique": aj.Unique(period=86400)},
    "key": {"idempotency_key": "only one"},
}


@aj.job("race:run", queue="race")
async def contended(kind: str) -> None: ...


async def main(callers: int) -> None:
    """Start `callers` concurrent dispatches for each kind read from standard input."""
    async with aj.Runtime(jobs=[contended]).client():
        print("ready", flush=True)
        while kind := (await asyncio.to_thread(sys.stdin.readline)).strip():
            target = contended.options(**KINDS[kind])  # type: ignore[arg-type]
            handles = await asyncio.gather(*(answered(partial(target.dispatch, kind)) for _ in range(callers)))
            print(json.dumps([[handle.id, handle.existing] for handle in handles]), flush=True)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
