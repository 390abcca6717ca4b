"""Run trials in alternating order (A B C A B C), so that noise affects all systems."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.harness import servers
from benchmarks.harness.command import output_file, positive_float, positive_int
from benchmarks.harness.plan import CONCURRENCY
from benchmarks.harness.presets import System
from benchmarks.harness.trial import describe_failure
from benchmarks.harness.workloads import DELAYED_RUNS, LATENCY_SECONDS, RETRIED_RUNS, RUNS, WORKLOADS, Size
from benchmarks.reporting import machine
from benchmarks.reporting.report import Measurement, Report, format_values, render


def print_line(line: str) -> None:
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def add_options(parser: argparse.ArgumentParser, *, workloads: Sequence[str]) -> None:
    """Add the options shared by all commands that measure workloads."""
    default = [name for name in workloads if name != "quiet"]  # Each of its trials takes over six minutes.
    parser.add_argument("--workloads", nargs="+", choices=workloads, default=default, metavar="NAME")
    parser.add_argument(
        "--runs",
        type=positive_int,
        default=RUNS,
        help=f"runs for noop and io, scaled down for slow systems (default: {RUNS:,})",
    )
    parser.add_argument(
        "--concurrency",
        type=positive_int,
        default=CONCURRENCY,
        help=f"concurrency for noop and io (default: {CONCURRENCY})",
    )
    parser.add_argument("--latency-seconds", type=positive_float, default=LATENCY_SECONDS)
    parser.add_argument("--delayed", type=positive_int, default=DELAYED_RUNS, help="runs for the delayed workload")
    parser.add_argument("--retried", type=positive_int, default=RETRIED_RUNS, help="runs for the retry workload")
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--json", type=output_file, help="also write the raw results to this file")


def read_size(args: argparse.Namespace) -> Size:
    return Size(
        runs=args.runs,
        concurrency=args.concurrency,
        latency_seconds=args.latency_seconds,
        delayed=args.delayed,
        retried=args.retried,
    )


def new_report(repeats: int) -> Report:
    return Report(f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC", machine.describe(), repeats)


def measure(
    systems: Sequence[System], workloads: Sequence[str], size: Size, report: Report, path: Path | None = None
) -> None:
    """Run every repeat of every workload, saving the report to `path` after each.

    A failed trial is recorded and does not stop the others.
    """
    available = [system for system in systems if not _is_skipped(system, report)]
    for workload in workloads:
        for repeat in range(1, report.repeats + 1):
            for system in available:
                if workload not in system.unsupported:
                    report.measured.append(_measure_once(system, workload, repeat, size))
                    if path is not None:
                        path.write_text(report.to_json(), encoding="utf-8")


def _is_skipped(system: System, report: Report) -> bool:
    reason = report.skipped.get(system.name) or servers.missing((system.store, system.broker))
    if reason is not None:
        report.skipped[system.name] = reason
        print_line(f"{system.name}: SKIPPED, {reason}")
    return reason is not None


def _measure_once(system: System, workload: str, repeat: int, size: Size) -> Measurement:
    try:
        results = WORKLOADS[workload].measure(system, size)
    except Exception as error:
        reason = describe_failure(error)
        print_line(f"{workload} {repeat} {system.name}: FAILED, {reason}")
        return Measurement(system.name, workload, repeat, {}, reason)
    metrics = [metric for metric in WORKLOADS[workload].metrics if metric.name in results]
    line = "  ".join(f"{metric.name} {format_values([results[metric.name]], metric.digits)}" for metric in metrics)
    print_line(f"{workload} {repeat} {system.name}: {line}  (load {os.getloadavg()[0]:.1f})")
    return Measurement(system.name, workload, repeat, results)


def finish(report: Report, path: Path | None) -> None:
    """Print the tables, and save the report if `path` is set."""
    if report.measured or report.skipped:
        print_line("\n" + render(report))
    if path is not None:
        path.write_text(report.to_json(), encoding="utf-8")
        print_line(f"\nSaved {path}")
