"""Run every example as a user would, and check its output."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from uuid import uuid4

import pytest

from tests.brokers.topologies import forget
from tests.support import ROOT

EXAMPLES = ROOT / "examples"

WEB = {"web_starlette", "web_fastapi", "web_aiohttp"}
"""Server examples, which tests/integrations covers."""

PUBLISHERS = {"producer", "publish_pika"}
"""Examples that need a worker, which test_publishers.py covers."""

EXPECTED_OUTPUT = {
    "account_events": ("ada: [100, 70, 0]", "alan: [50, 30]"),
    "welcome_mail": ("Welcome, ada@example.org!",),
    "reports_generate": (
        "generated: pdf:16",
        "generated: csv:0",
        "failed permanently:",
        "told the user: Sorry, we could not generate report 9.",
        "cannot register:",
        "'dead_lettered'",
    ),
    "process_user": ("email_sent=True user_id=1 language='de'", "attempt 3: ValueError: unknown action: dance"),
    "deliver_webhook": (
        "same key, same run: True True",
        "conflicts with the first run: True",
        "delivered: 204 after 4 attempts",
        "canceled before it started: canceled",
        "replayed: 204 True",
    ),
    "send_digests": (
        "five requests, one run: True",
        "ada@x.org: 5 mentions, email 1",
        "alan@x.org: 2 mentions, email 2",
        "connections opened: 2",
    ),
    "run_schedules": (
        "live for ",
        "paused: demo finished",
        "daily for 2027-03-27T02:30:00+01:00\ndaily for 2027-03-28T03:00:00+02:00\ndaily for 2027-03-29T02:30:00+02:00",
    ),
    "typed_inline": (
        "inline: ['Welcome -> ada@example.org'] ['mail:welcome: invalid address']",
        "recorded: [('mail:welcome', {'email': 'alan@example.org'})]",
        "called directly: grace@example.org ['Welcome -> grace@example.org']",
    ),
}


def test_every_example_is_tested() -> None:
    assert {path.stem for path in EXAMPLES.glob("*.py")} == set(EXPECTED_OUTPUT) | WEB | PUBLISHERS | {
        "semantic_search"
    }


def run_python(command: list[str], directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {key: value for key, value in os.environ.items() if not key.startswith("ACTORJOBS_")}
    return subprocess.run(
        [sys.executable, "-W", "error", *command],
        cwd=directory,
        env=environment | variables,
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )


def assert_expected_output(name: str, result: subprocess.CompletedProcess[str]) -> None:
    assert result.returncode == 0, result.stderr
    for expected in EXPECTED_OUTPUT[name]:
        assert expected in result.stdout, result.stdout
    assert "never retrieved" not in result.stderr
    assert "Exception ignored" not in result.stderr


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if name == "deliver_webhook" else pytest.mark.long) for name in EXPECTED_OUTPUT],
)
def test_example(name: str, tmp_path: Path) -> None:
    path = EXAMPLES / f"{name}.py"
    assert len(path.read_text(encoding="utf-8").splitlines()) <= 80
    assert_expected_output(name, run_python([str(path)], tmp_path))


@pytest.fixture
def servers(postgres_url: str, rabbitmq_server: str) -> Iterator[dict[str, str]]:
    """Yield the settings for PostgreSQL and RabbitMQ, with a unique namespace."""
    namespace = f"examples-{uuid4().hex[:12]}"
    yield {
        "ACTORJOBS_STORE_URL": postgres_url,
        "ACTORJOBS_BROKER_URL": rabbitmq_server,
        "ACTORJOBS_NAMESPACE": namespace,
    }
    asyncio.run(forget(rabbitmq_server, namespace, ("default", "smtp", "mail", "reports")))


@pytest.mark.long
@pytest.mark.parametrize("name", sorted(EXPECTED_OUTPUT))
def test_example_on_servers_gives_the_same_results(name: str, servers: dict[str, str], tmp_path: Path) -> None:
    assert_expected_output(name, run_python([str(EXAMPLES / f"{name}.py")], tmp_path, **servers))


@pytest.mark.long
@pytest.mark.skipif(find_spec("onnxruntime") is None, reason="ONNX Runtime is missing. Some platforms have no wheel.")
def test_semantic_search_ranks_by_meaning(tmp_path: Path) -> None:
    query = "How do I get my money back?"
    texts = {f"tea{number}": "Steep green tea for two minutes. " * number for number in range(70)}
    texts |= {"refunds": "We refund returned purchases within a week.", "same": query}
    for name, text in texts.items():
        (tmp_path / f"{name}.txt").write_text(text, encoding="utf-8")
    result = run_python([str(EXAMPLES / "semantic_search.py"), ".", query], tmp_path)
    assert result.returncode == 0, result.stderr
    assert re.match(r"1\.00 same.txt\n0\.\d\d refunds.txt\n", result.stdout), result.stdout


@pytest.mark.long
def test_document_service(postgres_url: str, tmp_path: Path) -> None:
    url = postgres_url.replace("postgresql://", "postgres://") + "?sslmode=prefer&connect_timeout=60&pgbouncer=true"
    shutil.copytree(EXAMPLES / "documents", tmp_path / "documents")
    options = ["-o", "asyncio_mode=auto", "-o", "asyncio_default_fixture_loop_scope=function"]
    result = run_python(["-m", "pytest", *options], tmp_path, ACTORJOBS_STORE_URL=url)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.long
@pytest.mark.parametrize("on", ["embedded", pytest.param("servers", marks=pytest.mark.server("postgres", "rabbitmq"))])
def test_demo(on: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """The demo fails if its stored runs differ from what its servers received."""
    variables = dict(request.getfixturevalue("servers")) if on == "servers" else {}
    result = run_python(["-m", "actorjobs", "demo"], tmp_path, PYTHONPATH=str(EXAMPLES.parent), **variables)
    assert result.returncode == 0, result.stdout + result.stderr
    lines = result.stdout.splitlines()
    assert lines[-2].startswith("Unset" if variables.pop("ACTORJOBS_NAMESPACE", None) else "Explore")
    env_file = lines[-1].partition(" dashboard --env-file ")[2]
    counts = run_python(["-m", "actorjobs", "runs", "count", "--json", "--env-file", env_file], tmp_path, **variables)
    for namespace in re.findall(r"demo-\d{8}-\d{6}-\w{4}", (tmp_path / env_file).read_text()) if variables else ():
        asyncio.run(forget(variables["ACTORJOBS_BROKER_URL"], namespace, ("mail", "webhooks")))
    assert json.loads(counts.stdout)["succeeded"] > 2000
    assert len(lines) <= 40
    assert "intentional" in result.stdout.partition(".")[0]
    assert "runs finished" in result.stdout
    assert lines[-4].startswith("Verified")
    assert "Traceback" not in result.stdout + result.stderr
    assert "never retrieved" not in result.stderr
