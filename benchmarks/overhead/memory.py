"""Measure a worker's memory use, and optionally compare it with an older build.

    python -m benchmarks.overhead.memory [--against COMMIT] [--processes 1 8] [--runs 5000] [--repeat 1]

A small application runs on SQLite, and on RabbitMQ with PostgreSQL. Each result is the
proportional set size of all worker processes after `--runs` runs per process, so shared
memory is counted once.
"""

from __future__ import annotations

import argparse
import time
from dataclasses import replace
from statistics import median

from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.plan import ProduceRequest
from benchmarks.harness.presets import System, find_system
from benchmarks.harness.trial import SETTLE_SECONDS, Trial, TrialFailed, describe_failure
from benchmarks.reporting import machine
from benchmarks.systems import ACTORJOBS, POSTGRESQL, RABBITMQ, SQLITE

SYSTEMS = (f"{ACTORJOBS} {SQLITE}", f"{ACTORJOBS} {RABBITMQ}+{POSTGRESQL}")
CONCURRENCY = 10
"""The default concurrency of a queue."""


def megabytes(system: System, runs: int) -> float:
    """Return the worker's memory use after `runs` runs per process."""
    with Trial(system, concurrency=CONCURRENCY) as trial:
        trial.start_worker()
        request = ProduceRequest(job="noop", count=runs * system.processes)
        trial.produce(request)
        trial.wait_for_runs(request.count)
        time.sleep(SETTLE_SECONDS)
        return machine.proportional_megabytes(trial.worker_pid)


def compare(name: str, args: argparse.Namespace) -> None:
    """Print one line per process count, measuring the builds alternately."""
    for processes in args.processes:
        builds = [name] if args.against is None else [name, f"{name}@{args.against}"]
        results: dict[str, list[float]] = {build: [] for build in builds}
        for build in builds * args.repeat:
            if (system := find_system(build)) is not None:
                results[build].append(megabytes(replace(system, processes=processes), args.runs))
        new, *older = (median(values) for values in results.values())
        comparison = "".join(f", {args.against} {old:.0f} MB ({new / old:.0%})" for old in older)
        print(f"{name} x{processes}: {new:.0f} MB{comparison}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--against", metavar="COMMIT", help="an earlier commit to compare with")
    parser.add_argument("--processes", type=positive_int, nargs="+", default=[1, 8])
    parser.add_argument("--runs", type=positive_int, default=5000)
    parser.add_argument("--repeat", type=positive_int, default=1)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    args = parse(parser)
    for name in args.systems:
        try:
            compare(name, args)
        except TrialFailed as error:
            print(f"{name}: {describe_failure(error)}")


if __name__ == "__main__":
    main()
