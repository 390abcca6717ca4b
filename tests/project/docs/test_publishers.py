"""Run the example publishers against a real worker."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

import actorjobs as aj
from tests.brokers.topologies import forget
from tests.cli.conftest import Shell
from tests.support import ROOT
from tests.support.waiting import answered, becomes

EXAMPLES = ROOT / "examples"

pytestmark = pytest.mark.long


@dataclass(frozen=True)
class Worker:
    """A worker process for `examples/producer.py`."""

    store_url: str
    broker_url: str
    namespace: str

    def publish(self, command: list[str], email: str, *, namespace: str = "") -> subprocess.CompletedProcess[str]:
        """Run a publisher in an empty environment that has only the broker's settings."""
        environment = {"ACTORJOBS_BROKER_URL": self.broker_url, "ACTORJOBS_NAMESPACE": namespace or self.namespace}
        return subprocess.run(
            [*command, email], env=environment, capture_output=True, text=True, timeout=300, check=False
        )


@pytest.fixture(scope="module")
def worker(rabbitmq_server: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Worker]:
    shell = Shell(tmp_path_factory.mktemp("worker"))
    shutil.copy(EXAMPLES / "producer.py", shell.directory)
    worker = Worker(f"sqlite:///{shell.directory}/runs.db", rabbitmq_server, f"publishers-{uuid4().hex[:12]}")
    shell.environment |= {
        "ACTORJOBS_APP": "producer:runtime",
        "ACTORJOBS_STORE_URL": worker.store_url,
        "ACTORJOBS_BROKER_URL": worker.broker_url,
        "ACTORJOBS_NAMESPACE": worker.namespace,
    }
    try:
        for arguments in (("db", "upgrade"), ("topology", "apply")):
            completed = shell(*arguments, timeout=300)
            assert completed.returncode == 0, completed.stderr
        shell.start("worker")
        yield worker
    finally:
        shell.close()
        asyncio.run(forget(rabbitmq_server, worker.namespace, ("default", "mail")))


@pytest.fixture(scope="module", params=["producer.py", "publish_pika.py", "publish.js"])
def publisher(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """Return the command that runs a publisher, after installing its dependencies."""
    name: str = request.param
    if name.endswith(".py"):
        return [sys.executable, str(EXAMPLES / name)]
    directory = install_node_example(EXAMPLES / "nodejs", tmp_path_factory.mktemp("nodejs"))
    return [str(shutil.which("node")), str(directory / name)]


def install_node_example(source: Path, directory: Path) -> Path:
    """Copy an example to a directory, install its dependencies, and return the directory."""
    if shutil.which("node") is None or shutil.which("npm") is None:
        skip_or_fail = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        skip_or_fail("Requires Node.js and npm.")
    for file in (*source.glob("*.js"), source / "package.json"):
        shutil.copy(file, directory)
    subprocess.run(
        ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=directory, timeout=300, check=True
    )
    return directory


async def test_a_job_published_twice_runs_once(worker: Worker, publisher: list[str]) -> None:
    email = f"{uuid4().hex}@example.org"
    last_email = f"last-{email}"
    outputs: list[str] = []
    for address in (email, email, last_email):
        completed = await asyncio.to_thread(worker.publish, publisher, address)
        assert completed.returncode == 0, completed.stderr
        outputs.append(completed.stdout)

    async with aj.Runtime(store=worker.store_url, namespace=worker.namespace).client() as runtime:

        async def find_runs(address: str) -> list[aj.types.Run]:
            page = await answered(runtime.runs.list)
            runs = [await runtime.runs.get(run.id) for run in page.runs]
            return [run for run in runs if run.payload == {"email": address}]

        async def have_succeeded() -> bool:
            runs = [await find_runs(address) for address in (email, last_email)]
            return all(runs) and all(run.state is aj.RunState.SUCCEEDED for group in runs for run in group)

        await becomes(have_succeeded)  # The worker has received the duplicate, because it precedes the last message.
        [run] = await find_runs(email)
    assert run.result == f"welcomed {email} to acme"
    assert run.idempotency_key == f"welcome-{email}"
    if not publisher[-1].endswith("producer.py"):
        assert re.findall(r"trace (\w+)", outputs[0]) == [run.trace_id]


def test_a_missing_queue_is_an_error(worker: Worker, publisher: list[str]) -> None:
    completed = worker.publish(publisher, "ada@example.org", namespace=f"{worker.namespace}-typo")
    assert completed.returncode == 1
    assert f"Queue aj.v2:{worker.namespace}-typo:q.mail does not exist" in completed.stderr
    assert "published" not in completed.stdout
