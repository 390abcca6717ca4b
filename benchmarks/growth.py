"""Measure how performance changes as the store, queues and backlog grow.

    python -m benchmarks.growth [--rows history queues transaction waiting] [--stores sqlite postgresql]
                                [--runs N] [--finished K] [--open-seconds S] [--repeat 3] [--json FILE]

- history: the drain rate with K finished runs in the store, and with none.
- queues: the drain rate of a worker that serves 10 RabbitMQ queues, with 1,000 queues
  declared and with 10.
- transaction: repeated drains on PostgreSQL while another transaction stays open for S
  seconds.
- waiting: the memory use of a worker with 100,000 waiting runs, and with 1,000.

The two cases of a row alternate. Only their ratio is meaningful.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import time
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from datetime import UTC, datetime

from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from benchmarks.harness import servers
from benchmarks.harness.command import output_file, parse, positive_float, positive_int
from benchmarks.harness.fixtures import fill
from benchmarks.harness.plan import ProduceRequest
from benchmarks.harness.presets import SYSTEMS, System
from benchmarks.harness.rounds import print_line
from benchmarks.harness.trial import Trial, describe_failure
from benchmarks.harness.workloads import BULK, measure_drain
from benchmarks.reporting import machine
from benchmarks.reporting.report import format_values
from benchmarks.systems import ACTORJOBS, POSTGRESQL, RABBITMQ, SQLITE
from benchmarks.systems.actorjobs.names import SERVED, served_queues

FINISHED = 1_000_000
QUEUES = 1000
OPEN_SECONDS = 600.0
WAITING = (1000, 100_000)
SETTLE_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class Size:
    runs: int
    finished: int
    queues: int
    open_seconds: float
    waiting: tuple[int, int]


@dataclass(frozen=True, slots=True)
class Row:
    """A comparison of a small case and a large case, with one value per repeat."""

    name: str
    unit: str
    small: tuple[float, ...]
    large: tuple[float, ...]

    @property
    def ratio(self) -> float:
        return statistics.median(self.large) / statistics.median(self.small)

    def __str__(self) -> str:
        values = f"{format_values(self.small, 0)} -> {format_values(self.large, 0)}"
        return f"{self.name}: {values} {self.unit}, ratio {self.ratio:.2f}"


def history(system: System, size: Size, repeat: int) -> Row:
    pairs = [
        (_with_history(system, size.runs, 0), _with_history(system, size.runs, size.finished)) for _ in range(repeat)
    ]
    return _row(f"history, {system.name}, 0 -> {size.finished:,} finished runs retained", "drained/s", pairs)


def _with_history(system: System, runs: int, finished: int) -> float:
    with Trial(system) as trial:
        if finished:
            asyncio.run(_fill(trial.plan.database, trial.plan.name, finished))
        trial.produce(ProduceRequest(job="noop", count=runs, bulk=BULK))
        return measure_drain(trial, runs)["drain/s"]


async def _fill(url: str, namespace: str, finished: int) -> None:
    store = await open_store(url, namespace=namespace, clock=SystemClock())
    try:
        await fill(store.engine, finished, namespace=namespace)
    finally:
        await store.close()


def queues(system: System, size: Size, repeat: int) -> Row:
    pairs = [
        (_with_queues(system, size.runs, SERVED), _with_queues(system, size.runs, size.queues)) for _ in range(repeat)
    ]
    return _row(f"queues, {system.name}, {SERVED} served, {SERVED} -> {size.queues:,} declared", "drained/s", pairs)


def _with_queues(system: System, runs: int, declared: int) -> float:
    with Trial(system, queues=declared) as trial:
        trial.produce(ProduceRequest(job="noop", count=runs))
        return measure_drain(trial, runs, "-Q", ",".join(served_queues()))["drain/s"]


def transaction(system: System, size: Size, _repeat: int) -> Row:
    """Compare the first fifth of the drains with the last, as single drains are noisy."""
    with Trial(system) as trial:
        rates = asyncio.run(_drain_during_transaction(trial, size))
    fifth = max(1, len(rates) // 5)
    drains = f"first -> last fifth of {len(rates)} drains with a transaction open for {size.open_seconds:g} s"
    return Row(f"transaction, {system.name}, {drains}", "drained/s", tuple(rates[:fifth]), tuple(rates[-fifth:]))


async def _drain_during_transaction(trial: Trial, size: Size) -> list[float]:
    rates: list[float] = []
    async with _open_transaction(trial.plan.database):
        end = time.monotonic() + size.open_seconds
        while not rates or time.monotonic() < end:
            rates.append(await asyncio.to_thread(_produce_and_drain, trial, size.runs))
    return rates


@asynccontextmanager
async def _open_transaction(url: str) -> AsyncGenerator[None]:
    """Hold a transaction with a snapshot and a write, which blocks vacuuming."""
    engine = create_async_engine(servers.engine_url(url, POSTGRESQL))
    async with engine.connect() as connection:
        await connection.execute(text("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ"))
        await connection.execute(text("CREATE TABLE bench_open (id integer)"))
        yield
        await connection.rollback()
    await engine.dispose()


def _produce_and_drain(trial: Trial, runs: int) -> float:
    trial.produce(ProduceRequest(job="noop", count=runs, bulk=BULK))
    rate = measure_drain(trial, runs)["drain/s"]
    trial.stop_worker()
    return rate


def waiting(system: System, size: Size, repeat: int) -> Row:
    few, many = size.waiting
    pairs = [(_memory(system, few), _memory(system, many)) for _ in range(repeat)]
    return _row(f"waiting, {system.name}, {few:,} -> {many:,} waiting runs", "worker MB", pairs)


def _memory(system: System, runs: int) -> float:
    with Trial(system) as trial:
        trial.produce(ProduceRequest(job="hold", count=runs, bulk=BULK))
        trial.start_worker()
        trial.wait_for_runs(min(runs, trial.plan.concurrency))
        time.sleep(SETTLE_SECONDS)
        return machine.resident_megabytes(trial.worker_pid)


def _row(name: str, unit: str, pairs: Sequence[tuple[float, float]]) -> Row:
    return Row(name, unit, tuple(small for small, _ in pairs), tuple(large for _, large in pairs))


Measure = Callable[[System, Size, int], Row]
ROWS: dict[str, Measure] = {"history": history, "queues": queues, "transaction": transaction, "waiting": waiting}


def _systems(row: str, stores: Sequence[str]) -> list[System]:
    """Return the systems that a row applies to."""
    alone = [SYSTEMS[f"{ACTORJOBS} {store}"] for store in (SQLITE, POSTGRESQL) if store in stores]
    brokered = [SYSTEMS[f"{ACTORJOBS} {RABBITMQ}+{store}"] for store in (SQLITE, POSTGRESQL) if store in stores]
    match row:
        case "queues":
            return brokered
        case "transaction":
            return [system for system in [*alone, *brokered] if system.store == POSTGRESQL]
        case _:
            return [*alone, *brokered]


def measure(rows: Sequence[str], stores: Sequence[str], size: Size, repeat: int) -> Iterator[Row]:
    for row in rows:
        for system in _systems(row, stores):
            reason = servers.missing((system.store, system.broker))
            if reason is not None:
                print_line(f"{row}, {system.name}: SKIPPED, {reason}")
                continue
            try:
                yield ROWS[row](system, size, repeat)
            except Exception as error:
                print_line(f"{row}, {system.name}: FAILED, {describe_failure(error)}")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.growth", description="Measure growth.")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW")
    parser.add_argument("--stores", nargs="+", choices=(SQLITE, POSTGRESQL), default=[SQLITE, POSTGRESQL])
    parser.add_argument("--runs", type=positive_int, default=10_000)
    parser.add_argument("--finished", type=positive_int, default=FINISHED)
    parser.add_argument("--queues", type=positive_int, default=QUEUES)
    parser.add_argument("--open-seconds", type=positive_float, default=OPEN_SECONDS)
    parser.add_argument("--waiting", type=positive_int, nargs=2, default=WAITING)
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--json", type=output_file)
    args = parse(parser)
    few, many = args.waiting
    size = Size(args.runs, args.finished, args.queues, args.open_seconds, (few, many))
    origin = {"when": f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC", "machine": machine.describe(), "size": asdict(size)}
    rows: list[Row] = []
    for row in measure(args.rows, args.stores, size, args.repeat):
        print_line(str(row))
        rows.append(row)
        if args.json is not None:
            output = origin | {"rows": [asdict(finished_row) for finished_row in rows]}
            args.json.write_text(json.dumps(output, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
