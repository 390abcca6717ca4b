"""`actorjobs worker --processes 2` on PostgreSQL and RabbitMQ: both perform, and one SIGTERM drains both."""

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
from tests.cli.conftest import Here, Shell, wait_until_stopping
from tests.cli.test_cli import wait_for

APP = """
    import asyncio, os
    import actorjobs as aj

    @aj.job("fleet:where", queue="work")
    async def where(seconds: float) -> int:
        while os.path.exists("hold"):
            await asyncio.sleep(0.01)
        await asyncio.sleep(seconds)
        return os.getpid()

    runtime = aj.Runtime(jobs=[where], queues={"work": 3}, grace=20)
"""


@pytest.fixture
def served(
    shell: Shell, here: Here, monkeypatch: pytest.MonkeyPatch, postgres_url: str, rabbitmq_server: str
) -> Iterator[Shell]:
    """A shell whose commands, and those of `here`, use both servers."""
    (shell.folder / "shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")
    namespace = f"fleet-{uuid4().hex[:12]}"
    variables = {"STORE_URL": postgres_url, "BROKER_URL": rabbitmq_server, "NAMESPACE": namespace}
    for name, value in variables.items():
        shell.environment[f"ACTORJOBS_{name}"] = value
        monkeypatch.setenv(f"ACTORJOBS_{name}", value)
    yield shell
    asyncio.run(forget(rabbitmq_server, namespace))


def dispatch(here: Here, number: int, seconds: float) -> None:
    lines = "".join(json.dumps({"seconds": seconds}) + "\n" for _ in range(number))
    Path("work.jsonl").write_text(lines, encoding="utf-8")
    assert here.json("dispatch", "fleet:where", "--file", "work.jsonl")["accepted"] == number


def runs(here: Here, state: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = here.json("runs", "list", "--state", state, "--limit", "100")["runs"]
    return found


@pytest.mark.long
@pytest.mark.system
def test_both_processes_perform_and_drain(served: Shell, here: Here) -> None:
    parent = served.start("worker", "--processes", "2")
    try:
        dispatch(here, 20, 0.5)
        wait_for(lambda: len(runs(here, "succeeded")) == 20)
        Path("hold").touch()
        dispatch(here, 6, 1.0)
        wait_for(lambda: len(runs(here, "running")) == 6)
        parent.send_signal(signal.SIGTERM)
        wait_until_stopping(parent)
        Path("hold").unlink()
        output, _ = parent.communicate(timeout=300)
    finally:
        parent.kill()
        parent.wait()
    assert parent.returncode == 0, output
    succeeded = runs(here, "succeeded")
    assert len(succeeded) == 26
    assert len({run["result"] for run in succeeded[:6]}) == 2
    assert {run["attempt"] for run in succeeded} == {1}
