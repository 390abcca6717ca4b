"""Measure everyday workloads, compared with an earlier commit and with other systems.

    python -m benchmarks.everyday [COMMIT] [--workloads NAME ...] [--peers] [--install] [--repeat 3]

The results are medians of alternating turns, and lower is better. The exit status is 1
if a system fails to do its work. See "Everyday workloads" in benchmarks/README.md.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from benchmarks.everyday.deployment import ACTORJOBS, System
from benchmarks.everyday.workloads import WORKLOADS, Results, Size, Workload
from benchmarks.harness import servers
from benchmarks.harness.builds import build_directory
from benchmarks.harness.command import parse, positive_float, positive_int
from benchmarks.harness.environments import NotInstallable, install, is_installed, missing_reason
from benchmarks.harness.trial import describe_failure
from benchmarks.reporting.report import table


def measure(workload: Workload, systems: Sequence[System], size: Size) -> dict[System, Results]:
    """Alternate between the systems, and return the medians of those that did not fail."""
    samples: dict[System, dict[str, list[float]]] = {system: {} for system in systems}
    with ExitStack() as stack:
        active = {system: stack.enter_context(closing(workload.turns(system, size))) for system in systems}
        while active:
            for system, turns in list(active.items()):
                try:
                    for label, value in next(turns).items():
                        samples[system].setdefault(label, []).append(value)
                except StopIteration:
                    del active[system]
                except Exception as error:
                    _log(f"{workload.name}, {system.name}: failed. {describe_failure(error)}")
                    del active[system], samples[system]
            active = dict(reversed(active.items()))  # No system always has the first turn.
    return {
        system: {label: statistics.median(values) for label, values in by_label.items()}
        for system, by_label in samples.items()
    }


def build_rows(name: str, results: Mapping[System, Results], earlier: System | None) -> Iterator[list[str]]:
    """Yield a table row for each measurement of a workload."""
    for label in dict.fromkeys(label for by_label in results.values() for label in by_label):
        values = {system: by_label[label] for system, by_label in results.items() if label in by_label}
        current = values.pop(ACTORJOBS, None)
        row = [name, label, _format(current)]
        if earlier is not None:
            former = values.pop(earlier, None)
            row += [_format(former), f"{current / former:.2f}" if current is not None and former else "-"]
        yield [*row, ", ".join(f"{peer.name} {_format(value)}" for peer, value in values.items()) or "-"]


def _format(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _is_available(workload: Workload, system: System) -> bool:
    reason = servers.missing([workload.store, workload.broker, system.broker])
    if system.environment is not None and not is_installed(system.environment):
        reason = missing_reason(system.environment, command="benchmarks.everyday")
    if reason is not None:
        _log(f"{workload.name}, {system.name}: skipped, {reason}")
    return reason is None


def _log(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def main(args: argparse.Namespace) -> int:
    workloads = [workload for workload in WORKLOADS if workload.name in args.workloads]
    builds = [ACTORJOBS]
    earlier = None if args.commit is None else replace(ACTORJOBS, name=args.commit, build=args.commit)
    if earlier is not None:
        build_directory(earlier.build)  # An unknown commit fails before anything is measured.
        builds.append(earlier)
    if args.install:
        for name in {peer.environment for workload in workloads for peer in workload.peers if peer.environment}:
            with suppress(NotInstallable):  # The reason is reported when the peer is skipped.
                install(name)
    rows: list[list[str]] = []
    has_failed = False
    for workload in workloads:
        candidates = [*builds, *(workload.peers if args.peers or args.install else ())]
        if systems := [system for system in candidates if _is_available(workload, system)]:
            started_at = time.monotonic()
            results = measure(workload, systems, Size(args.repeat, args.scale))
            _log(f"{workload.name} on {workload.store} took {time.monotonic() - started_at:.0f} s")
            has_failed |= len(results) < len(systems)
            rows += build_rows(workload.name, results, earlier)
    comparison = [] if earlier is None else [earlier.name, "ratio"]
    print(table(["workload", "measurement", ACTORJOBS.name, *comparison, "peers"], rows))
    return int(has_failed)


if __name__ == "__main__":
    names = list(dict.fromkeys(workload.name for workload in WORKLOADS))
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", help="an earlier commit to compare with")
    parser.add_argument("--workloads", nargs="+", choices=names, default=names, metavar="NAME", help=", ".join(names))
    parser.add_argument("--peers", action="store_true", help="measure the other systems too")
    parser.add_argument("--install", action="store_true", help="install the peers into .bench/ (implies --peers)")
    parser.add_argument("--repeat", type=positive_int, default=3, help="a factor for the number of turns (default: 3)")
    parser.add_argument("--scale", type=positive_float, default=1.0, help="a factor for the work in each turn")
    sys.exit(main(parse(parser)))
