"""Inject random faults into actorjobs on RabbitMQ and PostgreSQL, and check the invariants.

This requires root on Debian. The exit status is 1 if an invariant is violated.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import secrets
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from actorjobs._cli.worker.process import freeze_gc
from benchmarks.faults.soak.injector import WEIGHTS
from benchmarks.faults.soak.invariants import History, count_interrupted, find_overlaps, find_violations
from benchmarks.faults.soak.session import Session, open_session

MAX_EXAMPLES = 10


def parse_arguments(arguments: Sequence[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.faults.soak", description=__doc__)
    parser.add_argument("--faults", type=int, default=1000, help="the number of faults (default: 1000)")
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**6), help="the seed (default: random)")
    parser.add_argument("--lease", type=float, default=3.0, help="the lease in seconds (default: 3)")
    options = parser.parse_args(arguments)
    if options.faults < 1:
        parser.error(f"Expected --faults to be at least 1, got {options.faults}.")
    if not 3 <= options.lease <= 300:
        parser.error(f"Expected --lease to be from 3 to 300 seconds, got {options.lease:g}.")
    return options


def print_counts(title: str, counts: Mapping[str, int]) -> None:
    print(f"\n{title}")
    for name, number in counts.items():
        print(f"  {name:<32}{number:>8,}")


async def report(session: Session, history: History) -> tuple[bool, bool]:
    """Print the results. Return whether there are violations, and other findings."""
    faults = session.injector.counts
    runs = {event.run: event.item.kind for event in history.named("acknowledged")}
    outcomes = await session.count_outcomes()
    violations = find_violations(history) | {"worker or client failures": session.errors}
    findings = {"overlapping attempts": [*find_overlaps(history)]}
    print(f"\nPostgreSQL {session.postgres.version}, RabbitMQ {session.rabbitmq.version}, {len(session.hosts)} workers")
    print(f"Longest drain: {max(session.drain_seconds, default=0):.0f} s")
    print_counts("Faults", {kind: faults[kind] for kind in WEIGHTS} | {"total": faults.total()})
    print_counts("Acknowledged runs", dict(Counter(runs.values()).most_common()) | {"total": len(runs)})
    print_counts("Attempts that did not succeed", dict(sorted(outcomes.items())))
    evidence = {"transactional effects": len(history.effects), "handlers interrupted": count_interrupted(history)}
    print_counts("Evidence", evidence)
    delays = {"seen during a drain": len(session.delayed), "rescheduled at the end": len(session.rescheduled)}
    print_counts("Delayed poison suspects", delays)
    for title, results in (("Violations", violations), ("Other findings", findings)):
        print_counts(title, {name: len(messages) for name, messages in results.items()})
        for name, messages in results.items():
            for message in messages[:MAX_EXAMPLES]:
                print(f"  {name}: {message}")
    return any(violations.values()), any(findings.values())


async def soak(options: argparse.Namespace) -> int:
    directory = Path(tempfile.mkdtemp(prefix="actorjobs-soak-"))
    print(f"Seed {options.seed}, lease {options.lease:g} s, evidence in {directory}", flush=True)
    logging.basicConfig(filename=directory / "client.log", format="%(asctime)s %(levelname)s %(name)s %(message)s")
    async with open_session(directory, seed=options.seed, lease=options.lease) as session:
        freeze_gc()  # A long collection would stall the proxies, which share this event loop.
        started_at = time.monotonic()
        await session.run(options.faults)
        print(f"Finished in {(time.monotonic() - started_at) / 60:.1f} minutes")
        has_violations, has_findings = await report(session, await session.read_history())
        if has_violations or has_findings:
            await session.dump_tables()
    if has_violations or has_findings:
        print(f"\nThe evidence and logs are in {directory}.")
    else:
        shutil.rmtree(directory)
    return int(has_violations)


if __name__ == "__main__":
    sys.exit(asyncio.run(soak(parse_arguments())))
