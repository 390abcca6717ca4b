"""Profile the CPU cost of each stage of a run.

    python -m benchmarks.profile [--systems rabbitmq+postgresql postgresql sqlite] [--runs N] [--functions]

Prints CPU microseconds per run and stage for a producer that dispatches runs
individually, a producer that dispatches them in bulk, and a worker that drains them.
The CPU time of the servers during the drain is printed too.

A signal handler samples the main thread's stack to identify the stage. Time spent in
SQLite's thread is attributed to the event loop.
"""

from __future__ import annotations

import argparse
import os
import tempfile
from collections import Counter
from pathlib import Path

from benchmarks.harness import servers
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.plan import ProduceRequest
from benchmarks.harness.presets import System, actorjobs_systems
from benchmarks.harness.rounds import print_line
from benchmarks.harness.trial import Trial
from benchmarks.harness.workloads import BULK, measure_drain
from benchmarks.reporting.sampling import STAGES, VARIABLE, Samples
from benchmarks.systems import ACTORJOBS

RUNS = 30_000
DEFAULT = ("rabbitmq+postgresql", "postgresql", "sqlite")
TOP_FUNCTIONS = 25


def profile(system: System, runs: int, directory: Path) -> dict[str, Samples]:
    """Return the samples of a bulk producer, a single-dispatch producer and a worker."""
    profiles: dict[str, Samples] = {}
    with Trial(system) as trial:
        profiles["bulk"] = _sample(
            directory / "bulk", lambda: trial.produce(ProduceRequest(job="noop", count=runs, bulk=BULK))
        )
    with Trial(system) as trial:
        profiles["single"] = _sample(
            directory / "single", lambda: trial.produce(ProduceRequest(job="noop", count=runs))
        )

        def drain() -> None:
            results = measure_drain(trial, runs)
            servers = ", ".join(f"{name} {results[name]:.0f}" for name in results if name.endswith("µs"))
            print_line(f"{system.name}: drains {results['drain/s']:,.0f}/s while sampled; CPU per run: {servers}")
            trial.stop_worker()

        profiles["worker"] = _sample(directory / "worker", drain)
    return profiles


def _sample(file: Path, work: object) -> Samples:
    assert callable(work)
    os.environ[VARIABLE] = str(file)
    try:
        work()
    finally:
        del os.environ[VARIABLE]
    [output] = file.parent.glob(f"{file.name}.*")
    return Samples.read(output)


def table(profiles: dict[str, Samples], runs: int) -> str:
    """Format a table with one row per stage and one column per process."""
    columns = {name: samples.microseconds(runs) for name, samples in profiles.items()}
    lines = [f"{'CPU µs per run':16}" + "".join(f"{name:>12}" for name in columns)]
    for stage in STAGES:
        if any(stage in column for column in columns.values()):
            lines.append(f"{stage:16}" + "".join(f"{column.get(stage, 0.0):12.1f}" for column in columns.values()))
    lines.append(f"{'total':16}" + "".join(f"{sum(column.values()):12.1f}" for column in columns.values()))
    return "\n".join(lines)


def format_top_functions(samples: Samples) -> str:
    """List the functions with the most samples."""
    total = sum(samples.stages.values())
    top = Counter(samples.functions).most_common(TOP_FUNCTIONS)
    return "\n".join(f"  {count / total:6.1%}  {name}" for name, count in top)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.profile", description="Profile the stages of a run.")
    systems = {system.name.removeprefix(f"{ACTORJOBS} "): system for system in actorjobs_systems(1)}
    parser.add_argument("--systems", nargs="+", choices=systems, default=list(DEFAULT), metavar="STORE")
    parser.add_argument("--runs", type=positive_int, default=RUNS)
    parser.add_argument("--functions", action="store_true", help="also list the most expensive functions")
    args = parse(parser)
    for name in args.systems:
        reason = servers.missing((systems[name].store, systems[name].broker))
        if reason is not None:
            print_line(f"{name}: SKIPPED, {reason}")
            continue
        with tempfile.TemporaryDirectory() as directory:
            profiles = profile(systems[name], args.runs, Path(directory))
        print_line(table(profiles, args.runs))
        if args.functions:
            for process, samples in profiles.items():
                print_line(f"\n{process}:\n{format_top_functions(samples)}")
        print_line("")


if __name__ == "__main__":
    main()
