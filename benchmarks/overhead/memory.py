"""What a worker takes up in memory, beside an older build.

    python -m benchmarks.overhead.memory [--against 2ae75b0] [--processes 1 8] [--runs 5000] [--repeat 1]

A small application on SQLite, and on RabbitMQ with PostgreSQL. Each figure is the proportional set size of the worker
with all its processes, after so many runs each: what several processes share is counted once.
"""

from __future__ import annotations

import argparse
import time
from dataclasses import replace
from statistics import median

from benchmarks.harness.command import at_least_one, parse
from benchmarks.harness.plan import Demand
from benchmarks.harness.trial import CALM_SECONDS, Trial, TrialFailed, why_failed
from benchmarks.reporting import machine
from benchmarks.systems import OURS, POSTGRESQL, RABBITMQ, SQLITE, System, find_system

SYSTEMS = (f"{OURS} {SQLITE}", f"{OURS} {RABBITMQ}+{POSTGRESQL}")
CONCURRENCY = 10
"""What a queue has by default."""


def megabytes(system: System, runs: int) -> float:
    """What the worker takes up once each of its processes has performed so many runs."""
    with Trial(system, concurrency=CONCURRENCY) as trial:
        trial.start_worker()
        demand = Demand(job="noop", count=runs * system.processes)
        trial.produce(demand)
        trial.until(demand.count)
        time.sleep(CALM_SECONDS)
        return machine.proportional_megabytes(trial.worker_pid)


def compare(name: str, asked: argparse.Namespace) -> None:
    """Print a line for each number of processes, with the builds measured in turn."""
    for processes in asked.processes:
        figures: dict[str, list[float]] = {name: [], f"{name}@{asked.against}": []}
        for build in [*figures] * asked.repeat:
            if (system := find_system(build)) is not None:
                figures[build].append(megabytes(replace(system, processes=processes), asked.runs))
        new, old = (median(found) for found in figures.values())
        print(f"{name} x{processes}: {new:.0f} MB, {asked.against} {old:.0f} MB ({new / old:.0%})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", default="2ae75b0", help="the commit of the older build")
    parser.add_argument("--processes", type=at_least_one, nargs="+", default=[1, 8])
    parser.add_argument("--runs", type=at_least_one, default=5000)
    parser.add_argument("--repeat", type=at_least_one, default=1)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    asked = parse(parser)
    for name in asked.systems:
        try:
            compare(name, asked)
        except TrialFailed as error:
            print(f"{name}: {why_failed(error)}")


if __name__ == "__main__":
    main()
