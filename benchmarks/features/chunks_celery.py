"""The celery-batches worker of `benchmarks.features.chunks`. Run it with START STOP to send tasks."""

from __future__ import annotations

import os
import sys
from functools import cache
from importlib import import_module
from typing import Any

import psycopg
from celery import Celery

SIZE = int(os.environ["BENCH_SIZE"])

app = Celery(broker=os.environ["BENCH_BROKER"])
app.conf.update(
    broker_transport_options={"global_keyprefix": os.environ["BENCH_PREFIX"]},
    task_acks_late=True,
    task_ignore_result=True,
    worker_enable_remote_control=False,
    worker_prefetch_multiplier=4 * SIZE,
)


@cache
def connect() -> psycopg.Connection[Any]:
    return psycopg.connect(os.environ["ACTORJOBS_STORE_URL"], autocommit=True)


@app.task(name="insert", base=import_module("celery_batches").Batches, flush_every=SIZE, flush_interval=1)
def insert(requests: Any) -> None:
    connect().execute("INSERT INTO lines SELECT unnest(%s::int[])", [[request.args[0] for request in requests]])


if __name__ == "__main__":
    for number in range(int(sys.argv[1]), int(sys.argv[2])):
        insert.delay(number)
