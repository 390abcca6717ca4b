"""End-to-end tests of the command line."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from actorjobs import __version__
from actorjobs._store.schema.tables import HEAD
from tests.cli.conftest import Cli, Shell, wait_until_stopping
from tests.support.ports import free_port
from tests.support.processes import children_of, is_alive
from tests.support.waiting import TIMEOUT_SECONDS


def wait_for(check: Callable[[], object], seconds: float = TIMEOUT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not check():
        assert time.monotonic() < deadline, "Timed out waiting for the condition."
        time.sleep(0.05)


def test_dispatch_execute_inspect_and_change_runs(shell: Shell, cli: Cli) -> None:
    first = cli.json("dispatch", "mail:welcome", '{"email": "ada"}', "--key", "k1")
    duplicate = cli.json("dispatch", "mail:welcome", '{"email": "ada"}', "--key", "k1")
    assert (duplicate["id"], first["existing"], duplicate["existing"]) == (first["id"], False, True)
    bad = cli.json("dispatch", "mail:welcome", '{"email": "bad"}')
    worker = shell("worker", "--burst")
    assert worker.returncode == 0, worker.stderr
    assert "Processed 2 runs (1 failed)" in worker.stderr
    assert first["id"] not in worker.stderr
    shown = cli.json("runs", "show", first["id"])
    assert (shown["run"]["state"], shown["run"]["result"]) == ("succeeded", "ada")
    assert [entry["event"] for entry in shown["history"]] == ["accepted", "started", "succeeded"]
    wait_for(lambda: cli.json("runs", "count")["dead_lettered"] or shell("worker", "--burst").returncode)
    status, table, _ = cli("runs", "show", bad["id"])
    assert status == 0
    assert "[red]no[/red]" in table
    assert "\x1b" not in table
    listed = cli.json("runs", "list", "--state", "dead_lettered", "--since", "1h")
    assert [run["id"] for run in listed["runs"]] == [bad["id"]]
    assert cli.json("runs", "retry", bad["id"])["state"] == "queued"
    assert cli.json("runs", "cancel", bad["id"], "--reason", "enough")["reason"] == "enough"
    replayed = cli.json("runs", "replay", bad["id"], "--payload", '{"email": "fine"}')
    assert replayed["replay_of"] == bad["id"]
    assert cli.json("runs", "reschedule", replayed["id"], "--at", "2099-01-31T12:00Z")["state"] == "scheduled"
    assert cli.json("runs", "delete", replayed["id"]) == {"deleted": replayed["id"]}
    assert cli("runs", "show", replayed["id"])[0] == 1


@pytest.mark.slow
def test_change_is_reported_in_one_line(cli: Cli) -> None:
    run_id = cli.json("dispatch", "mail:welcome", '{"email": "ada"}')["id"]
    assert cli("runs", "cancel", run_id)[1] == f"Run {run_id} was canceled.\n"
    assert cli("runs", "retry", run_id)[1] == f"Run {run_id} is queued.\n"
    due = "2099-01-31T12:00:00+00:00"
    assert cli("runs", "reschedule", run_id, "--at", due)[1] == f"Run {run_id} is scheduled, due {due}.\n"
    in_an_hour = datetime.fromisoformat(cli.json("runs", "reschedule", run_id, "--at", "1h")["available_at"])
    assert timedelta(minutes=59) < in_an_hour - datetime.now(UTC) <= timedelta(hours=1)
    cli("runs", "cancel", run_id)
    assert cli("runs", "replay", run_id)[1].endswith(f" is a replay of {run_id}.\n")
    assert cli("runs", "delete", run_id)[1] == f"Deleted run {run_id}.\n"


def test_queues_list_tells_waiting_runs_from_ready_runs(cli: Cli) -> None:
    for delay in ("0", "3600"):
        cli("dispatch", "mail:welcome", '{"email": "ada"}', "--delay", delay)
    header, *rows = (line.split()[:3] for line in cli("queues", "list")[1].strip().splitlines())
    assert header == ["queue", "waiting", "ready"]
    assert ["emails", "2", "1"] in rows


@pytest.mark.slow
def test_queues_list_shows_the_effective_concurrency(shell: Shell, cli: Cli) -> None:
    def concurrency() -> list[str]:
        [row] = [line for line in cli("queues", "list")[1].splitlines() if "emails" in line]
        return row.split()[5:]

    cli("dispatch", "mail:welcome", '{"email": "ada"}')
    assert concurrency() == ["10"]
    worker = shell.start("worker", "-Q", "emails:2")
    assert worker.stdout is not None
    assert any("Worker started" in line for line in worker.stdout)
    assert concurrency() == ["2"]
    cli("queues", "scale", "emails", "3")
    assert concurrency() == ["3", "(overridden)"]


def test_runs_list_shows_tenants(cli: Cli) -> None:
    cli("dispatch", "mail:welcome", '{"email": "ada"}')
    assert "tenant" not in cli("runs", "list")[1]
    cli("dispatch", "mail:welcome", '{"email": "ada"}', "--tenant", "acme")
    output = cli("runs", "list")[1]
    assert ("tenant" in output, "acme" in output) == (True, True)


@pytest.mark.long
def test_queues_can_be_paused_scaled_and_purged(shell: Shell, cli: Cli) -> None:
    assert cli.json("queues", "pause", "emails", "--reason", "down")[0]["is_paused"] is True
    cli("dispatch", "mail:welcome", '{"email": "ada"}')
    assert shell("worker", "--burst").returncode == 0
    assert cli.json("runs", "count")["queued"] == 1
    [queue] = [queue for queue in cli.json("queues", "list") if queue["name"] == "emails"]
    assert (queue["waiting"], queue["reason"]) == (1, "down")
    assert cli.json("queues", "resume", "emails")[0]["is_paused"] is False
    assert cli.json("queues", "scale", "emails", "3")[0]["concurrency"] == 3
    assert cli.json("queues", "scale", "emails", "--reset")[0]["concurrency"] is None
    assert shell("worker", "--burst", "-Q", "slow:1").returncode == 0
    assert cli.json("runs", "count")["queued"] == 1
    assert shell("worker", "--burst", "-Q", "emails:1").returncode == 0
    assert cli.json("runs", "count")["succeeded"] == 1
    cli("dispatch", "mail:welcome", '{"email": "ada"}', "--delay", "60")
    assert cli("queues", "purge", "emails")[0] == 2  # There is no terminal to confirm on.
    assert cli.json("queues", "purge", "emails", "--dry-run")["matched"] == 1
    assert cli.json("queues", "purge", "emails", "--yes")["done"] == 1
    assert cli.json("runs", "delete", "--queue", "emails", "--yes")["done"] == 1
    assert cli.json("runs", "list")["runs"] == []


@pytest.mark.slow
def test_warns_when_it_creates_a_new_store(cli: Cli) -> None:
    assert "Created a new store at sqlite:///" in cli("queues", "pause", "emails")[2]
    assert cli("queues", "pause", "emails")[2] == ""


@pytest.mark.long
def test_burst_worker_reports_why_runs_are_left(shell: Shell) -> None:
    (shell.directory / "held.py").write_text(
        """
