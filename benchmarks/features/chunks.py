"""Measure the worker's CPU time per row of a bulk INSERT on PostgreSQL.

    python -m benchmarks.features.chunks [--rows 6400] [--repeat 3] [--install]

Trials alternate between one run per INSERT, chunks of 64, and celery-batches on Valkey.
Each trial has its own database and a worker with one slot, which warms up and is then
paused while the backlog is dispatched. Only the worker and its children are counted.
actorjobs records every run, and Celery stores no results.

`--install` installs celery-batches into `.bench/`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from functools import cache
from typing import Any
from uuid import uuid4

import psycopg
import redis
from pydantic import BaseModel

import actorjobs as aj
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.environments import NotInstallable, install, interpreter_path, is_installed, missing_reason
from benchmarks.harness.servers import drop_database, missing, server_store, server_url
from benchmarks.reporting import machine
from benchmarks.systems import POSTGRESQL, VALKEY

SIZE = 64
WARM_UP_ROWS = 4 * SIZE
TIMEOUT_SECONDS = 600
MODULE = "benchmarks.features.chunks"
SINGLE = "one at a time"
CHUNKS = f"chunks of {SIZE}"
PEER = "celery-batches"


class Line(BaseModel):
    number: int


@cache
def connect() -> psycopg.Connection[Any]:
    return psycopg.connect(os.environ["ACTORJOBS_STORE_URL"], autocommit=True)


@aj.job("bench:insert-one")
def insert_one(line: Line) -> None:
    connect().execute("INSERT INTO lines VALUES (%s)", [line.number])


@aj.job("bench:insert-many", chunk=aj.Chunk(SIZE, wait=0.02))
def insert_many(lines: list[Line]) -> list[None]:
    connect().execute("INSERT INTO lines SELECT unnest(%s::int[])", [[line.number for line in lines]])
    return [None] * len(lines)


single_runtime = aj.Runtime(jobs=[insert_one], queues={"default": 1})
chunk_runtime = aj.Runtime(jobs=[insert_many], queues={"default": 1})


def worker_command(kind: str) -> list[str]:
    if kind == PEER:
        options = ["-c1", "--without-mingle", "--without-gossip", "--without-heartbeat", "--loglevel=error"]
        return [str(interpreter_path(PEER)), "-m", "celery", "-q", "-A", f"{MODULE}_celery", "worker", *options]
    runtime = "single_runtime" if kind == SINGLE else "chunk_runtime"
    return [sys.executable, "-m", "actorjobs", "worker", f"{MODULE}:{runtime}", "--log-level=error"]


def dispatch(kind: str, start: int, stop: int, env: dict[str, str]) -> None:
    async def dispatch_runs(job: Any) -> None:
        async with aj.Runtime(store=env["ACTORJOBS_STORE_URL"], jobs=[job]).client() as runtime:
            await runtime.dispatch_many(job.envelopes([Line(number=number) for number in range(start, stop)]))

    if kind == PEER:
        subprocess.run([interpreter_path(PEER), "-m", f"{MODULE}_celery", str(start), str(stop)], env=env, check=True)
    else:
        asyncio.run(dispatch_runs(insert_one if kind == SINGLE else insert_many))


def wait_for_rows(database: psycopg.Connection[Any], count: int, worker: subprocess.Popen[bytes]) -> None:
    query = "SELECT count(*) >= %s AND NOT EXISTS (SELECT FROM actorjobs_runs WHERE state <> 'succeeded') FROM lines"
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while database.execute(query, [count]).fetchone() != (True,):
        if worker.poll() is not None or time.monotonic() > deadline:
            raise SystemExit(f"The worker exited or timed out before it had written {count} rows.")
        time.sleep(0.1)
    time.sleep(0.2)  # Celery acknowledges its last batch after the INSERT.


def delete_keys(broker: str, prefix: str) -> None:
    with redis.Redis.from_url(broker) as client:
        for key in client.scan_iter(f"{prefix}*"):
            client.delete(key)


def trial(kind: str, rows: int) -> tuple[float, float]:
    """Return the worker's CPU milliseconds per row, and the mean rows per INSERT."""
    total = WARM_UP_ROWS + rows
    with ExitStack() as stack:
        store = str(asyncio.run(server_store(POSTGRESQL)))
        stack.callback(lambda: asyncio.run(drop_database(store)))
        env = {**os.environ, "ACTORJOBS_STORE_URL": store}
        if kind == PEER:
            env |= {"BENCH_BROKER": str(server_url(VALKEY)), "BENCH_PREFIX": uuid4().hex, "BENCH_SIZE": str(SIZE)}
            stack.callback(delete_keys, env["BENCH_BROKER"], env["BENCH_PREFIX"])
        database = stack.enter_context(psycopg.connect(store, autocommit=True))
        database.execute("CREATE TABLE lines (number int)")
        dispatch(kind, 0, WARM_UP_ROWS, env)
        worker = stack.enter_context(subprocess.Popen(worker_command(kind), env=env, stdout=subprocess.DEVNULL))
        stack.callback(worker.terminate)
        wait_for_rows(database, WARM_UP_ROWS, worker)
        worker.send_signal(signal.SIGSTOP)
        try:
            dispatch(kind, WARM_UP_ROWS, total, env)
            before = machine.precise_cpu_seconds(worker.pid)
        finally:
            worker.send_signal(signal.SIGCONT)
        wait_for_rows(database, total, worker)
        seconds = machine.precise_cpu_seconds(worker.pid) - before
        written = database.execute("SELECT number, xmin::text FROM lines ORDER BY number").fetchall()
    if [number for number, _ in written] != list(range(total)):
        raise SystemExit(f"Expected {kind} to write each of {total} rows once, but rows are missing or repeated.")
    return 1000 * seconds / rows, rows / len({transaction for _, transaction in written[WARM_UP_ROWS:]})


def main(args: argparse.Namespace) -> None:
    if reason := missing([POSTGRESQL]):
        raise SystemExit(f"{reason}. See benchmarks/README.md.")
    if args.install:
        with suppress(NotInstallable):  # `missing_reason` reports it.
            install(PEER)
    results: dict[str, list[float]] = {SINGLE: [], CHUNKS: [], PEER: []}
    if reason := missing([VALKEY]) if is_installed(PEER) else missing_reason(PEER, command=MODULE):
        print(f"{PEER} skipped: {reason}")
        del results[PEER]
    for turn in range(args.repeat):
        for kind in reversed(results) if turn % 2 else results:
            cost, size = trial(kind, args.rows)
            results[kind].append(cost)
            print(f"{kind:15} {cost:6.3f} ms per row, {size:4.1f} rows per INSERT", flush=True)
    print("\nmedians")
    for kind, costs in results.items():
        line = f"{kind:15} {statistics.median(costs):6.3f} ms per row"
        if kind != CHUNKS and all(costs):
            ratio = statistics.median(chunked / cost for chunked, cost in zip(results[CHUNKS], costs, strict=True))
            line += f", chunks cost {ratio:.2f} x"
        print(line)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=positive_int, default=100 * SIZE)
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--install", action="store_true", help="install celery-batches into .bench/")
    main(parse(parser))
