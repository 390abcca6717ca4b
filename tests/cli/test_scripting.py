"""Tests for what scripts rely on: lists, waiting, time limits, and JSON errors."""

from __future__ import annotations

import json

import pytest

from tests.cli.conftest import Cli, Shell
from tests.cli.test_cli import wait_for
from tests.cli.test_diagnostics import FakeTerminal

SECRET_JOB = """
@aj.job("auth:issue", retry=aj.Retry(attempts=1), routing_keys=["auth:old"], timeout=90)
async def issue(fail: bool) -> dict[str, str]:
    if fail:
        raise ValueError("rejected password=" + "hunter2")
    return {"user": "ada", "api_key": "sk-12345"}

runtime = aj.Runtime(jobs=[welcome, issue])
"""


def extend_app(shell: Shell, code: str) -> None:
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(code)


def test_jobs_are_listed_without_a_store(shell: Shell, cli: Cli) -> None:
    extend_app(shell, SECRET_JOB)
    issue, welcome = cli.json("jobs", "list")
    assert (issue["name"], issue["routing_keys"], issue["timeout"]) == ("auth:issue", ["auth:old"], 90)
    assert (welcome["queue"], welcome["max_attempts"], welcome["script"]) == ("emails", 2, "shop:welcome")
    assert "90 s" in cli("jobs", "list")[1]
    assert not list(shell.directory.glob("*.db"))


@pytest.mark.slow
def test_wait_times_out_without_canceling_the_run(cli: Cli) -> None:
    status, output, errors = cli("dispatch", "mail:welcome", '{"email": "a"}', "--wait", "--timeout", "0", "--json")
    assert (status, json.loads(errors)["error"]["type"]) == (1, "ResultTimeout")
    assert cli.json("runs", "show", json.loads(output)["id"])["run"]["state"] == "queued"


@pytest.mark.parametrize(
    "command",
    [
        "dispatch test:sleep {} --timeout 1",
        "dispatch test:sleep {} --wait --timeout nan",
        "dispatch test:sleep --file - --wait",
        "worker --time-limit 1",
    ],
)
def test_rejects_conflicting_options(cli: Cli, command: str) -> None:
    status, _, errors = cli(*command.split())
    assert (status, "--time" in errors or "--wait" in errors) == (2, True)


@pytest.mark.long
def test_wait_prints_the_result_and_the_worker_is_listed(shell: Shell, cli: Cli) -> None:
    extend_app(shell, SECRET_JOB)
    worker = shell.start("worker", "-Q", "default:3")
    assert worker.stdout is not None
    assert any("Worker started" in line for line in worker.stdout)

    status, output, _ = cli("dispatch", "auth:issue", '{"fail": false}', "--wait")
    assert (status, json.loads(output)) == (0, {"user": "ada", "api_key": "••••••"})
    status, output, errors = cli("dispatch", "auth:issue", '{"fail": true}', "--wait")
    assert (status, output, errors.endswith("ValueError: rejected password=••••••\n")) == (1, "", True)
    assert cli.json("dispatch", "auth:issue", '{"fail": true}', "--wait", status=1)["state"] == "dead_lettered"

    [listed] = cli.json("workers", "list")
    assert (listed["pid"], listed["queues"], listed["is_dead"]) == (worker.pid, {"default": 3}, False)
    worker.kill()
    worker.wait()
    assert " dead" in cli("workers", "list")[1]


ENDLESS_JOB = """
@aj.job("test:endless")
async def endless() -> None:
    await asyncio.Event().wait()

runtime = aj.Runtime(jobs=[endless], grace=0)
"""


@pytest.mark.long
@pytest.mark.parametrize("processes", ["1", "2"])
def test_time_limit_stops_a_burst_gracefully(shell: Shell, cli: Cli, processes: str) -> None:
    extend_app(shell, ENDLESS_JOB)
    run_id = cli.json("dispatch", "test:endless", "{}")["id"]
    result = shell("worker", "--burst", "--time-limit", "2", "--processes", processes)
    assert (result.returncode, "Time limit reached" in result.stdout + result.stderr) == (0, True)
    run = cli.json("runs", "show", run_id)["run"]
    assert (run["state"], run["failures"], run["lost_attempts"]) == ("queued", 0, 0)


HANGS_ONCE_JOB = """
@aj.job("test:hangs_once")
async def hangs_once(ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        await asyncio.Event().wait()

runtime = aj.Runtime(jobs=[hangs_once], lease=3)
"""


@pytest.mark.long
def test_burst_rescues_a_run_from_another_host(shell: Shell, cli: Cli) -> None:
    extend_app(shell, HANGS_ONCE_JOB)
    run_id = cli.json("dispatch", "test:hangs_once", "{}")["id"]
    worker = shell.start("worker", TMPDIR=str(shell.directory))
    wait_for(lambda: cli.json("runs", "count")["running"])
    worker.kill()
    worker.wait()
    [lock_file] = shell.directory.glob("actorjobs-*/*.lock")
    lock_file.unlink()  # Another host would not see it.
    assert shell("worker", "--burst", timeout=300).returncode == 0
    assert cli.json("runs", "show", run_id)["run"]["state"] == "succeeded"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "kind", "status"),
    [
        ("nothing", "UsageError", 2),
        ("runs list --nothing", "UsageError", 2),
        ("runs show", "UsageError", 2),
        ("dispatch test:sleep {} --priority 10", "UsageError", 2),
        ("dispatch test:sleep {}", "PayloadInvalid", 2),
        ("dispatch test:\udcff {}", "UnknownJob", 2),
        ("jobs list --app missing:runtime", "InvalidOption", 2),
        ("runs show 01a29f8c-4b2b-7ce7-8d8d-976eabbcb375", "RunNotFound", 1),
    ],
)
def test_errors_are_json_with_the_same_status(cli: Cli, command: str, kind: str, status: int) -> None:
    cli.json("dispatch", "test:sleep", '{"seconds": 0}')
    assert cli(*command.split())[0] == status
    json_status, output, errors = cli(*command.split(), "--json")
    error = json.loads(errors)["error"]
    assert (json_status, output, error["type"], error["exit_status"]) == (status, "", kind, status)
    assert error["message"]


@pytest.mark.parametrize(
    ("code", "kind", "status"),
    [
        ("raise KeyError('DATABASE_URL')", "InvalidOption", 2),
        ("raise SystemExit('Set DATABASE_URL')", "SystemExit", 1),
        ("def __getattr__(name):\n    raise OSError('DATABASE_URL') if name == 'a' else AttributeError", "OSError", 1),
    ],
)
def test_errors_while_loading_are_json(shell: Shell, cli: Cli, code: str, kind: str, status: int) -> None:
    (shell.directory / "other.py").write_text(code, encoding="utf-8")
    json_status, _, errors = cli("jobs", "list", "--app", "other:a", "--json")
    error = json.loads(errors.splitlines()[-1])["error"]
    assert (json_status, error["type"], "DATABASE_URL" in error["message"]) == (status, kind, True)


@pytest.mark.slow
def test_unanswered_prompt_is_a_json_error(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    cli.json("dispatch", "test:sleep", '{"seconds": 0}')
    monkeypatch.setattr("sys.stdin", FakeTerminal())
    status, _, errors = cli("queues", "purge", "slow", "--json")
    assert (status, json.loads(errors.splitlines()[-1])["error"]["type"]) == (1, "Aborted")
