"""The command line, as a user calls it."""

from __future__ import annotations

import json
import os
import re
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
from tests.cli.conftest import Here, Shell, wait_until_stopping
from tests.support.ports import free_port
from tests.support.processes import children_of, is_alive
from tests.support.waiting import TIMEOUT_SECONDS


def wait_for(check: Callable[[], object], seconds: float = TIMEOUT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not check():
        assert time.monotonic() < deadline, "it did not happen in time"
        time.sleep(0.05)


def lives(pid: str) -> bool:
    try:
        return Path("/proc", pid, "stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def test_dispatch_work_and_look(shell: Shell, here: Here) -> None:
    first = here.json("dispatch", "mail:welcome", '{"email": "ada"}', "--key", "k1")
    again = here.json("dispatch", "mail:welcome", '{"email": "ada"}', "--key", "k1")
    assert (again["id"], first["existing"], again["existing"]) == (first["id"], False, True)
    bad = here.json("dispatch", "mail:welcome", '{"email": "bad"}')
    worked = shell("worker", "--burst")
    assert worked.returncode == 0, worked.stderr
    assert re.search(r"performed (2 runs, 1|3 runs, 2) of them failed", worked.stderr)  # the second try may be due
    shown = here.json("runs", "show", first["id"])
    assert (shown["run"]["state"], shown["run"]["result"]) == ("succeeded", "ada")
    assert [entry["event"] for entry in shown["history"]] == ["accepted", "started", "succeeded"]
    wait_for(lambda: here.json("runs", "count")["dead_lettered"] or shell("worker", "--burst").returncode)
    status, table, _ = here("runs", "show", bad["id"])
    assert status == 0
    assert "[red]no[/red]" in table
    assert "\x1b" not in table
    listed = here.json("runs", "list", "--state", "dead_lettered", "--since", "1h")
    assert [run["id"] for run in listed["runs"]] == [bad["id"]]
    assert here.json("runs", "retry", bad["id"])["state"] == "queued"
    assert here.json("runs", "cancel", bad["id"], "--reason", "enough")["reason"] == "enough"
    replayed = here.json("runs", "replay", bad["id"], "--payload", '{"email": "fine"}')
    assert replayed["replay_of"] == bad["id"]
    assert here.json("runs", "reschedule", replayed["id"], "--at", "2099-01-31T12:00Z")["state"] == "scheduled"
    assert here.json("runs", "delete", replayed["id"]) == {"deleted": replayed["id"]}
    assert here("runs", "show", replayed["id"])[0] == 1


def test_a_change_is_reported_in_one_line(here: Here) -> None:
    run_id = here.json("dispatch", "mail:welcome", '{"email": "ada"}')["id"]
    assert here("runs", "cancel", run_id)[1] == f"run {run_id} is canceled\n"
    assert here("runs", "retry", run_id)[1] == f"run {run_id} is queued\n"
    due = "2099-01-31T12:00:00+00:00"
    assert here("runs", "reschedule", run_id, "--at", due)[1] == f"run {run_id} is scheduled, due {due}\n"
    in_an_hour = datetime.fromisoformat(here.json("runs", "reschedule", run_id, "--at", "1h")["available_at"])
    assert timedelta(minutes=59) < in_an_hour - datetime.now(UTC) <= timedelta(hours=1)
    here("runs", "cancel", run_id)
    assert here("runs", "replay", run_id)[1].endswith(f" replays {run_id}\n")
    assert here("runs", "delete", run_id)[1] == f"run {run_id} is deleted\n"


def test_a_file_is_dispatched_and_its_bad_lines_are_named(shell: Shell, here: Here) -> None:
    lines = ['{"email": "a"}', "not json", "", '{"email": 1}', '{"email": "b"}', '{"email": "x", "email": "y"}']
    (shell.folder / "mails.jsonl").write_text("\n".join(lines), encoding="utf-8")
    status, output, errors = here("dispatch", "mail:welcome", "--file", "mails.jsonl")
    assert status == 2
    assert "2 runs accepted, 3 lines refused" in output
    assert [line.split(":")[0] for line in errors.split("\n") if line] == ["line 2", "line 4", "line 6"]
    assert here.json("runs", "count")["queued"] == 2


@pytest.mark.long
def test_queues(shell: Shell, here: Here) -> None:
    assert here.json("queues", "pause", "emails", "--reason", "down")[0]["is_paused"] is True
    here("dispatch", "mail:welcome", '{"email": "ada"}')
    assert shell("worker", "--burst").returncode == 0
    assert here.json("runs", "count")["queued"] == 1
    [queue] = [q for q in here.json("queues", "list") if q["name"] == "emails"]
    assert (queue["waiting"], queue["reason"]) == (1, "down")
    assert here.json("queues", "resume", "emails")[0]["is_paused"] is False
    assert here.json("queues", "scale", "emails", "3")[0]["concurrency"] == 3
    assert here.json("queues", "scale", "emails", "--reset")[0]["concurrency"] is None
    assert shell("worker", "--burst", "-Q", "slow:1").returncode == 0
    assert here.json("runs", "count")["queued"] == 1
    assert shell("worker", "--burst", "-Q", "emails:1").returncode == 0
    assert here.json("runs", "count")["succeeded"] == 1
    here("dispatch", "mail:welcome", '{"email": "ada"}', "--delay", "60")
    assert here("queues", "purge", "emails")[0] == 2  # nobody is there to confirm it
    assert here.json("queues", "purge", "emails", "--dry-run")["matched"] == 1
    assert here.json("queues", "purge", "emails", "--yes")["done"] == 1
    assert here.json("runs", "delete", "--queue", "emails", "--yes")["done"] == 1
    assert here.json("runs", "list")["runs"] == []


def test_a_new_store_in_the_wrong_folder_is_noticed(here: Here) -> None:
    assert "made the new store sqlite:///" in here("runs", "list")[2]
    assert here("runs", "list")[2] == ""


@pytest.mark.long
def test_a_burst_says_why_runs_are_left(shell: Shell) -> None:
    (shell.folder / "held.py").write_text(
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
    done = shell("worker", "held:runtime", "--burst", timeout=300)
    assert "1 due runs are left in queue mail: an actor cannot start: OSError: no mail server" in done.stderr


def test_the_version(here: Here) -> None:
    assert here("--version")[:2] == (0, f"actorjobs {__version__}\n")


@pytest.mark.long
def test_a_shell_completes_commands(shell: Shell) -> None:
    asked = {"_ACTORJOBS_COMPLETE": "complete_bash", "COMP_WORDS": "actorjobs runs l", "COMP_CWORD": "2"}
    assert shell(**asked).stdout.split() == ["list"]


def test_the_schema(here: Here) -> None:
    assert here("db", "check")[0] == 1
    assert here("db", "upgrade")[:2] == (0, f"sqlite:///{Path.cwd()}/actorjobs.db: schema {HEAD}, as needed\n")
    assert here("db", "check")[0] == 0
    assert here.json("db", "current") == {
        "version": HEAD,
        "needed": HEAD,
        "store": f"sqlite:///{Path.cwd()}/actorjobs.db",
    }
    _, sql, errors = here("db", "sql", "--store", "postgresql://nobody:secret-canary@nowhere/x")
    assert "CREATE TABLE actorjobs_runs" in sql
    assert "secret-canary" not in sql + errors


@pytest.mark.parametrize(
    ("arguments", "status", "says"),
    [
        (("worker", "nomodule:app"), 2, "no module 'nomodule'"),
        (("worker", "shop:missing"), 2, "has no 'missing'"),
        (("worker", "shop:not_a_runtime"), 2, "is of type int, not Runtime"),
        (("worker", "shop"), 2, "module:attribute"),
        (("worker", "-Q", "emails:0"), 2, "-Q takes"),
        (("worker", "-Q", "emails:٣"), 2, "-Q takes"),
        (("worker", "-Q", ""), 2, "-Q takes"),
        (("worker", "-Q", "emails,emails"), 2, "twice"),
        (("worker", "-Q", "emial"), 2, "did you mean 'emails'"),
        (("worker", "--processes", "0"), 2, "processes"),
        (("worker", "--processes", "abc"), 2, "processes"),
        (("worker", "--health-port", "99999"), 2, "health-port"),
        (("worker", "--log-level", "loud"), 2, "log-level"),
        (("worker", "--health-port", "65535", "--processes", "2"), 2, "no port for 2 processes"),
        (("worker", "--metrics-port", "99999"), 2, "metrics-port"),
        (("worker", "--metrics-port", "65535", "--processes", "2"), 2, "--metrics-port 65535 leaves no port"),
        (("runs", "list", "--since", "0001-01-01T00:00+14:00"), 2, "years"),
        (("runs", "list", "--until", "9999-12-31T23:59-14:00"), 2, "years"),
        (("db", "sql", "--store", "postgresql://u@h:secret-canary/d"), 2, "not a URL"),
        (("dispatch", "mail:welcom", "{}"), 2, "did you mean 'mail:welcome'"),
        (("dispatch", "os.system", "{}"), 2, "no job 'os.system'"),
        (("dispatch", "mail:welcome"), 2, "payload"),
        (("dispatch", "mail:welcome", "{"), 2, "not JSON"),
        (("dispatch", "mail:welcome", '{"email": NaN}'), 2, "not JSON"),
        (("dispatch", "mail:welcome", "{}"), 2, "email"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--queue", "emials"), 2, "did you mean 'emails'"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--delay", "-1"), 2, "delay"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--delay", "nan"), 2, "delay"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--priority", "11"), 2, "priority"),
        (("dispatch", "mail:welcome", '{"email":"a"}', "--key", ""), 2, "key"),
        (("dispatch", "mail:welcome", "--file", "missing.jsonl"), 2, "missing.jsonl"),
        (("dispatch", "mail:welcome", "--file", "."), 2, "Is a directory"),
        (("runs", "show", "no-such-run"), 1, "no run"),
        (("runs", "show", "' OR 1=1 --"), 1, "no run"),
        (("runs", "list", "--limit", "0"), 2, "limit"),
        (("runs", "list", "--state", "done"), 2, "a state is one of"),
        (("runs", "list", "--since", "lately"), 2, "--since takes"),
        (("runs", "list", "--since", "2026-01-31T12:00"), 2, "--since takes"),
        (("runs", "list", "--cursor", "x' OR 1"), 2, "cursor"),
        (("queues", "pause", "BAD NAME"), 2, "queue"),
        (("queues", "scale", "emails", "0"), 2, "Invalid value"),
        (("queues", "scale", "emails"), 2, "--reset"),
        (("db", "current", "--store", "mysqlite://x"), 2, "no store speaks"),
        (("db", "current", "--store", "not a url"), 2, "not a URL"),
        (("db", "current", "--store", "postgresql://u:secret-canary@127.0.0.1:1/x"), 1, "does not answer"),
        (("db", "current", "--store", "postgresql://u:secret-canary@127.0.0.1:99999/x"), 2, "port"),
        (("db", "current", "--store", "postgresql://u:secret-canary@127.0.0.1/x?sslmod=x"), 2, "sslmod"),
        (("db", "current", "--store", "postgresql://u:hunt@secret-canary/2@127.0.0.1/x"), 2, "%40"),
        (("db", "current", "--store", "sqlite:////no/such/folder/x.db"), 2, "does not exist"),
        (("db", "current", "--store", "sqlite:///."), 2, "folder"),
        (("nonsense",), 2, "No such command"),
        (("runs", "--nonsense"), 2, "No such option"),
    ],
)
def test_bad_input_is_one_line_and_never_a_traceback(
    here: Here, arguments: tuple[str, ...], status: int, says: str
) -> None:
    found, output, errors = here(*arguments)
    assert found == status, errors
    assert says in " ".join(errors.replace("│", " ").split())
    assert "Traceback" not in errors + output
    assert "secret-canary" not in errors + output


@pytest.mark.parametrize(
    ("variable", "value", "says"),
    [
        ("ACTORJOBS_STORE_URL", "redis://:secret-canary@x", "no store speaks"),
        ("ACTORJOBS_STORE_URL", "", "ACTORJOBS_STORE_URL"),
        ("ACTORJOBS_GRACE", "soon", "ACTORJOBS_GRACE"),
        ("ACTORJOBS_GRACE", "-1", "ACTORJOBS_GRACE"),
        ("ACTORJOBS_NAMESPACE", "Bad Space", "ACTORJOBS_NAMESPACE"),
        ("ACTORJOBS_KEEP_SUCCEEDED", "nan", "ACTORJOBS_KEEP_SUCCEEDED"),
        ("ACTORJOBS_BROKER_URL", "redis://u:secret-canary@x/", "embedded"),
        ("ACTORJOBS_APP", "nothing", "module:attribute"),
    ],
)
def test_bad_variables_are_named(
    here: Here, monkeypatch: pytest.MonkeyPatch, variable: str, value: str, says: str
) -> None:
    monkeypatch.setenv(variable, value)
    found, _, errors = here("runs", "list")
    assert found == 2, errors
    assert says in errors
    assert "Traceback" not in errors
    assert "secret-canary" not in errors


def test_settings_in_pyproject(shell: Shell, here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ACTORJOBS_APP")
    pyproject = shell.folder / "pyproject.toml"
    pyproject.write_text('[tool.actorjobs]\nstoer_url = "x"\n', encoding="utf-8")
    status, _, errors = here("runs", "list")
    assert (status, "did you mean 'store_url'" in errors) == (2, True)
    pyproject.write_text("[tool.actorjobs\n", encoding="utf-8")
    assert "pyproject.toml cannot be read" in here("runs", "list")[2]
    pyproject.write_text('[tool.actorjobs]\napp = "shop:runtime"\n', encoding="utf-8")
    assert here.json("check")["jobs"] == ["mail:welcome", "test:sleep"]


def test_a_corrupt_store_is_one_line(shell: Shell, here: Here) -> None:
    (shell.folder / "actorjobs.db").write_bytes(b"this is no database at all, not by any means" * 100)
    status, _, errors = here("runs", "list")
    assert (status, len(errors.splitlines())) == (1, 1)
    assert "actorjobs.db" in errors


def start_performing(shell: Shell, here: Here, job: str, seconds: float) -> tuple[subprocess.Popen[str], str]:
    """A worker that performs one run, and the id of the run."""
    run_id = here.json("dispatch", job, json.dumps({"seconds": seconds}))["id"]
    worker = shell.start("worker")
    wait_for(lambda: here.json("runs", "count")["running"] == 1)
    return worker, run_id


@pytest.mark.long
def test_a_handler_that_ignores_its_cancellation_does_not_keep_the_process(shell: Shell, here: Here) -> None:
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
    with (shell.folder / "shop.py").open("a", encoding="utf-8") as app:
        app.write(textwrap.dedent(stuck))
    worker, _ = start_performing(shell, here, "test:stuck", 1)
    worker.send_signal(signal.SIGTERM)
    wait_until_stopping(worker)
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 3, output
    assert here.json("runs", "count")["queued"] == 1


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
def test_programs_of_handlers_end_with_the_worker(shell: Shell, here: Here) -> None:
    programs = """
    import subprocess, sys, time

    @aj.job("test:programs", queue="slow")
    def start(seconds: float) -> None:
        deaf = "import os, signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); "
        tell = "import os, time; open(f'started-{os.getpid()}', 'w'); time.sleep(60)"
        subprocess.Popen([sys.executable, "-c", deaf + tell])
        subprocess.Popen(["sh", "-c", '"$0" -c "$1"; true', sys.executable, deaf + tell])  # outlives its shell
        while True:
            subprocess.run(["sh", "-c", '"$0" -c "$1"; true', sys.executable, tell])
            time.sleep(5)  # nobody could end a program that is started in the worker's last moment

    runtime = aj.Runtime(jobs=[welcome, sleep, start], grace=0.1)
    """
    with (shell.folder / "shop.py").open("a", encoding="utf-8") as app:
        app.write(textwrap.dedent(programs))
    worker, _ = start_performing(shell, here, "test:programs", 1)
    wait_for(lambda: len(list(shell.folder.glob("started-*"))) == 3)
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    started = [path.name.partition("-")[2] for path in shell.folder.glob("started-*")]
    assert not [pid for pid in started if lives(pid)]
    assert here.json("runs", "count")["queued"] == 1


def test_sigterm_drains_and_exits_with_0(shell: Shell, here: Here) -> None:
    Path("hold").touch()
    worker, run_id = start_performing(shell, here, "test:sleep", 0)
    worker.send_signal(signal.SIGTERM)
    wait_until_stopping(worker)
    Path("hold").unlink()
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    assert here.json("runs", "show", run_id)["run"]["state"] == "succeeded"


@pytest.mark.long
def test_a_second_signal_exits_at_once_and_hands_back(shell: Shell, here: Here) -> None:
    worker, run_id = start_performing(shell, here, "test:sleep", 60)
    worker.send_signal(signal.SIGTERM)
    wait_until_stopping(worker)  # two signals at once would be one
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 3, output
    shown = here.json("runs", "show", run_id)
    assert (shown["run"]["state"], shown["run"]["failures"]) == ("queued", 0)
    assert [attempt["outcome"] for attempt in shown["attempts"]] == ["interrupted"]


@pytest.mark.long
def test_processes_are_kept_and_end_together(shell: Shell) -> None:
    port = free_port()
    parent = shell.start("worker", "--processes", "2", "--health-port", str(port))

    def status(number: int, path: str) -> int:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port + number}{path}", timeout=2) as answer:
                return int(answer.status)
        except urllib.error.HTTPError as error:
            return error.code
        except OSError:
            return 0

    wait_for(lambda: status(0, "/ready") == 200 and status(1, "/ready") == 200)
    assert status(0, "/live") == 200
    assert status(0, "/nonsense") == 404
    children = children_of(parent.pid)
    assert len(children) == 2
    os.kill(children[0], signal.SIGKILL)
    wait_for(lambda: len(set(children_of(parent.pid)) - set(children)) == 1)
    wait_for(lambda: status(0, "/ready") == 200 and status(1, "/ready") == 200)
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output


@pytest.mark.long
def test_a_process_whose_port_is_taken_comes_once_it_is_free(shell: Shell) -> None:
    port = free_port()
    with socket.create_server(("0.0.0.0", port + 1)):
        parent = shell.start("worker", "--processes", "2", "--health-port", str(port))
        assert parent.stdout is not None
        said = iter(parent.stdout.readline, "")
        assert any("worker process 2 died (status 2)" in line for line in said)
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output


@pytest.mark.long
def test_children_that_all_refuse_end_their_parent(shell: Shell) -> None:
    done = shell("worker", "--processes", "2", "-Q", "nobody-declared-this")
    assert done.returncode == 2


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
def test_output_survives_a_closed_pipe_and_a_narrow_terminal(shell: Shell, here: Here) -> None:
    lines = "".join(json.dumps({"email": f"{number}"}) + "\n" for number in range(30))
    (shell.folder / "many.jsonl").write_text(lines, encoding="utf-8")
    assert here("dispatch", "mail:welcome", "--file", "many.jsonl")[0] == 0
    program = " ".join(shell.command("runs", "list"))
    done = subprocess.run(
        f"{program} | head -n 1",
        shell=True,
        cwd=shell.folder,
        env=shell.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "Traceback" not in done.stderr
    assert shell("runs", "list", COLUMNS="1").returncode == 0
    assert shell("runs", "list", LANG="C", LC_ALL="C", NO_COLOR="1", PYTHONIOENCODING="ascii:strict").returncode == 0
