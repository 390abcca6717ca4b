"""Benchmark actorjobs on every store, with and without RabbitMQ.

    python -m benchmarks [--workloads noop io ...] [--systems sqlite rabbitmq+postgresql ...] [--processes 2]
                         [--runs N] [--repeat 3] [--json FILE]

The server URLs are read from ACTORJOBS_TEST_POSTGRES_URL, ACTORJOBS_TEST_MARIADB_URL
and ACTORJOBS_TEST_RABBITMQ_URL. benchmarks/README.md describes the workloads.
"""

from __future__ import annotations

import argparse

from benchmarks.harness.command import parse
from benchmarks.harness.presets import actorjobs_systems
from benchmarks.harness.rounds import add_options, finish, measure, new_report, print_line, read_size
from benchmarks.harness.workloads import WORKLOADS
from benchmarks.overhead.import_time import measure_import
from benchmarks.systems import ACTORJOBS

IMPORT = "import"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description="Measure actorjobs.")
    names = [system.name.removeprefix(f"{ACTORJOBS} ") for system in actorjobs_systems(1)]
    parser.add_argument("--systems", nargs="+", choices=names, default=names, metavar="STORE")
    parser.add_argument("--processes", type=int, nargs="+", choices=(1, 2), default=[1])
    add_options(parser, workloads=[*WORKLOADS, IMPORT])
    args = parse(parser)
    report = new_report(args.repeat)
    systems = [
        system
        for processes in args.processes
        for name, system in zip(names, actorjobs_systems(processes), strict=True)
        if name in args.systems
    ]
    workloads = [workload for workload in args.workloads if workload != IMPORT]
    measure(systems, workloads, read_size(args), report, args.json)
    finish(report, args.json)
    if IMPORT in args.workloads:
        print_line(f"\n{measure_import()}")


if __name__ == "__main__":
    main()
