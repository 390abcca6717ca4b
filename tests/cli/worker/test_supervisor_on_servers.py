"""Tests for `actorjobs worker --processes 2` on PostgreSQL and RabbitMQ."""

from __future__ import annotations

import asyncio
import json
import signal
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from tests.brokers.topologies import forget
from tests.cli.conftest import Cli, Shell, wait_until_stopping
from tests.cli.test_cli import wait_for

APP = """
    import asyncio, os
    import actorjobs as aj

    @aj.job("supervisor:where", queue="work")
    async def where(seconds: float) -> int:
        while os.path.exists("hold"):
            await asyncio.sleep(0.01)
        await asyncio.sleep(seconds)
        return os.getpid()

    runtime = aj.Runtime(jobs=[where], queues={"work": 3}, grace=20)
"""


@pytest.fixture
def server_shell(
    shell: Shell, cli: Cli, monkeypatch: pytest.MonkeyPatch, postgres_url: str, rabbitmq_server: str
) -> Iterator[Shell]:
    """Point both `shell` and `cli` at PostgreSQL and RabbitMQ."""
    (shell.directory / "shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")
    namespace = f"supervisor-{uuid4().hex[:12]}"
    variables = {"STORE_URL": postgres_url, "BROKER_URL": rabbitmq_server, "NAMESPACE": namespace}
    for name, value in variables.items():
        shell.environment[f"ACTORJOBS_{name}"] = value
        monkeypatch.setenv(f"ACTORJOBS_{name}", value)
    yield shell
    asyncio.run(forget(rabbitmq_server, namespace))


def dispatch(cli: Cli, number: int, seconds: float) -> None:
    lines = "".join(json.dumps({"seconds": seconds}) + "\n" for _ in range(number))
    Path("work.jsonl").write_text(lines, encoding="utf-8")
    assert cli.json("dispatch", "supervisor:where", "--file", "work.jsonl")["accepted"] == number


def runs(cli: Cli, state: str) -> list[dict[str, Any]]:
    listed: list[dict[str, Any]] = cli.json("runs", "list", "--state", state, "--limit", "100")["runs"]
    return listed


@pytest.mark.long
def test_both_processes_execute_runs_and_drain_on_sigterm(server_shell: Shell, cli: Cli) -> None:
    parent = server_shell.start("worker", "--processes", "2")
    try:
        dispatch(cli, 20, 0.5)
        wait_for(lambda: len(runs(cli, "succeeded")) == 20)
        Path("hold").touch()
        dispatch(cli, 6, 1.0)
        wait_for(lambda: len(runs(cli, "running")) == 6)
        parent.send_signal(signal.SIGTERM)
        wait_until_stopping(parent)
        Path("hold").unlink()
        output, _ = parent.communicate(timeout=300)
    finally:
        parent.kill()
        parent.wait()
    assert parent.returncode == 0, output
    succeeded = runs(cli, "succeeded")
    assert len(succeeded) == 26
    assert len({run["result"] for run in succeeded[:6]}) == 2
    assert {run["attempt"] for run in succeeded} == {1}
