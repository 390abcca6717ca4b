"""Five empty activities with Temporal's development server, for `benchmarks.features.steps`.

`python -m benchmarks.features.steps_temporal PROGRAM RUNS`. PROGRAM is the Temporal CLI, which keeps its state in a
SQLite file."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from datetime import timedelta
from importlib import import_module
from typing import Any

DURATION_BUCKETS, TOGETHER = 5, 100
PORT = 17233

activity: Any = import_module("temporalio.activity")
workflow: Any = import_module("temporalio.workflow")


async def add_one(number: int) -> int:
    return number + 1


class AddAll:
    async def run(self, number: int) -> int:
        for _ in range(DURATION_BUCKETS):
            number = await workflow.execute_activity(add_one, number, start_to_close_timeout=timedelta(minutes=5))
        return number


activity.defn(add_one)
workflow.run(AddAll.run)
workflow.defn(AddAll)


async def connected() -> Any:
    client: Any = import_module("temporalio.client").Client
    while True:
        try:
            return await client.connect(f"127.0.0.1:{PORT}")
        except RuntimeError:  # it still starts
            await asyncio.sleep(0.2)


async def measured(count: int) -> float:
    """Workflows a second."""
    worker: Any = import_module("temporalio.worker")
    client, numbers = await connected(), iter(range(count))

    async def perform() -> None:
        for number in numbers:
            found = await client.execute_workflow(AddAll.run, number, id=f"run-{number}", task_queue="bench")
            assert found == number + DURATION_BUCKETS

    runner = worker.UnsandboxedWorkflowRunner()
    async with worker.Worker(
        client, task_queue="bench", workflows=[AddAll], activities=[add_one], workflow_runner=runner
    ):
        await client.execute_workflow(AddAll.run, 1, id="first", task_queue="bench")
        began = time.perf_counter()
        await asyncio.gather(*(perform() for _ in range(TOGETHER)))
        return count / (time.perf_counter() - began)


def main(program: str, count: int) -> None:
    with tempfile.TemporaryDirectory() as folder:
        command = [program, "server", "start-dev", "--headless", "--log-level", "never", "--port", str(PORT)]
        with subprocess.Popen(
            [*command, "--db-filename", f"{folder}/temporal.db"], stdout=subprocess.DEVNULL
        ) as server:
            try:
                print(json.dumps(asyncio.run(measured(count))))
            finally:
                server.terminate()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
