"""Compare how late each scheduler starts jobs when many schedules share a tick.

    python -m benchmarks.features.schedulers [--together 1000] [--minutes 2]

Missing peers are installed into `.bench/` first. Use an idle machine. The load average
is printed before each system.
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
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.environments import NotInstallable, install, interpreter_path
from benchmarks.harness.plan import CONCURRENCY, DIRECTORY, ROOT, Plan, bare_environment
from benchmarks.systems import ACTORJOBS, POSTGRESQL, RABBITMQ

STARTUP_SECONDS = 15
"""The minimum time for workers to start before the first measured tick."""
STOP_SECONDS = 10

COMMANDS: dict[str, Sequence[str]] = {
    ACTORJOBS: ("actorjobs worker benchmarks.systems.cron.actorjobs:runtime --log-level warning",),
    "apscheduler": ("benchmarks.systems.cron.apscheduler",),
    "celery": (
        "celery -A benchmarks.systems.cron.celery worker -P prefork -c 2 -l ERROR --without-gossip --without-mingle",
        "celery -A benchmarks.systems.cron.celery beat -l ERROR -s {directory}/beat",
    ),
    "taskiq": (
        "taskiq worker benchmarks.systems.cron.taskiq:broker -w 1 --log-level ERROR",
        "taskiq scheduler benchmarks.systems.cron.taskiq:scheduler --log-level ERROR --skip-first-run",
    ),
}
"""The modules and arguments of the processes that each system needs."""


def measure(system: str, plan: Plan, count: int, minutes: int) -> list[list[float]]:
    """Return the sorted milliseconds from tick to start, for each minute."""
    python = sys.executable if system == ACTORJOBS else str(interpreter_path(system))
    environment = bare_environment() | plan.environment() | {"BENCHMARK_SCHEDULES": str(count)}
    log = Path(plan.directory) / "log.txt"
    ticks = Path(plan.directory) / "ticks.txt"
    if 60 - time.time() % 60 < STARTUP_SECONDS:
        time.sleep(STARTUP_SECONDS)
    started_at = time.time()
    with log.open("wb") as output, ExitStack() as running:
        for template in COMMANDS[system]:
            command = [python, "-m", *template.format(directory=plan.directory).split()]
            process = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output)
            running.callback(stop, process)
        time.sleep(60 * minutes - time.time() % 60 + 50)
        starts = [float(line) for line in ticks.read_text().split()] if ticks.is_file() else []
    if not starts:
        raise SystemExit(f"{system}: No job started. Output:\n{log.read_text()[-2000:]}")
    by_minute: dict[float, list[float]] = {}
    for start in starts:
        if start // 60 > started_at // 60:  # Some systems immediately start the jobs of the current minute.
            by_minute.setdefault(start // 60, []).append(1000 * (start % 60))
    return [sorted(late) for _, late in sorted(by_minute.items())]


def stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_SECONDS)
    process.kill()
    process.wait()


async def compare(system: str, count: int, minutes: int) -> None:
    store = await servers.server_store(POSTGRESQL) if system == ACTORJOBS else None
    broker = servers.server_url(RABBITMQ)
    name = f"bench-{uuid.uuid4().hex[:8]}"
    try:
        with tempfile.TemporaryDirectory() as directory:
            plan = Plan(directory=directory, name=name, store=store, broker=broker, concurrency=CONCURRENCY)
            rounds = await asyncio.to_thread(measure, system, plan, count, minutes)
    finally:
        if store is not None:
            await servers.drop_database(store)
        queues = [name, f"{name}.dead", f"{name}.delay"]
        await servers.delete_from_broker(str(broker), queues, [name, f"{name}.events"])
    for late in rounds:
        median = statistics.median(late)
        maximum = late[-1]
        print(f"{system:12} {len(late):,} of {count:,} jobs: median lateness {median:,.0f} ms, max {maximum:,.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--together", type=positive_int, default=1000)
    parser.add_argument("--minutes", type=positive_int, default=2)
    args = parse(parser)
    if missing := servers.missing([POSTGRESQL, RABBITMQ]):
        raise SystemExit(missing)
    DIRECTORY.mkdir(exist_ok=True)
    for system in COMMANDS:
        try:
            if system != ACTORJOBS:
                install(system)
        except NotInstallable as error:
            print(f"{system:12} skipped: {error}")
            continue
        print(f"{system:12} load {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores", flush=True)
        asyncio.run(compare(system, args.together, args.minutes))


if __name__ == "__main__":
    main()
