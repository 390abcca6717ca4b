"""The entry point of a trial's child processes.

    python -m benchmarks.harness.child prepare|produce|work ADAPTER [REQUEST]

It runs in the environment of the measured system, which may not include actorjobs.
"""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import asdict
from importlib import import_module
from typing import Any, cast

from benchmarks.harness.plan import ProduceRequest
from benchmarks.harness.producer import Adapter, produce
from benchmarks.reporting.sampling import Sampler


def load_adapter(module: str) -> Adapter:
    # Import by name, because only this system is installed and the worker must register its jobs.
    return cast("Adapter", import_module(module))


async def _produce(adapter: Adapter, request: ProduceRequest) -> None:
    async with adapter.open_sender() as sender:
        sampler = Sampler()
        sampler.start()
        produced = await produce(sender, request)
        sampler.stop()
    sys.stdout.write(json.dumps(asdict(produced)) + "\n")


def _run_on_uvloop(work: Coroutine[Any, Any, None]) -> None:
    """Use uvloop if installed, as `actorjobs worker` does, to keep the comparison fair."""
    run: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run
    with suppress(ImportError):
        run = import_module("uvloop").run
    run(work)


def main(command: str, module: str, request: str = "") -> None:
    adapter = load_adapter(module)
    match command:
        case "prepare":
            asyncio.run(adapter.prepare())
        case "produce":
            asyncio.run(_produce(adapter, ProduceRequest.from_json(request)))
        case "work":
            _run_on_uvloop(adapter.work())
        case _:
            sys.exit(f"Expected 'prepare', 'produce' or 'work', got {command!r}.")


if __name__ == "__main__":
    main(*sys.argv[1:])
