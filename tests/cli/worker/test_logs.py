"""The line that a worker logs per attempt, and the totals of a burst worker."""

from __future__ import annotations

import json
import logging
import os
import pty
import re
import subprocess
from contextlib import suppress

import pytest

import actorjobs as aj
from tests.cli.conftest import Cli, Shell
from tests.conftest import MakeRuntime


@aj.job("logs:flaky", retry=aj.Retry(2, aj.Fixed(0)))
async def flaky(ctx: aj.JobContext, text: str) -> str:
    if ctx.attempt == 1:
        raise ConnectionError
    return text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("logger", "level", "outcomes"),
    [
        ("actorjobs", logging.INFO, ["failed"]),
        ("actorjobs", logging.DEBUG, ["failed", "succeeded"]),
        ("actorjobs.attempts", logging.INFO, ["failed", "succeeded"]),
    ],
)
async def test_one_line_per_attempt(
    make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture, logger: str, level: int, outcomes: list[str]
) -> None:
    caplog.set_level(level, logger)
    async with make_runtime(flaky):
        run = await flaky.dispatch("confidential")
        await run.result()
    assert re.findall(rf"Run {run.id} \(logs:flaky\): attempt \d (\w+) after [\d.]+ s", caplog.text) == outcomes
    assert "confidential" not in caplog.text


@pytest.mark.slow
def test_burst_counts_a_retried_run_once(shell: Shell, cli: Cli) -> None:
    app = shell.directory / "shop.py"
    source = app.read_text().replace("0.05", "0").replace('mail.email == "bad"', "aj.current_context().attempt == 1")
    app.write_text(source)
    cli.json("dispatch", "mail:welcome", '{"email": "ada"}')
    output = shell("worker", "--burst", "--log-attempts", "--log-format=json").stderr
    records = [json.loads(line) for line in output.splitlines()]
    assert [record["outcome"] for record in records if "duration" in record] == ["failed", "succeeded"]
    assert records[-1]["message"] == "Processed 1 run (0 failed)"


@pytest.mark.slow
@pytest.mark.parametrize(("option", "is_logged"), [("--processes=2", True), ("--no-log-attempts", False)])
def test_attempts_are_logged_on_a_terminal(shell: Shell, cli: Cli, option: str, is_logged: bool) -> None:
    run = cli.json("dispatch", "mail:welcome", '{"email": "ada"}')
    reader, terminal = pty.openpty()
    output = b""
    command = shell.command("worker", "--burst", option)
    with subprocess.Popen(command, cwd=shell.directory, env=shell.environment, stderr=terminal), suppress(OSError):
        os.close(terminal)
        while data := os.read(reader, 4096):  # Linux raises an error instead of reporting the end.
            output += data
    os.close(reader)
    assert b"Processed 1 run" in output
    assert (run["id"].encode() in output) is is_logged


@pytest.mark.slow
def test_first_start_does_not_log_migrations(shell: Shell) -> None:
    output = shell("worker", "--burst").stderr
    assert "Worker started" in output
    assert "alembic" not in output


LOGGING_APP = """
import logging, logging.config
import actorjobs as aj

@aj.job("log", isolation="process")
def log() -> None:
    logging.getLogger("shop").info("Charging")
    logging.getLogger("httpx").info("GET /?token=")

runtime = aj.Runtime(jobs=[log])
"""
ROOT_HANDLER = {"version": 1, "handlers": {"own": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["own"]}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("level", "configuration", "is_logged"),
    [
        ("info", "", True),
        ("warning", "", False),
        ("info", "logging.basicConfig(level='WARNING')", False),
        ("info", f"logging.config.dictConfig({ROOT_HANDLER})", False),
    ],
    ids=["default", "option", "own level", "own handler"],
)
def test_info_records_of_handlers(shell: Shell, cli: Cli, level: str, configuration: str, is_logged: bool) -> None:
    app = shell.directory / "shop.py"
    app.write_text(LOGGING_APP)
    run = cli.json("dispatch", "log", "{}")
    app.write_text(LOGGING_APP + configuration)
    output = shell("worker", "--burst", f"--log-level={level}").stderr
    assert cli.json("runs", "show", run["id"])["run"]["state"] == "succeeded"
    assert output.count("Charging") == is_logged
    assert "token" not in output


FAILING_APP = f"""
import contextlib, logging.config
import actorjobs as aj

def configure():
    logging.config.dictConfig({ROOT_HANDLER})

@contextlib.asynccontextmanager
async def context():
    configure()
    yield

@aj.job("charge", retries=0, isolation=aj.Process(start_method="spawn"))
def charge(ctx: aj.JobContext) -> None:
    ctx.log.warning("Charging")
    raise RuntimeError("card declined")

runtime = aj.Runtime(jobs=[charge])
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "setup", ["configure()", "runtime = aj.Runtime(jobs=[charge], context=context)"], ids=["import", "context"]
)
def test_dict_config_does_not_silence_the_worker(shell: Shell, cli: Cli, setup: str) -> None:
    app = shell.directory / "shop.py"
    app.write_text(FAILING_APP)
    cli.json("dispatch", "charge", "{}")
    app.write_text(FAILING_APP + setup)
    output = shell("worker", "--burst").stderr
    for text in ("Worker started", "Charging", "card declined"):
        assert text in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "destination", ["filename='log'", "handlers=[logging.FileHandler('log')]", "stream=open('log', 'a')"]
)
def test_basic_config_sets_the_destination(shell: Shell, cli: Cli, destination: str) -> None:
    app = shell.directory / "shop.py"
    app.write_text(LOGGING_APP)
    cli.json("dispatch", "log", "{}")
    app.write_text(
        f"{LOGGING_APP}logging.basicConfig({destination}, level='INFO')\nlogging.basicConfig(filename='late')"
    )
    assert "Charging" not in shell("worker", "--burst").stderr
    assert (shell.directory / "log").read_text().count("Charging") == 1
