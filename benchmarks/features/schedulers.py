"""How late jobs start when many schedules tick at the same minute: actorjobs beside its peers, one after the other.

    python -m benchmarks.features.schedulers [--together 1000] [--minutes 2]

A system that is not installed in .bench/ is installed first. It needs a quiet machine: the load is printed first.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from benchmarks.harness import servers
from benchmarks.harness.command import at_least_one, parse
from benchmarks.harness.environments import NotInstallable, install, interpreter_of
from benchmarks.harness.plan import CONCURRENCY, DIRECTORY, ROOT, Plan, bare_environment
from benchmarks.systems import OURS, POSTGRESQL, RABBITMQ

STARTS_WITHIN = 15
"""Seconds before the first minute that counts: a worker needs a few."""
STOP_SECONDS = 10

PROGRAMS: dict[str, Sequence[str]] = {
    OURS: ("actorjobs worker benchmarks.systems.cron.actorjobs:runtime --log-level warning",),
    "apscheduler": ("benchmarks.systems.cron.apscheduler",),
    "celery": (
        "celery -A benchmarks.systems.cron.celery worker -P prefork -c 2 -l ERROR --without-gossip --without-mingle",
        "celery -A benchmarks.systems.cron.celery beat -l ERROR -s {folder}/beat",
    ),
    "taskiq": (
        "taskiq worker benchmarks.systems.cron.taskiq:broker -w 1 --log-level ERROR",
        "taskiq scheduler benchmarks.systems.cron.taskiq:scheduler --log-level ERROR --skip-first-run",
    ),
}
"""What each system needs to run: modules with their arguments."""


def measure(system: str, plan: Plan, count: int, minutes: int) -> list[list[float]]:
    """For each minute, the milliseconds from the tick to the start of each job, sorted."""
    python = sys.executable if system == OURS else str(interpreter_of(system))
    environment = bare_environment() | plan.environment() | {"BENCHMARK_SCHEDULES": str(count)}
    log, ticks = Path(plan.folder) / "log.txt", Path(plan.folder) / "ticks.txt"
    if 60 - time.time() % 60 < STARTS_WITHIN:
        time.sleep(STARTS_WITHIN)
    began = time.time()
    with log.open("wb") as output, ExitStack() as running:
        for program in PROGRAMS[system]:
            command = [python, "-m", *program.format(folder=plan.folder).split()]
            process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
            running.callback(stop, process)
        time.sleep(60 * minutes - time.time() % 60 + 50)
        found = [float(line) for line in ticks.read_text().split()] if ticks.is_file() else []
    if not found:
        raise SystemExit(f"{system}: no job has started:\n{log.read_text()[-2000:]}")
    by_minute: dict[float, list[float]] = {}
    for at in found:
        if at // 60 > began // 60:  # some start the jobs of the running minute at once
            by_minute.setdefault(at // 60, []).append(1000 * (at % 60))
    return [sorted(late) for _, late in sorted(by_minute.items())]


def stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_SECONDS)
    process.kill()
    process.wait()


async def compare(system: str, count: int, minutes: int) -> None:
    store = await servers.server_store(POSTGRESQL) if system == OURS else None
    broker, name = servers.address(RABBITMQ), f"bench-{uuid.uuid4().hex[:8]}"
    try:
        with tempfile.TemporaryDirectory() as folder:
            plan = Plan(folder=folder, name=name, store=store, broker=broker, concurrency=CONCURRENCY)
            rounds = await asyncio.to_thread(measure, system, plan, count, minutes)
    finally:
        if store is not None:
            await servers.drop_database(store)
        queues = [name, f"{name}.dead", f"{name}.delay"]
        await servers.delete_from_broker(str(broker), queues, [name, f"{name}.events"])
    for late in rounds:
        half, last = statistics.median(late), late[-1]
        print(
            f"{system:12} {len(late):,} of {count:,} jobs: half start within {half:,.0f} ms, all within {last:,.0f} ms"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--together", type=at_least_one, default=1000)
    parser.add_argument("--minutes", type=at_least_one, default=2)
    given = parse(parser)
    if missing := servers.missing([POSTGRESQL, RABBITMQ]):
        raise SystemExit(missing)
    DIRECTORY.mkdir(exist_ok=True)
    for system in PROGRAMS:
        try:
            if system != OURS:
                install(system)
        except NotInstallable as error:
            print(f"{system:12} is left out: {error}")
            continue
        print(f"{system:12} load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores", flush=True)
        asyncio.run(compare(system, given.together, given.minutes))


if __name__ == "__main__":
    main()