import actorjobs as aj

class Mailer(aj.Actor):
    async def on_start(self) -> None:
        raise OSError("no mail server")

@aj.job("mail:send", queue="mail")
async def send() -> None: ...

runtime = aj.Runtime(jobs=[send], queues={"mail": aj.Queue(concurrency=1, actor=Mailer)})
""",
        encoding="utf-8",
    )
    assert shell("dispatch", "mail:send", "{}", "--app", "held:runtime").returncode == 0
    result = shell("worker", "held:runtime", "--burst", timeout=300)
    assert "1 due run left in queue mail: An actor failed to start: OSError: no mail server" in result.stderr


def test_prints_the_version(cli: Cli) -> None:
    assert cli("--version")[:2] == (0, f"actorjobs {__version__}\n")


@pytest.mark.long
def test_shell_completion_suggests_commands(shell: Shell) -> None:
    variables = {"_ACTORJOBS_COMPLETE": "complete_bash", "COMP_WORDS": "actorjobs runs l", "COMP_CWORD": "2"}
    assert shell(**variables).stdout.split() == ["list", "logs"]


@pytest.mark.slow
def test_db_upgrade_reports_its_outcome(cli: Cli, every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def upgrade() -> str:
        return cli.json("db", "upgrade", "--store", every_url)["outcome"]

    upgrade()
    assert upgrade() == "unchanged"
    monkeypatch.setattr("actorjobs._cli.deploy.db.HEAD", "9999")  # The stored version now looks outdated.
    assert upgrade() == "upgraded"


@pytest.mark.slow
def test_db_commands_check_upgrade_and_print_the_schema(cli: Cli) -> None:
    assert cli("db", "check")[0] == 1
    for outcome in ("created a new store", "schema is already up to date"):
        assert cli("db", "upgrade")[:2] == (0, f"sqlite:///{Path.cwd()}/actorjobs.db: {outcome} ({HEAD})\n")
    assert cli("db", "check")[0] == 0
    assert cli.json("db", "current") == {
        "version": HEAD,
        "needed": HEAD,
        "store": f"sqlite:///{Path.cwd()}/actorjobs.db",
    }
    _, sql, errors = cli("db", "sql", "--store", "postgresql://user:secret-canary@nowhere/x")
    assert "CREATE TABLE actorjobs_runs" in sql
    assert "secret-canary" not in sql + errors


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("arguments", "status", "expected"),
    [
        (("worker", "nomodule:app"), 2, "Module 'nomodule' was not found"),
        (("worker", "shop:missing"), 2, "has no attribute 'missing'"),
        (("worker", "shop:not_a_runtime"), 2, "to be a Runtime, got int"),
        (("worker", "shop"), 2, "module:attribute"),
        (("worker", "-Q", "emails:0"), 2, "Expected --queues to be NAME[:CONCURRENCY],..."),
        (("worker", "-Q", "emails:٣"), 2, "Expected --queues to be NAME[:CONCURRENCY],..."),
        (("worker", "-Q", ""), 2, "Expected --queues to be NAME[:CONCURRENCY],..."),
        (("worker", "-Q", "emails,emails"), 2, "more than once"),
        (("worker", "-Q", "emial"), 2, "Did you mean 'emails'"),
        (("worker", "--processes", "0"), 2, "processes"),
        (("worker", "--processes", "abc"), 2, "processes"),
        (("worker", "--health-port", "99999"), 2, "health-port"),
        (("worker", "--log-level", "loud"), 2, "log-level"),
        (("worker", "--health-port", "65535", "--processes", "2"), 2, "must be at most 65534 for 2 processes"),
        (("worker", "--metrics-port", "99999"), 2, "metrics-port"),
        (("worker", "--metrics-port", "65535", "--processes", "2"), 2, "--metrics-port must be at most 65534"),
        (("runs", "list", "--since", "0001-01-01T00:00+14:00"), 2, "years"),
        (("runs", "list", "--until", "9999-12-31T23:59-14:00"), 2, "years"),
        (("db", "sql", "--store", "postgresql://u@h:secret-canary/d"), 2, "Invalid database URL"),
        (("dispatch", "mail:welcom", "{}"), 2, "Did you mean 'mail:welcome'"),
        (("dispatch", "os.system", "{}"), 2, "Job 'os.system' is not registered"),
        (("dispatch", "mail:welcome"), 2, "payload"),
        (("dispatch", "mail:welcome", "{"), 2, "Invalid JSON"),
        (("dispatch", "mail:welcome", '{"email": NaN}'), 2, "Invalid JSON"),
        (("dispatch", "mail:welcome", "{}"), 2, "email"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--queue", "emials"), 2, "Did you mean 'emails'"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--delay", "-1"), 2, "delay"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--delay", "nan"), 2, "delay"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--priority", "11"), 2, "priority"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--key", ""), 2, "key"),
        (("dispatch", "mail:welcome", "--file", "missing.jsonl"), 2, "missing.jsonl"),
        (("dispatch", "mail:welcome", "--file", "."), 2, "Is a directory"),
        (("runs", "show", "no-such-run"), 1, "Run 'no-such-run' does not exist"),
        (("runs", "show", "' OR 1=1 --"), 1, 'Run "\' or 1=1 --" does not exist'),
        (("runs", "list", "--limit", "0"), 2, "limit"),
        (("runs", "list", "--state", "done"), 2, "state must be one of"),
        (("runs", "list", "--since", "lately"), 2, "--since must be a time"),
        (("runs", "list", "--since", "2026-01-31T12:00"), 2, "--since must be a time"),
        (("runs", "list", "--cursor", "x' OR 1"), 2, "cursor"),
        (("queues", "pause", "BAD NAME"), 2, "queue"),
        (("queues", "scale", "emails", "0"), 2, "Invalid value"),
        (("queues", "scale", "emails"), 2, "--reset"),
        (("db", "current", "--store", "mysqlite://x"), 2, "Unsupported database URL scheme"),
        (("db", "current", "--store", "not a url"), 2, "Invalid database URL"),
        (("db", "current", "--store", "postgresql://u:secret-canary@127.0.0.1:1/x"), 1, "is unavailable"),
        (("db", "current", "--store", "postgresql://u:secret-canary@127.0.0.1:99999/x"), 2, "port"),
        (("db", "current", "--store", "postgresql://u:secret-canary@127.0.0.1/x?sslmod=x"), 2, "sslmod"),
        (("db", "current", "--store", "postgresql://u:hunt@secret-canary/2@127.0.0.1/x"), 2, "%40"),
        (("db", "current", "--store", "sqlite:////no/such/directory/x.db"), 2, "does not exist"),
        (("db", "current", "--store", "sqlite:///."), 2, "is a directory"),
        (("nonsense",), 2, "No such command"),
        (("runs", "--nonsense"), 2, "No such option"),
    ],
)
@pytest.mark.usefixtures("empty_store")
def test_invalid_input_is_reported_without_a_traceback(
    cli: Cli, arguments: tuple[str, ...], status: int, expected: str
) -> None:
    exit_status, output, errors = cli(*arguments)
    assert exit_status == status, errors
    assert expected in " ".join(errors.replace("│", " ").split())
    assert "Traceback" not in errors + output
    assert "secret-canary" not in errors + output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("ACTORJOBS_STORE_URL", "redis://:secret-canary@x", "Unsupported database URL scheme"),
        ("ACTORJOBS_STORE_URL", "", "ACTORJOBS_STORE_URL"),
        ("ACTORJOBS_GRACE", "soon", "ACTORJOBS_GRACE"),
        ("ACTORJOBS_GRACE", "-1", "ACTORJOBS_GRACE"),
        ("ACTORJOBS_NAMESPACE", "Bad Space", "ACTORJOBS_NAMESPACE"),
        ("ACTORJOBS_KEEP_SUCCEEDED", "nan", "ACTORJOBS_KEEP_SUCCEEDED"),
        ("ACTORJOBS_BROKER_URL", "redis://u:secret-canary@x/", "embedded"),
        ("ACTORJOBS_APP", "nothing", "module:attribute"),
    ],
)
@pytest.mark.usefixtures("empty_store")
def test_invalid_environment_variables_are_reported(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, expected: str
) -> None:
    monkeypatch.setenv("ACTORJOBS_STORE_URL", "sqlite:///actorjobs.db")
    monkeypatch.setenv(variable, value)
    exit_status, _, errors = cli("runs", "list")
    assert exit_status == 2, errors
    assert expected in errors
    assert "Traceback" not in errors
    assert "secret-canary" not in errors


def test_settings_in_pyproject(shell: Shell, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ACTORJOBS_APP")
    pyproject = shell.directory / "pyproject.toml"
    pyproject.write_text('[tool.actorjobs]\nstoer_url = "x"\n', encoding="utf-8")
    status, _, errors = cli("runs", "list")
    assert (status, "Did you mean 'store_url'" in errors) == (2, True)
    pyproject.write_text("[tool.actorjobs\n", encoding="utf-8")
    assert "Cannot read pyproject.toml" in cli("runs", "list")[2]
    pyproject.write_text('[tool.actorjobs]\napp = "shop:runtime"\n', encoding="utf-8")
    assert cli.json("check")["jobs"] == ["mail:welcome", "test:sleep"]


def test_corrupt_store_is_reported_in_one_line(shell: Shell, cli: Cli) -> None:
    (shell.directory / "actorjobs.db").write_bytes(b"this is not a database at all, not by any means" * 100)
    status, _, errors = cli("runs", "list")
    assert (status, len(errors.splitlines())) == (1, 1)
    assert "actorjobs.db" in errors


def start_worker_with_run(shell: Shell, cli: Cli, job: str, seconds: float) -> tuple[subprocess.Popen[str], str]:
    """Dispatch a run, wait for a new worker to start it, and return the worker and the run ID."""
    run_id = cli.json("dispatch", job, json.dumps({"seconds": seconds}))["id"]
    worker = shell.start("worker")
    wait_for(lambda: cli.json("runs", "count")["running"] == 1)
    return worker, run_id


@pytest.mark.long
def test_handler_that_ignores_cancellation_does_not_block_exit(shell: Shell, cli: Cli) -> None:
    stuck = """
    @aj.job("test:stuck", queue="slow")
    async def stuck(seconds: float) -> None:
        while True:
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                pass

    runtime = aj.Runtime(jobs=[welcome, sleep, stuck], grace=0.2)
    """
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(textwrap.dedent(stuck))
    worker, _ = start_worker_with_run(shell, cli, "test:stuck", 1)
    worker.send_signal(signal.SIGTERM)
    wait_until_stopping(worker)
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 3, output
    assert cli.json("runs", "count")["queued"] == 1


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_subprocesses_of_handlers_exit_with_the_worker(shell: Shell, cli: Cli) -> None:
    source = """
    import subprocess, sys, time

    @aj.job("test:subprocesses", queue="slow")
    def start(seconds: float) -> None:
        ignore_term = "import os, signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
        report = "import os, time; open(f'started-{os.getpid()}', 'w'); time.sleep(60)"
        subprocess.Popen([sys.executable, "-c", ignore_term + report])
        subprocess.Popen(["sh", "-c", '"$0" -c "$1"; true', sys.executable, ignore_term + report])  # outlives its shell
        while True:
            subprocess.run(["sh", "-c", '"$0" -c "$1"; true', sys.executable, report])
            time.sleep(5)  # A subprocess that starts just as the worker exits cannot be killed.

    runtime = aj.Runtime(jobs=[welcome, sleep, start], grace=0.1)
    """
    with (shell.directory / "shop.py").open("a", encoding="utf-8") as app:
        app.write(textwrap.dedent(source))
    worker, _ = start_worker_with_run(shell, cli, "test:subprocesses", 1)
    wait_for(lambda: len(list(shell.directory.glob("started-*"))) == 3)
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    started = [path.name.partition("-")[2] for path in shell.directory.glob("started-*")]
    assert not [pid for pid in started if is_alive(int(pid))]
    assert cli.json("runs", "count")["queued"] == 1


def test_sigterm_drains_and_exits_with_0(shell: Shell, cli: Cli) -> None:
    Path("hold").touch()
    worker, run_id = start_worker_with_run(shell, cli, "test:sleep", 0)
    worker.send_signal(signal.SIGTERM)
    wait_until_stopping(worker)
    Path("hold").unlink()
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    assert cli.json("runs", "show", run_id)["run"]["state"] == "succeeded"


@pytest.mark.long
def test_second_signal_exits_immediately_and_releases_runs(shell: Shell, cli: Cli) -> None:
    worker, run_id = start_worker_with_run(shell, cli, "test:sleep", 60)
    worker.send_signal(signal.SIGTERM)
    wait_until_stopping(worker)  # Back-to-back signals would be coalesced.
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 3, output
    shown = cli.json("runs", "show", run_id)
    assert (shown["run"]["state"], shown["run"]["failures"]) == ("queued", 0)
    assert [attempt["outcome"] for attempt in shown["attempts"]] == ["interrupted"]


def get_health_status(port: int, path: str) -> int:
    """Return the HTTP status of a health endpoint, or 0 if it is unreachable."""
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT_SECONDS) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return 0


@pytest.mark.long
def test_worker_processes_are_restarted_and_stop_together(shell: Shell) -> None:
    port = free_port()
    parent = shell.start("worker", "--processes", "2", "--health-port", str(port))

    def are_both_ready() -> bool:
        return get_health_status(port, "/ready") == 200 and get_health_status(port + 1, "/ready") == 200

    wait_for(are_both_ready)
    assert get_health_status(port, "/live") == 200
    assert get_health_status(port, "/nonsense") == 404
    children = children_of(parent.pid)
    assert len(children) == 2
    os.kill(children[0], signal.SIGKILL)
    wait_for(lambda: len(set(children_of(parent.pid)) - set(children)) == 1)
    wait_for(are_both_ready)
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output


@pytest.mark.long
def test_worker_process_starts_once_its_port_is_free(shell: Shell) -> None:
    port = free_port()
    with socket.create_server(("0.0.0.0", port + 1)):
        parent = shell.start("worker", "--processes", "2", "--health-port", str(port))
        assert parent.stdout is not None
        lines = iter(parent.stdout.readline, "")
        assert any("Worker process 2 died (status 2)" in line for line in lines)
    wait_for(lambda: get_health_status(port + 1, "/ready") == 200)
    assert len(children_of(parent.pid)) == 2
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output


@pytest.mark.long
def test_supervisor_exits_if_all_workers_fail_to_start(shell: Shell) -> None:
    result = shell("worker", "--processes", "2", "-Q", "undeclared")
    assert result.returncode == 2


@pytest.mark.long
def test_children_do_not_outlive_their_parent(shell: Shell) -> None:
    parent = shell.start("worker", "--processes", "2")
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    children = children_of(parent.pid)
    time.sleep(2)
    parent.kill()
    parent.wait()
    wait_for(lambda: not any(is_alive(pid) for pid in children))
    assert parent.stdout is not None
    parent.stdout.close()


@pytest.mark.long
def test_output_survives_a_closed_pipe_and_a_narrow_terminal(shell: Shell, cli: Cli) -> None:
    lines = "".join(json.dumps({"email": f"{number}"}) + "\n" for number in range(30))
    (shell.directory / "many.jsonl").write_text(lines, encoding="utf-8")
    assert cli("dispatch", "mail:welcome", "--file", "many.jsonl")[0] == 0
    command = " ".join(shell.command("runs", "list"))
    result = subprocess.run(
        f"{command} | head -n 1",
        shell=True,
        cwd=shell.directory,
        env=shell.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "Traceback" not in result.stderr
    assert shell("runs", "list", COLUMNS="1").returncode == 0
    assert shell("runs", "list", LANG="C", LC_ALL="C", NO_COLOR="1", PYTHONIOENCODING="ascii:strict").returncode == 0
