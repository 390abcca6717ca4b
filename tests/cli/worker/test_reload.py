"""Tests for `actorjobs worker --reload`, with real processes and file changes."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.cli.conftest import Cli, Shell
from tests.cli.test_cli import wait_for
from tests.support.processes import children_of, is_alive
from tests.support.waiting import TIMEOUT_SECONDS

QUEUE = """
@aj.job("test:{name}", queue="{name}")
async def job_{name}(number: int) -> None: ...

runtime = aj.Runtime(jobs=[welcome, sleep, job_{name}], grace=20)
"""


class ReloadingWorker:
    """A worker started with `--reload`, and its output so far."""

    def __init__(self, shell: Shell) -> None:
        self.app = shell.directory / "shop.py"
        self.source = self.app.read_text(encoding="utf-8")
        self.process = shell.start("worker", "--reload")
        self._output = ""
        self._output_changed = threading.Condition()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            with self._output_changed:
                self._output += line
                self._output_changed.notify_all()

    def wait_for(self, text: str, times: int = 1) -> None:
        with self._output_changed:
            is_logged = self._output_changed.wait_for(lambda: self._output.count(text) >= times, TIMEOUT_SECONDS)
            assert is_logged, f"Expected {times} occurrences of {text!r} in the output:\n{self._output}"

    def has_logged(self, text: str) -> bool:
        with self._output_changed:
            return text in self._output

    def add_queue(self, name: str) -> None:
        self.app.write_text(self.source + QUEUE.format(name=name), encoding="utf-8")

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def status(self) -> int:
        status = self.process.wait(TIMEOUT_SECONDS)
        self._reader.join(TIMEOUT_SECONDS)
        return status

    def child(self) -> int:
        [child] = self.children()
        return child

    def children(self) -> list[int]:
        return children_of(self.process.pid)

    def close(self) -> None:
        if self.process.poll() is None:
            self.process.kill()  # The child processes exit with their parent.
        self.status()
        assert self.process.stdout is not None
        self.process.stdout.close()


@pytest.fixture
def reloading(shell: Shell) -> Iterator[ReloadingWorker]:
    worker = ReloadingWorker(shell)
    try:
        worker.wait_for("Worker started: queues=emails,slow store=")
        yield worker
    finally:
        worker.close()


def start_sleeping(cli: Cli, seconds: float) -> str:
    run = cli.json("dispatch", "test:sleep", f'{{"seconds": {seconds}}}')
    wait_for(lambda: cli.json("runs", "count")["running"] == 1)
    return str(run["id"])


@pytest.mark.slow
def test_change_restarts_the_worker_and_a_signal_stops_it(reloading: ReloadingWorker) -> None:
    first = reloading.child()
    reloading.add_queue("fresh")
    reloading.wait_for("Worker started: queues=emails,fresh,slow store=")
    second = reloading.child()
    assert first != second
    assert not is_alive(first)
    (reloading.app.parent / "notes.txt").write_text("nothing to do with it", encoding="utf-8")
    (reloading.app.parent / "settings.toml").write_text("", encoding="utf-8")
    reloading.wait_for("Worker started:", times=3)
    assert not reloading.has_logged("notes.txt")
    third = reloading.child()
    reloading.signal(signal.SIGINT)
    assert reloading.status() == 0
    assert not is_alive(third)


@pytest.mark.long
def test_syntax_error_is_shown_until_the_next_change(reloading: ReloadingWorker) -> None:
    reloading.app.write_text("def broken(:\n", encoding="utf-8")
    reloading.wait_for("actorjobs: Failed to import 'shop': SyntaxError")
    reloading.wait_for("Worker exited with status 2;")
    assert reloading.children() == []
    reloading.add_queue("fixed")
    reloading.wait_for("Worker started: queues=emails,fixed,slow store=")
    assert not reloading.has_logged("Traceback")


@pytest.mark.long
def test_signal_while_the_worker_is_down_exits_with_its_status(reloading: ReloadingWorker) -> None:
    reloading.app.write_text("import nothing_of_that_name\n", encoding="utf-8")
    reloading.wait_for("Worker exited with status 2;")
    reloading.signal(signal.SIGTERM)
    assert reloading.status() == 2


@pytest.mark.long
def test_reload_waits_for_runs_and_picks_up_later_changes(cli: Cli, reloading: ReloadingWorker) -> None:
    Path("hold").touch()
    run = start_sleeping(cli, 1)
    reloading.add_queue("second")
    reloading.wait_for("'shop.py' changed")
    reloading.add_queue("third")
    Path("hold").unlink()
    reloading.wait_for("Worker started: queues=emails,slow,third store=")
    shown = cli.json("runs", "show", run)
    assert (shown["run"]["state"], shown["run"]["attempt"]) == ("succeeded", 1)
    assert not reloading.has_logged("second,slow")


@pytest.mark.long
def test_first_signal_during_a_reload_is_graceful(cli: Cli, reloading: ReloadingWorker) -> None:
    Path("hold").touch()
    run = start_sleeping(cli, 1)
    reloading.add_queue("late")
    reloading.wait_for("Shutting down: grace period is")
    reloading.signal(signal.SIGTERM)
    Path("hold").unlink()
    assert reloading.status() == 0
    assert cli.json("runs", "show", run)["run"]["state"] == "succeeded"
    assert not reloading.has_logged("late,slow")


@pytest.mark.long
def test_second_signal_forces_a_stop(cli: Cli, reloading: ReloadingWorker) -> None:
    run = start_sleeping(cli, 60)
    reloading.signal(signal.SIGINT)
    reloading.wait_for("Shutting down: grace period is")
    reloading.signal(signal.SIGINT)
    assert reloading.status() == 3
    assert cli.json("runs", "show", run)["run"]["state"] == "queued"


@pytest.mark.long
def test_worker_does_not_outlive_its_parent(reloading: ReloadingWorker) -> None:
    child = reloading.child()
    reloading.signal(signal.SIGKILL)
    wait_for(lambda: not is_alive(child))


@pytest.mark.long
def test_detects_a_change_with_the_same_mtime_and_size(reloading: ReloadingWorker) -> None:
    reloading.add_queue("abc")
    reloading.wait_for("Worker started: queues=abc,emails,slow store=")
    before = reloading.app.stat()
    # Replace the file atomically, because setting the mtime afterward would be a second change.
    fresh = reloading.app.with_suffix(".new")
    fresh.write_text(reloading.source + QUEUE.format(name="xyz"), encoding="utf-8")
    os.utime(fresh, ns=(before.st_atime_ns, before.st_mtime_ns))
    fresh.rename(reloading.app)
    assert reloading.app.stat().st_size == before.st_size
    reloading.wait_for("Worker started: queues=emails,slow,xyz store=")


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        ("shop.py", True),
        ("shop/deep/jobs.py", True),
        ("pyproject.toml", True),
        ("actorjobs.db", False),
        ("actorjobs.db-wal", False),
        ("notes.txt", False),
        ("shop/__pycache__/jobs.cpython-311.pyc", False),
        (".venv/lib/thing.py", False),
        ("env/lib/python3.11/site-packages/thing.py", False),
        (".git/hook.py", False),
        (".ruff_cache/x.py", False),
        ("shop/.#jobs.py", False),
    ],
)
def test_source_filter_matches_only_source_files(path: str, expected: bool) -> None:
    from watchfiles import Change

    from actorjobs._cli.worker.reload import source_filter

    # The project itself can be inside a directory whose name is ignored.
    directory = Path("/home/ada/.venv/project")
    assert source_filter(directory)(Change.modified, str(directory / path)) is expected


@pytest.mark.parametrize("arguments", [("--processes", "2"), ("--burst",)])
def test_rejects_options_that_conflict_with_reload(cli: Cli, arguments: tuple[str, ...]) -> None:
    status, output, errors = cli("worker", "--reload", *arguments)
    assert (status, output) == (2, "")
    assert "--reload runs one worker" in errors
    assert len(errors.splitlines()) == 1


def test_reports_missing_watchfiles(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "watchfiles", None)
    monkeypatch.delitem(sys.modules, "actorjobs._cli.worker.reload", raising=False)
    status, _, errors = cli("worker", "--reload")
    assert status == 2
    assert "--reload requires watchfiles. Install actorjobs[reload]" in errors


@pytest.mark.slow
def test_attempts_are_logged(reloading: ReloadingWorker, cli: Cli) -> None:
    run = cli.json("dispatch", "mail:welcome", '{"email": "ada"}')
    reloading.wait_for(f"Run {run['id']} (mail:welcome): attempt 1 succeeded")
