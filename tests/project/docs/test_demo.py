"""Run the demo with `--rabbitmq` and `--otlp`. test_examples.py covers the plain demo."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from sqlalchemy import func, select

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.declaration import exists
from actorjobs._brokers.rabbitmq.topology import BrokerQueue
from actorjobs._store.schema.tables import metadata, runs
from tests.cli.conftest import Shell
from tests.support.ports import free_port
from tests.support.waiting import becomes, until
from tests.telemetry.support.receiver import program, receiving

pytestmark = pytest.mark.long


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    shell = Shell(tmp_path)
    yield shell
    shell.close()


@aj.job("demo:neighbor")
async def neighbor_job() -> None:
    pass


@pytest.fixture
async def neighbor(shell: Shell, postgres_url: str, rabbitmq_server: str) -> AsyncIterator[aj.Runtime]:
    """Yield a client for another namespace on the demo's servers, with a run and a queue."""
    shell.environment |= {"ACTORJOBS_STORE_URL": postgres_url, "ACTORJOBS_BROKER_URL": rabbitmq_server}
    namespace = f"neighbor-{uuid4().hex[:12]}"
    shell.environment["ACTORJOBS_NAMESPACE"] = namespace  # The demo must ignore it.
    runtime = aj.Runtime(jobs=[neighbor_job], store=postgres_url, namespace=namespace)
    async with runtime:
        await (await neighbor_job.dispatch()).result()
    async with connect_first(parse_broker_url(rabbitmq_server), name="test:demo") as connection, runtime.client():
        channel = await connection.channel()
        queue = Topology(namespace).work_queue("mail")
        await channel.queue_declare(queue, durable=True)
        try:
            yield runtime
        finally:
            await channel.queue_delete(queue)


async def count_attempted(runtime: aj.Runtime) -> int:
    """Count the runs of all namespaces that have finished an attempt."""
    async with runtime.store.engine.connect() as connection:
        return await connection.scalar(select(func.count()).where(runs.c.attempted_at.is_not(None))) or 0


async def assert_only_the_neighbor_remains(neighbor: aj.Runtime, broker_url: str, output: str) -> None:
    [namespace] = re.findall(r"Deleted the queues and runs of namespace ([\w-]+)", output)
    topology = Topology(namespace)
    resources = [*topology.shared(), *topology.queue("mail"), *topology.queue("webhooks")]
    async with connect_first(parse_broker_url(broker_url), name="test:demo") as connection:
        for resource in resources:
            assert not (isinstance(resource, BrokerQueue) and await exists(connection, resource.name))
        assert await exists(connection, Topology(neighbor.settings.namespace).work_queue("mail"))
    async with neighbor.store.engine.connect() as database:
        for table in metadata.tables.values():
            if "namespace" in table.c:
                assert namespace not in set(await database.scalars(select(table.c.namespace).distinct())), table
    [run] = (await neighbor.runs.list()).runs
    assert await count_attempted(neighbor) == len(await neighbor.runs.attempts(run.id)) == 1


@pytest.mark.skipif(program() is None and os.environ.get("CI") != "true", reason="rotel is not installed.")
async def test_demo_shows_the_queues_and_exports_traces(
    shell: Shell, neighbor: aj.Runtime, rabbitmq_server: str
) -> None:
    with receiving(shell.directory) as receiver:
        url = receiver.variables("grpc")["OTEL_EXPORTER_OTLP_ENDPOINT"]
        completed = await asyncio.to_thread(shell, "demo", "--rabbitmq", "--otlp", url, timeout=500)
        output = completed.stdout
        assert completed.returncode == 0, output + completed.stderr
        expected = {f"process {job}": int(count) for job, count in re.findall(r"^ (\w+:\w+) +\d+ +(\d+)", output, re.M)}
        assert len(expected) == 2
        await until(lambda: Counter(span.name for span in receiver.spans) >= Counter(expected))
        [trace_id] = re.findall(r"retried twice: (\w{32})", output)
        names = [span.name for span in receiver.spans if span.trace_id == trace_id]
        assert Counter(names) == {"send webhook:deliver": 1, "process webhook:deliver": 3}

    rows = re.findall(r"^ aj\.v2:[\w-]+:(\S+) +(\d+) +(\d+)", output, re.M)
    assert {name: consumers for name, _, consumers in rows if name.startswith("q.")} == {
        "q.mail": "1",
        "q.webhooks": "1",
    }
    delayed = [int(ready) for name, ready, _ in rows if name.startswith("delay.")]
    assert delayed
    assert all(delayed)
    await assert_only_the_neighbor_remains(neighbor, rabbitmq_server, output)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_an_interrupted_demo_cleans_up(
    shell: Shell, neighbor: aj.Runtime, rabbitmq_server: str, number: signal.Signals
) -> None:
    async def has_started() -> bool:
        return await count_attempted(neighbor) > 1

    demo = shell.start("demo", "--rabbitmq")
    await becomes(has_started)
    demo.send_signal(number)
    output, _ = await asyncio.to_thread(demo.communicate, timeout=300)
    assert demo.returncode == 130, output
    await assert_only_the_neighbor_remains(neighbor, rabbitmq_server, output)


def test_a_failed_export_fails_the_demo(shell: Shell) -> None:
    completed = shell("demo", "--otlp", f"http://127.0.0.1:{free_port()}", timeout=500)
    assert completed.returncode == 1, completed.stdout + completed.stderr
    assert re.findall(r"ERROR: (.*?)\.", completed.stdout) == ["Could not export the traces"]
    assert "Exported" not in completed.stdout


@pytest.mark.parametrize(
    ("argument", "message"), [("--rabbitmq", "Set ACTORJOBS_BROKER_URL"), ("--otlp=localhost:4317", "a URL such as")]
)
def test_invalid_options_fail_before_the_demo_starts(shell: Shell, argument: str, message: str) -> None:
    completed = shell("demo", argument)
    assert completed.returncode == 2
    assert message in completed.stderr
    assert list(shell.directory.iterdir()) == []
