"""`--store` and `--env-file`, and commands that must not create a store."""

from __future__ import annotations

import os
from typing import Any

import pytest

from actorjobs._cli.app import app
from tests.cli.conftest import Cli, Shell, get_command_cached

PINNED = "from shop import aj, welcome\nruntime = aj.Runtime(store='sqlite:///code.db', jobs=[welcome])\n"


def database_files(shell: Shell) -> list[str]:
    return sorted(path.name for path in shell.directory.glob("*.db*"))


def test_every_command_with_an_application_has_both_options() -> None:
    pending: list[Any] = [get_command_cached(app)]
    checked: list[str] = []
    while pending:
        command = pending.pop()
        pending += getattr(command, "commands", {}).values()
        names = {parameter.name for parameter in command.params}
        if "app_name" in names:
            assert {"store", "env_file"} <= names, command.name
            checked.append(command.name)
    assert {"worker", "dispatch", "dashboard", "doctor", "upgrade", "tail", "cancel", "celery"} <= set(checked)


@pytest.mark.slow
def test_store_overrides_every_other_source(cli: Cli, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    (shell.directory / "other.py").write_text(PINNED)
    monkeypatch.setenv("ACTORJOBS_STORE_URL_FILE", "missing")
    before = dict(os.environ)
    cli.json("dispatch", "mail:welcome", '{"email": "ada"}', "--app", "other:runtime", "--store", "sqlite:///flag.db")
    assert dict(os.environ) == before
    monkeypatch.delenv("ACTORJOBS_APP")
    assert cli.json("runs", "count", "--store", "sqlite:///flag.db")["queued"] == 1
    assert all(name.startswith("flag.db") for name in database_files(shell))
    assert cli("runs", "count", "--store", "")[0] == 2


@pytest.mark.long
def test_store_reaches_spawned_worker_processes(cli: Cli, shell: Shell) -> None:
    # A thread makes the supervisor spawn its workers instead of forking them.
    thread = "import threading\nthreading.Thread(target=threading.Event().wait, daemon=True).start()\n"
    (shell.directory / "other.py").write_text(PINNED + thread)
    cli.json("dispatch", "mail:welcome", '{"email": "ada"}', "--store", "sqlite:///flag.db")
    worker = shell("worker", "other:runtime", "--burst", "--processes", "2", "--store", "sqlite:///flag.db")
    assert worker.returncode == 0, worker.stderr
    assert cli.json("runs", "count", "--store", "sqlite:///flag.db")["succeeded"] == 1
    assert "code.db" not in database_files(shell)


@pytest.mark.slow
def test_env_file_reaches_the_application(cli: Cli, shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ACTORJOBS_APP")
    (shell.directory / "other.py").write_text("import os\n" + PINNED.replace("'sqlite:///code.db'", "os.environ['DB']"))
    (shell.directory / ".env").write_text(
        '# Shop\nexport ACTORJOBS_APP=other:runtime\nN=file\nDB="sqlite:///${N}.db"\n'
    )
    monkeypatch.setenv("N", "environment")
    assert cli.json("db", "upgrade", "--env-file", ".env")["store"].endswith("/environment.db")
    assert "DB" not in os.environ


def test_invalid_env_file_is_rejected(cli: Cli, shell: Shell) -> None:
    (shell.directory / ".env").write_text("A=1\nACTORJOBS_STORE_URL='postgresql://u:secret-canary@db/x\n")
    for name, message in ((".env", "at line 2"), ("missing", "No such file")):
        status, _, errors = cli("db", "upgrade", "--env-file", name)
        assert (status, message in errors, "secret-canary" in errors) == (2, True, False)
    assert database_files(shell) == []


READ_ONLY = [
    *("runs list", "runs count", "runs show abcdef12", "runs explain abcdef12", "runs tail", "batches list"),
    *("runs cancel --all --dry-run", "queues list", "limits list", "schedules list", "errors list", "audit list"),
    *(
        "audit export",
        "tenants export acme",
        "tenants pause acme --dry-run",
        "privacy find --where email=a",
        "db check",
    ),
]


@pytest.mark.slow
def test_read_only_commands_create_no_files(cli: Cli, shell: Shell) -> None:
    for command in READ_ONLY:
        status, _, errors = cli(*command.split())
        assert (status, "There is no store at sqlite:///" in errors) == (1, True), (command, errors)
    for command in ("db current", "db sql", "doctor", "check", "check --against-pending"):
        assert cli(*command.split())[0] == 0, command
    assert database_files(shell) == []


@pytest.mark.slow
def test_read_only_commands_leave_no_side_files(cli: Cli, shell: Shell, runs_url: str) -> None:
    for command in (*READ_ONLY, "db current", "doctor", "check"):
        if command not in ("runs tail", "tenants export acme"):  # One never ends, and one writes an audit entry.
            cli(*command.split(), "--store", runs_url)
            assert database_files(shell) == ["runs.db"], command


BROKER = "amqp://ann:secret-canary@127.0.0.1:1/"


@pytest.mark.parametrize("command", ["check", "doctor", "db upgrade", "runs list", "queues pause emails"])
def test_broker_without_a_store_is_refused(
    cli: Cli, shell: Shell, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setenv("ACTORJOBS_BROKER_URL", BROKER)
    status, output, errors = cli(*command.split())
    assert status == (1 if command == "doctor" else 2)
    assert "Use sqlite:///actorjobs.db if" in output + errors
    assert "secret-canary" not in output + errors
    assert database_files(shell) == []


@pytest.mark.slow
@pytest.mark.parametrize("processes", [1, 2])
def test_worker_with_a_broker_and_no_store_exits(shell: Shell, processes: int) -> None:
    result = shell("worker", f"--processes={processes}", ACTORJOBS_BROKER_URL=BROKER)
    assert (result.returncode, "Expected a store URL" in result.stderr) == (2, True)
    assert database_files(shell) == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["topology show", "db upgrade --store sqlite:///actorjobs.db"])
def test_broker_without_a_store_variable_is_accepted(cli: Cli, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setenv("ACTORJOBS_BROKER_URL", BROKER)
    assert cli(*command.split())[0] == 0
