"""Inject faults into actorjobs and its peers, and count the jobs that are lost, repeated or delayed.

Starts private servers, and requires root on Debian. Exits with status 1 if a cell could
not be measured, or if actorjobs loses a job, misses a target, or overlaps two executions
of a job (except in a frozen worker, in a partitioned worker's thread, or with
on_lease_loss="continue").
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import actorjobs
from benchmarks.faults.cell import Cell
from benchmarks.faults.presets import SYSTEMS, System
from benchmarks.faults.report import RESULTS_PAGE, SUMMARY_PAGE, render, update_page, update_summary
from benchmarks.faults.results import Result, Results, has_failed
from benchmarks.faults.scenarios import FAULTS, Round, is_applicable
from benchmarks.faults.servers import Postgres, RabbitMQ, Server, ServerError, Valkey
from benchmarks.harness import command, environments
from benchmarks.harness.plan import DIRECTORY, ROOT
from benchmarks.reporting import machine
from benchmarks.systems import ACTORJOBS, POSTGRESQL, RABBITMQ, VALKEY

_SERVERS: dict[str, type[Server]] = {POSTGRESQL: Postgres, RABBITMQ: RabbitMQ, VALKEY: Valkey}
_CONCURRENT_STARTS = 4


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.faults", description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS), help="default: all")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS), help="default: all")
    parser.add_argument("--repeat", type=command.positive_int, default=1, metavar="N", help="runs per cell")
    parser.add_argument("--parallel", type=command.positive_int, default=3, metavar="N", help="concurrent faults")
    parser.add_argument("--install", action="store_true", help="install missing peers into .bench/")
    parser.add_argument("--output", type=command.output_file, metavar="FILE", help="save JSON after each fault")
    parser.add_argument("--base", type=command.existing_file, metavar="FILE", help="keep the other cells of this file")
    parser.add_argument("--render", type=command.existing_file, metavar="FILE", help="print saved results and exit")
    parser.add_argument("--write", action="store_true", help="update the tables in the documentation")
    return parser


def _describe(system: System) -> dict[str, Any]:
    name = system.environment
    return {
        "label": system.label,
        "versions": {ACTORJOBS: actorjobs.__version__} if name is None else environments.versions(name),
        "worker": system.worker.format(adapter=system.adapter),
        "settings": system.options,
    }


def _describe_commit() -> str:
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()
    return commit or "unknown"


def _new_results(systems: Sequence[System]) -> Results:
    return Results(
        started_at=datetime.now(UTC).isoformat(timespec="seconds"),
        machine=machine.describe(),
        systems={system.name: _describe(system) for system in systems},
    )


class _Session:
    """Runs rounds and collects their results."""

    def __init__(self, systems: Sequence[System], *, parallel: int, output: Path | None) -> None:
        self.results = _new_results(systems)
        self.directory = DIRECTORY / "faults" / f"{datetime.now(UTC):%Y%m%d-%H%M%S}-{os.getpid()}"
        self._commit = _describe_commit()
        self._systems = systems
        self._output = output
        self._rounds = asyncio.Semaphore(parallel)
        self._starts = asyncio.Semaphore(_CONCURRENT_STARTS)

    async def run(self, faults: Sequence[str], repeat: int) -> None:
        async with asyncio.TaskGroup() as group:
            for run in range(1, repeat + 1):
                for fault in faults:
                    group.create_task(self._run_round(fault, run))

    async def _run_round(self, fault: str, run: int) -> None:
        systems = [system for system in self._systems if is_applicable(fault, system)]
        async with self._rounds, AsyncExitStack() as stack:
            cells = [Cell(system, self.directory / f"{fault}-{run}" / system.name) for system in systems]
            servers: dict[str, Server] = {}
            current = Round(cells, servers, self._starts)
            try:
                for kind, server in _SERVERS.items():
                    if any(kind in (system.store, system.broker) for system in systems):
                        servers[kind] = await stack.enter_async_context(server())
                        self.results.servers[server.__name__.replace("Postgres", "PostgreSQL")] = servers[kind].version
                for cell in cells:
                    stack.push_async_callback(cell.close)
                await FAULTS[fault].run(current)
            except* ServerError as errors:
                for cell in cells:
                    cell.error = cell.error or str(errors.exceptions[0])
            self._record(fault, run, current)

    def _record(self, fault: str, run: int, current: Round) -> None:
        self.results.cells += [
            Result(
                fault=fault,
                system=cell.system.name,
                run=run,
                commit=self._commit,
                outcome=cell.outcome,
                error=cell.error,
                worker_exits=sum(len(worker.exits) for worker in cell.workers.values()),
                outage_seconds=cell.outage_seconds,
                load=round(os.getloadavg()[1], 1),
            )
            for cell in current.cells
        ]
        if self._output is not None:
            self.results.save(self._output)
        print(f"{datetime.now(UTC):%H:%M:%S} Finished run {run} of {fault}.", file=sys.stderr)


def _check_environments(systems: Sequence[System], *, install: bool) -> None:
    for name in sorted({system.environment for system in systems if system.environment is not None}):
        if install:
            environments.install(name)
        if not environments.is_installed(name):
            reason = environments.missing_reason(name, command="benchmarks.faults")
            raise environments.NotInstallable(f"{name}: {reason}")


def _publish(results: Results, *, write: bool) -> None:
    print(render(results))
    if write:
        RESULTS_PAGE.write_text(update_page(RESULTS_PAGE.read_text(encoding="utf-8"), results), encoding="utf-8")
        SUMMARY_PAGE.write_text(update_summary(SUMMARY_PAGE.read_text(encoding="utf-8"), results), encoding="utf-8")


def main() -> int:
    parser = _build_parser()
    args = command.parse(parser)
    try:
        saved = Results.load(path) if (path := args.render or args.base) else None
    except ValueError as error:
        parser.error(str(error))
    if saved is not None and args.render is not None:
        _publish(saved, write=args.write)
        return 0
    systems = [system for name, system in SYSTEMS.items() if name in args.systems]
    faults = [fault for fault in dict.fromkeys(args.faults) if any(is_applicable(fault, system) for system in systems)]
    if not faults:
        parser.error(f"Expected a fault that applies to {', '.join(args.systems)}, got {', '.join(args.faults)}.")
    if os.geteuid() != 0:
        parser.error("Expected to run as root, because each worker gets its own host name. Use sudo or a container.")
    try:
        _check_environments(systems, install=args.install)
    except environments.NotInstallable as error:
        parser.error(str(error))
    session = _Session(systems, parallel=args.parallel, output=args.output)
    if saved is not None:
        session.results.inherit(saved, faults)
    print(f"Writing logs and evidence to {session.directory}.", file=sys.stderr)
    asyncio.run(session.run(faults, args.repeat))
    _publish(session.results, write=args.write)
    return int(has_failed(session.results))


if __name__ == "__main__":
    sys.exit(main())
