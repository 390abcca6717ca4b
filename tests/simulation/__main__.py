"""Explore random scenarios, or replay one. The exit status is 1 if an invariant is violated."""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import sys
import time
from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import closing, contextmanager

import pytest

from tests.simulation.databases import Database, Server, Sqlite
from tests.simulation.features import KINDS
from tests.simulation.scenarios import Scenario, format_scenario, generate, parse_scenario, shrink
from tests.simulation.world import simulate
from tests.store.databases import create_database, drop_database, share_compiled_statements


def explore(database: Database, seeds: range, kinds: Sequence[str], *, shrinks: int) -> bool:
    """Print each failing seed, and return whether there was any."""
    counts: Counter[str] = Counter()
    started_at = time.process_time()
    for seed in seeds:
        scenario = generate(seed, kinds)
        for violation in simulate(database, scenario).violations[:1]:
            counts[violation.name] += 1
            print(f"Seed {seed}: {violation.name}: {violation.detail}", flush=True)
            if counts[violation.name] <= shrinks:
                print(f"    {format_scenario(minimize(database, scenario, violation.name))}", flush=True)
    speed = len(seeds) / (time.process_time() - started_at)
    print(f"{counts.total()} of {len(seeds)} scenarios failed ({speed:.1f} scenarios per CPU second).")
    return bool(counts)


def minimize(database: Database, scenario: Scenario, name: str) -> Scenario:
    return shrink(scenario, lambda shorter: any(found.name == name for found in simulate(database, shorter).violations))


def replay(database: Database, scenario: Scenario) -> bool:
    """Print everything that happens, and return whether an invariant was violated."""
    ledger = simulate(database, scenario)
    print(*ledger.trace, *(f"{found.name}: {found.detail}" for found in ledger.violations), sep="\n")
    return bool(ledger.violations)


@contextmanager
def open_database(server: str | None) -> Generator[Database]:
    if server is None:
        with closing(Sqlite()) as database:
            yield database
        return
    url = asyncio.run(create_database(server))
    try:
        yield Server(url)
    finally:
        asyncio.run(drop_database(server, url))


def main() -> bool:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--count", type=int, default=100, help="the number of seeds (default: 100)")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=(), help="use only these kinds of request")
    parser.add_argument("--shrinks", type=int, default=1, help="the failures to shrink per violation (default: 1)")
    parser.add_argument("--replay", metavar="SCENARIO", help="trace a seed, or events separated by semicolons")
    parser.add_argument("--server", metavar="URL", help="use a temporary database on this server instead of SQLite")
    options = parser.parse_args()
    logging.getLogger().addHandler(logging.NullHandler())
    gc.freeze()
    gc.set_threshold(50_000)  # Most objects live for one scenario.
    with pytest.MonkeyPatch.context() as patch:
        share_compiled_statements(patch)
        with open_database(options.server) as database:
            if text := options.replay:
                return replay(database, generate(int(text), options.kinds) if text.isdigit() else parse_scenario(text))
            seeds = range(options.seed, options.seed + options.count)
            return explore(database, seeds, options.kinds, shrinks=options.shrinks)


if __name__ == "__main__":
    sys.exit(main())
