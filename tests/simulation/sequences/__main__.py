"""Try every short sequence of operator commands. The exit status is 1 if any causes a violation."""

from __future__ import annotations

import argparse
import gc
import sys
import time
from contextlib import closing

from tests.simulation.databases import Sqlite
from tests.simulation.sequences.applications import APPLICATIONS, CORE_APPLICATIONS
from tests.simulation.sequences.search import explore


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.sequences", description=__doc__)
    parser.add_argument("--depth", type=int, help="the most commands in a sequence (default: 3 or 2, by application)")
    parser.add_argument("--full", action="store_true", help="also run workers within the longest sequences")
    parser.add_argument("--apps", nargs="+", choices=APPLICATIONS, default=APPLICATIONS, help="check only these")
    options = parser.parse_args()
    gc.freeze()
    gc.set_threshold(50_000)  # Most objects live for one command.
    states = 0
    violations = 0
    with closing(Sqlite()) as database:
        for name in options.apps:
            started_at = time.process_time()
            depth = options.depth or (3 if name in CORE_APPLICATIONS else 2)
            report = explore(database, APPLICATIONS[name], depth, full=options.full)
            seconds = time.process_time() - started_at
            summary = f"{name}: {report.violations} violations in {report.states} states ({seconds:.1f} CPU seconds)"
            print(summary, *report.format_examples(), sep="\n    ", flush=True)
            states += report.states
            violations += report.violations
    print(f"Total: {violations} violations in {states} states ({time.process_time():.0f} CPU seconds)")
    return violations > 0


if __name__ == "__main__":
    sys.exit(main())
