"""Benchmark actorjobs against its peers in alternating trials.

    python -m benchmarks.peers --install
    python -m benchmarks.peers [--systems NAME ...] [--workloads noop io ...] [--repeat 3] [--json FILE] [--write]
    python -m benchmarks.peers --from FILE --write

The system name `actorjobs postgresql@COMMIT` selects actorjobs at that commit. A peer
is skipped, with a reason, if it is not installed or its server is missing.

`--write` replaces all generated tables in benchmarks/README.md, and the chart in the main
README. `--from` loads and merges the results from files instead of measuring.

`--round-trip MS` puts a proxy with that latency in front of every server.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from dataclasses import replace

from benchmarks.harness.command import existing_file, non_negative_float, parse
from benchmarks.harness.environments import (
    ENVIRONMENTS,
    NotInstallable,
    install,
    is_installed,
    missing_reason,
    versions,
)
from benchmarks.harness.plan import ROOT
from benchmarks.harness.presets import SYSTEMS, System, find_system, peers, reference_systems
from benchmarks.harness.rounds import add_options, finish, measure, new_report, print_line, read_size
from benchmarks.harness.workloads import WORKLOADS
from benchmarks.reporting.plot import chart
from benchmarks.reporting.report import Report, render

README = ROOT / "benchmarks" / "README.md"
CHART = ROOT / "docs" / "images" / "speed.svg"


def main() -> None:
    args = parse(_parser())
    if args.install:
        install_all(args.systems)
        return
    if args.stored is None:
        report = replace(new_report(args.repeat), round_trip_ms=args.round_trip)
        record_environments(args.systems, report)
        systems = [replace(system, round_trip_ms=args.round_trip) for system in args.systems]
        measure(systems, args.workloads, read_size(args), report, args.json)
    else:
        report = Report.load(*args.stored)
    finish(report, args.json)
    if args.write:
        write(report)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.peers", description="Measure actorjobs and its peers.")
    default = [*reference_systems(), *peers()]
    parser.add_argument("--systems", nargs="+", type=_system, default=default, metavar="NAME", help=", ".join(SYSTEMS))
    add_options(parser, workloads=list(WORKLOADS))
    parser.add_argument(
        "--round-trip",
        type=non_negative_float,
        default=0.0,
        metavar="MS",
        help="add this network latency to every server",
    )
    parser.add_argument("--install", action="store_true", help="install the peers in .bench/")
    parser.add_argument(
        "--from", dest="stored", type=existing_file, nargs="+", metavar="FILE", help="load results from these files"
    )
    parser.add_argument("--write", action="store_true", help="update the tables of benchmarks/README.md and the chart")
    return parser


def _system(name: str) -> System:
    system = find_system(name)
    if system is None:
        raise argparse.ArgumentTypeError(f"Unknown system {name!r}. Expected one of: {', '.join(SYSTEMS)}.")
    return system


def install_all(systems: Sequence[System]) -> None:
    for name in _environments(systems):
        try:
            install(name)
        except NotInstallable as error:
            print_line(f"{name}: NOT INSTALLED, {error}")
        else:
            print_line(f"{name}: {_format_versions(name)}")


def record_environments(systems: Sequence[System], report: Report) -> None:
    """Record the installed versions, and mark uninstalled systems as skipped."""
    for name in _environments(systems):
        if is_installed(name):
            report.versions |= versions(name)
            continue
        for system in systems:
            if system.environment == name:
                report.skipped[system.name] = missing_reason(name)


def _environments(systems: Sequence[System]) -> list[str]:
    required = {system.environment for system in systems}
    return [name for name in ENVIRONMENTS if name in required]


def _format_versions(name: str) -> str:
    return ", ".join(f"{package} {version}" for package, version in versions(name).items())


def write(report: Report) -> None:
    """Replace the README's tables, and the chart if the report includes `noop` without added latency."""
    README.write_text(replace_tables(README.read_text(encoding="utf-8"), render(report)), encoding="utf-8")
    print_line(f"\nUpdated {README}")
    if "noop" in report.workloads() and not report.round_trip_ms:
        CHART.write_text(chart(report), encoding="utf-8")
        print_line(f"Updated {CHART}")


def replace_tables(text: str, tables: str) -> str:
    """Replace the text between the two markers with `tables`."""
    markers = "<!-- table -->", "<!-- end of table -->"
    before, begin, rest = text.partition(markers[0])
    _, end, after = rest.partition(markers[1])
    if not begin or not end:
        raise ValueError(f"The table markers are missing. Expected {' and '.join(markers)}.")
    return f"{before}{begin}\n\n{tables}\n\n{end}{after}"


if __name__ == "__main__":
    main()
