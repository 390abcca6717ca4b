"""Fixtures that run a Celery application in subprocesses, with per-test queues."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import textwrap
from collections.abc import AsyncGenerator
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from kombu import Connection, Queue

from tests.support.processes import children_of
from tests.support.waiting import TIMEOUT_SECONDS

PROJECT = Path(__file__).parent / "project"

Process = subprocess.Popen[bytes]

HEAD = """
import json, time
from celery import chain, chord, group
from shop.tasks import *
from shop.emails import *
sent = {}
"""


def kill_all(process: Process) -> None:
    """Kill a process and its children simultaneously, as in a machine failure."""
    pids = [process.pid, *children_of(process.pid)]
    for signal_number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal_number)
    process.wait(TIMEOUT_SECONDS)


class Shop:
    """The application in `project`, whose default queue is `queue`."""

    def __init__(self, url: str, directory: Path, *, is_quorum: bool) -> None:
        self.url = url
        self.queue = f"shop-{uuid4().hex[:12]}"
        self._log = directory / "shop.log"
        self.environment = os.environ | {
            "SHOP_BROKER": url,
            "SHOP_RESULTS": url if url.startswith("redis") else f"db+sqlite:///{directory}/results.db",
            "SHOP_QUEUE": self.queue,
            "SHOP_QUORUM": "yes" if is_quorum else "",
            "SHOP_LOG": str(self._log),
            "PYTHONPATH": os.pathsep.join((str(PROJECT), *sys.path[:1], os.environ.get("PYTHONPATH", ""))),
        }
        self.shared: list[str] = []
        """Fixed-name queues and exchanges to delete afterwards. Only one test may use them."""
        self._started: list[Process] = []

    def set_visibility(self, seconds: float) -> None:
        """Set the Redis visibility timeout for processes that start after this call.

        The key prefix keeps them from restoring other tests' messages. The mutex expiry
        is shortened because in kombu 5.7, a killed process holds it for five minutes.
        """
        options = {"visibility_timeout": seconds, "global_keyprefix": self.queue}
        options |= {"unacked_restore_throttle": 1, "unacked_restore_interval": 1, "unacked_mutex_expire": 5}
        self.environment["SHOP_OPTIONS"] = json.dumps(options)

    async def produce(self, code: str) -> dict[str, str]:
        """Run `code` in a producer process and return its `sent` dict as strings."""
        report = "print(json.dumps({name: str(value) for name, value in sent.items()}))"
        lines = f"{HEAD}{textwrap.dedent(code)}\n{report}"
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", lines, env=self.environment, stdout=subprocess.PIPE
        )
        output, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_SECONDS)
        assert process.returncode == 0
        sent: dict[str, str] = json.loads(output)
        return sent

    def start(self, *arguments: str, stdout: Any = None, stderr: Any = None, **variables: str) -> Process:
        """Start `python -m ...`, and kill it at the end of the test if necessary."""
        command = [sys.executable, "-m", *arguments]
        environment = self.environment | variables
        process = subprocess.Popen(command, env=environment, stdout=stdout, stderr=stderr)
        self._started.append(process)
        return process

    def start_worker(self) -> Process:
        """Start a Celery worker."""
        options = ("--concurrency=2", "--without-gossip", "--without-mingle", "--loglevel=ERROR")
        return self.start("celery", "-A", "shop.celery:app", "worker", *options)

    def start_migrated(self, store: str, runtime_options: str = "") -> None:
        """Generate jobs from the tasks, and start a worker and a bridge for them.

        `runtime_options` is source code to add to the arguments of the generated runtime.
        """
        moved = self._log.with_name("moved.py")
        assert (
            self.start("actorjobs", "migrate", "celery", "shop.celery:app", f"--to={moved}").wait(TIMEOUT_SECONDS) == 0
        )
        source = moved.read_text(encoding="utf-8")
        moved.write_text(source.replace("aj.Runtime(", f"aj.Runtime({runtime_options}"), encoding="utf-8")
        self.environment["PYTHONPATH"] += f"{os.pathsep}{moved.parent}"
        self.environment["ACTORJOBS_STORE_URL"] = store
        self.start("actorjobs", "worker", "moved:runtime")
        self.start("actorjobs", "bridge", "celery", "moved:runtime", "-Q", self.queue, "--url", self.url)

    def start_bridge(self, store: str, *options: str) -> Process:
        """Start `actorjobs bridge celery` with the jobs in `jobs.py`."""
        command = ("actorjobs", "bridge", "celery", "tests.integrations.celery.jobs:runtime", "-Q", self.queue)
        broker = () if "--app" in options else ("--url", self.url)
        return self.start(*command, *broker, *options, ACTORJOBS_STORE_URL=store)

    @property
    def log(self) -> list[str]:
        """The lines that the tasks have logged."""
        return self._log.read_text(encoding="utf-8").splitlines() if self._log.exists() else []

    async def count(self, queue: str) -> int | None:
        """Return the number of ready messages, or `None` if the queue does not exist."""
        return await asyncio.to_thread(self._count, queue)

    def _count(self, name: str) -> int | None:
        options = json.loads(self.environment.get("SHOP_OPTIONS", "{}"))
        with Connection(self.url, transport_options=options) as connection:
            queue: Any = Queue(name, channel=connection.default_channel, no_declare=True)
            try:
                return int(queue.queue_declare(passive=True).message_count)
            except connection.channel_errors:
                return None

    async def close(self) -> None:
        for process in self._started:
            with process:
                if process.poll() is None:
                    kill_all(process)
        await asyncio.to_thread(self._delete)

    def _delete(self) -> None:
        names = (self.queue, f"{self.queue}.emails")
        with Connection(self.url) as connection:
            channel: Any = connection.default_channel
            for name in (*names, *(f"{name}.rejected" for name in names), *self.shared):
                channel.queue_delete(name)
            if self.url.startswith("amqp"):
                for name in (*names, f"{self.queue}.events", *self.shared):
                    channel.exchange_delete(name)


@pytest.fixture
def broker() -> str:
    """Return the name of Celery's broker. Parametrize `broker` to override it."""
    return "rabbitmq"


@pytest.fixture
def is_quorum() -> bool:
    """Return whether to use a quorum queue, a topic exchange and delayed delivery.

    Parametrize `is_quorum` to enable them.
    """
    return False


@pytest.fixture
async def shop(request: pytest.FixtureRequest, broker: str, tmp_path: Path, is_quorum: bool) -> AsyncGenerator[Shop]:
    shop = Shop(request.getfixturevalue(f"{broker}_server"), tmp_path, is_quorum=is_quorum)
    yield shop
    await shop.close()
