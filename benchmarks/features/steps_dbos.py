"""Run five empty steps with DBOS.

python -m benchmarks.features.steps_dbos DATABASE RUNS
"""

from __future__ import annotations

import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any

STEP_COUNT = 5
CONCURRENCY = 100
CONNECTIONS = 10


def main(database: str, count: int) -> None:
    dbos: Any = import_module("dbos")
    config = {"name": "bench", "system_database_url": database, "log_level": "ERROR", "sys_db_pool_size": CONNECTIONS}
    dbos.DBOS(config=config)

    def add_one(number: int) -> int:
        return number + 1

    step = dbos.DBOS.step()(add_one)

    def add_all(number: int) -> int:
        for _ in range(STEP_COUNT):
            number = step(number)
        return number

    flow = dbos.DBOS.workflow()(add_all)
    dbos.DBOS.launch()
    flow(1)
    started_at = time.perf_counter()
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        assert sum(pool.map(flow, range(count))) == sum(range(count)) + STEP_COUNT * count
    seconds = time.perf_counter() - started_at
    dbos.DBOS.destroy()
    print(json.dumps(count / seconds))


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
