"""Compare actorjobs on RabbitMQ and PostgreSQL with FastStream and an earlier commit.

    python -m benchmarks.features.rabbitmq [COMMIT] [--jobs 20000] [--repeat 5]

`dispatched` is the end-to-end throughput of 50 tasks that dispatch empty jobs one at a
time to a worker in the same process. `published` is a worker's CPU time per job for a
queue that another client has filled. FastStream also uses a quorum queue, persistent
messages and publisher confirms, but records nothing.

The systems alternate within each round, and the results are median ratios.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import subprocess
import sys
import uuid
from collections.abc import Callable, Sequence
from functools import partial

from pamqp.commands import Basic

from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from benchmarks.harness import environments, servers
from benchmarks.harness.builds import build_directory
from benchmarks.harness.command import parse, positive_int
from benchmarks.systems import POSTGRESQL, RABBITMQ

FASTSTREAM = "faststream"
CURRENT = "actorjobs"
PUBLISH_BATCH_SIZE = 500

Result = dict[str, float]


def run_trial(system: str, workload: str, jobs: int, slots: int) -> Result:
    """Measure one system in a new process, with its own queues and database."""
    broker = servers.server_url(RABBITMQ) or ""
    namespace = f"bench-{uuid.uuid4().hex[:8]}"
    queue = Topology(namespace).work_queue("default")
    store = "" if system == FASTSTREAM else asyncio.run(servers.create_database(POSTGRESQL)) or ""
    python = str(environments.interpreter_path(FASTSTREAM)) if system == FASTSTREAM else sys.executable
    directory = build_directory(None if system in (FASTSTREAM, CURRENT) else system)
    options = {"broker": broker, "store": store, "namespace": namespace, "queue": queue, "jobs": jobs, "slots": slots}

    def run_child(step: str) -> str:
        command = [python, "-m", "benchmarks.features.rabbitmq_worker", step, json.dumps(options)]
        return subprocess.run(command, cwd=directory, stdout=subprocess.PIPE, text=True, check=True).stdout

    try:
        run_child("prepare")
        if workload == "published":
            asyncio.run(_publish(broker, queue, jobs))
        result: Result = json.loads(run_child(workload))
        return result
    finally:
        run_child("delete")
        if store:
            asyncio.run(servers.drop_database(store))


async def _publish(broker: str, queue: str, jobs: int) -> None:
    async with connect_first(parse_broker_url(broker), name="benchmarks") as connection:
        channel = await connection.channel(confirms=True)

        async def publish(number: int) -> None:
            properties = Basic.Properties(
                message_type="noop", message_id=str(uuid.uuid4()), content_type="application/json", delivery_mode=2
            )
            await channel.basic_publish(b'{"number":%d}' % number, routing_key=queue, properties=properties)

        for start in range(0, jobs, PUBLISH_BATCH_SIZE):
            await asyncio.gather(*map(publish, range(start, min(start + PUBLISH_BATCH_SIZE, jobs))))


def compare(title: str, key: str, others: Sequence[str], measure: Callable[[str], Result], repeat: int) -> None:
    """Print this build's median result, and its ratio to each other system."""
    rounds = [{system: measure(system)[key] for system in (CURRENT, *others)} for _ in range(repeat)]
    print(f"{title}: {statistics.median(results[CURRENT] for results in rounds):,.0f}")
    for system in others:
        ratios = sorted(results[CURRENT] / results[system] for results in rounds)
        value = statistics.median(results[system] for results in rounds)
        summary = f"{statistics.median(ratios):.2f} x {system} ({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"  {summary}, which has {value:,.0f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?")
    parser.add_argument("--jobs", type=positive_int, default=20_000)
    parser.add_argument("--repeat", type=positive_int, default=5)
    args = parse(parser)
    if (missing := servers.missing([RABBITMQ, POSTGRESQL])) is not None:
        parser.error(missing)
    environments.install(FASTSTREAM)
    others = [FASTSTREAM, args.commit] if args.commit else [FASTSTREAM]
    compare(
        "dispatched, jobs per second",
        "rate",
        others,
        lambda system: run_trial(system, "dispatched", args.jobs, 100),
        args.repeat,
    )
    for slots in (10, 100):
        measure = partial(run_trial, workload="published", jobs=args.jobs, slots=slots)
        compare(f"published, {slots} slots, CPU microseconds per job", "cpu", others, measure, args.repeat)


if __name__ == "__main__":
    main()
