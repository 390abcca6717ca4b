"""Measure how busy claims keep a worker's slots when the database is across a network.

    python -m benchmarks.scale.claims [COMMIT] [--round-trip 5] [--repeat 3]

PgQueuer is included if it is installed (`python -m benchmarks.peers --install --systems pgqueuer`).
On a busy machine, multiply `--round-trip` and `--job-ms` by the same factor.
"""

from __future__ import annotations

import argparse
import json
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, product

from benchmarks.harness import servers
from benchmarks.harness.command import non_negative_float, parse, positive_float, positive_int
from benchmarks.harness.plan import ProduceRequest
from benchmarks.harness.presets import SYSTEMS, System
from benchmarks.harness.recorder import Run
from benchmarks.harness.rounds import new_report, print_line
from benchmarks.harness.trial import Trial, TrialFailed
from benchmarks.peers import record_environments
from benchmarks.reporting.report import describe_session, format_values, table
from benchmarks.scale.claims_scenario import VARIABLE, Scenario
from benchmarks.systems import MARIADB, POSTGRESQL

SCENARIOS = {
    "plain": ("One queue", Scenario()),
    "queues": ("Ten queues", Scenario(queues=10)),
    "rate": ("`Rate(by=)` with 200 keys", Scenario(rate_keys=200)),
    "shared": ("Four workers, `Concurrency(1000)`", Scenario(workers=4, concurrency=1000)),
    "saturated": ("Four workers, `Concurrency(40)`", Scenario(workers=4, concurrency=40)),
}
# These durations are multiples of the job's duration.
WARM_UP = 15
WINDOW = 30
BACKLOG = 80


def measure(system: System, scenario: Scenario) -> tuple[float, int]:
    """Return the runs per second after the warm-up, and the peak number of concurrent runs."""
    worker = "benchmarks.scale.claims_workers {adapter}"
    count = round(BACKLOG * scenario.job_seconds * scenario.ideal_rate)
    with Trial(replace(system, suite="claims", worker=worker)) as trial:
        trial.settings[VARIABLE] = json.dumps(scenario)
        trial.produce(ProduceRequest(job="wait", count=count, bulk=count))
        trial.start_worker()
        trial.wait_for_runs(1)
        start = time.monotonic() + WARM_UP * scenario.job_seconds
        end = start + WINDOW * scenario.job_seconds
        time.sleep(end + 2 * scenario.job_seconds - time.monotonic())
        runs = trial.recording.runs()
    if len(runs) == count:
        raise TrialFailed("The backlog ran out before the measurement ended.")
    # Runs finish in bursts, so count the fraction of each run that lies in the window.
    performed = sum(
        max(min(run.finished, end) - max(run.started, start), 0) / (run.finished - run.started) for run in runs
    )
    return performed / (end - start), peak_concurrency(runs)


def peak_concurrency(runs: Sequence[Run]) -> int:
    changes = sorted(change for run in runs for change in ((run.started, 1), (run.finished, -1)))
    return max(accumulate(step for _, step in changes))


def main() -> None:
    parser = _parser()
    args = parse(parser)
    if reason := servers.missing([args.store]):
        parser.error(reason)
    current = SYSTEMS[f"actorjobs {args.store}"]
    systems = [current]
    if args.commit:
        systems.append(replace(current, name=f"{current.name}@{args.commit}", build=args.commit))
    if args.store == POSTGRESQL:
        systems.append(SYSTEMS["pgqueuer"])
    report = replace(new_report(args.repeat), round_trip_ms=args.round_trip)
    record_environments(systems, report)
    for name, reason in report.skipped.items():
        print_line(f"{name}: SKIPPED, {reason}")
    systems = [
        replace(system, round_trip_ms=args.round_trip) for system in systems if system.name not in report.skipped
    ]
    rows = [_measure_row(name, systems, args) for name in args.scenarios]
    headers = ["runs per second", "ideal", *(system.name for system in systems)]
    print_line(f"\n{describe_session(report)}\n\n{table(headers, rows)}")


def _measure_row(name: str, systems: Sequence[System], args: argparse.Namespace) -> list[str]:
    title, scenario = SCENARIOS[name]
    scenario = scenario._replace(job_seconds=args.job_ms / 1000)
    rates = defaultdict[System, list[float]](list)
    exceeded: set[System] = set()
    for _, system in product(range(args.repeat), systems):
        if system.is_actorjobs or (scenario.queues == 1 and not scenario.rate_keys):
            rate, peak = measure(system, scenario)
            print_line(f"{name} {system.name}: {rate:.1f}/s, at most {peak} concurrent runs")
            rates[system].append(rate)
            if 0 < scenario.concurrency < peak:
                exceeded.add(system)
    cells = (format_values(rates[system], 0) + (", limit exceeded" if system in exceeded else "") for system in systems)
    return [title, f"{scenario.ideal_rate:.0f}", *cells]


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale.claims", description=__doc__)
    parser.add_argument("commit", nargs="?", help="also measure actorjobs at this commit")
    parser.add_argument("--store", choices=(POSTGRESQL, MARIADB), default=POSTGRESQL)
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--round-trip", type=non_negative_float, default=5.0, metavar="MS")
    parser.add_argument("--job-ms", type=positive_float, default=100.0, help="the duration of each run")
    parser.add_argument("--repeat", type=positive_int, default=3)
    return parser


if __name__ == "__main__":
    main()
