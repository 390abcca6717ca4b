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
