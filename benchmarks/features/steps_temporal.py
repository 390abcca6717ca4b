"""Run five empty activities on Temporal's development server.

    python -m benchmarks.features.steps_temporal EXECUTABLE RUNS

EXECUTABLE is the Temporal CLI, which stores its state in a SQLite file.
"""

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

STEP_COUNT = 5
CONCURRENCY = 100
PORT = 17233

activity: Any = import_module("temporalio.activity")
workflow: Any = import_module("temporalio.workflow")


async def add_one(number: int) -> int:
    return number + 1


class AddAll:
    async def run(self, number: int) -> int:
        for _ in range(STEP_COUNT):
            number = await workflow.execute_activity(add_one, number, start_to_close_timeout=timedelta(minutes=5))
        return number


activity.defn(add_one)
workflow.run(AddAll.run)
workflow.defn(AddAll)


async def connect() -> Any:
    client: Any = import_module("temporalio.client").Client
    while True:
        try:
            return await client.connect(f"127.0.0.1:{PORT}")
        except RuntimeError:  # The server is still starting.
            await asyncio.sleep(0.2)


async def measure(count: int) -> float:
    """Return the workflows per second."""
    worker: Any = import_module("temporalio.worker")
    client = await connect()
    numbers = iter(range(count))

    async def perform() -> None:
        for number in numbers:
            result = await client.execute_workflow(AddAll.run, number, id=f"run-{number}", task_queue="bench")
            assert result == number + STEP_COUNT

    runner = worker.UnsandboxedWorkflowRunner()
    async with worker.Worker(
        client, task_queue="bench", workflows=[AddAll], activities=[add_one], workflow_runner=runner
    ):
        await client.execute_workflow(AddAll.run, 1, id="first", task_queue="bench")
        started_at = time.perf_counter()
        await asyncio.gather(*(perform() for _ in range(CONCURRENCY)))
        return count / (time.perf_counter() - started_at)


def main(executable: str, count: int) -> None:
    with tempfile.TemporaryDirectory() as directory:
        command = [executable, "server", "start-dev", "--headless", "--log-level", "never", "--port", str(PORT)]
        with subprocess.Popen(
            [*command, "--db-filename", f"{directory}/temporal.db"], stdout=subprocess.DEVNULL
        ) as server:
            try:
                print(json.dumps(asyncio.run(measure(count))))
            finally:
                server.terminate()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
