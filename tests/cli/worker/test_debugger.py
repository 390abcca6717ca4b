"""`breakpoint()` in the handlers of a worker that runs in a pseudo-terminal."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import termios
from collections.abc import Iterator
from contextlib import suppress

import pytest

from tests.cli.conftest import Shell
from tests.support.processes import children_of
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.slow

APP = """
import threading
import actorjobs as aj
from actorjobs._worker.liveness import loop_monitor

loop_monitor.WARN_AFTER_SECONDS = 100  # Only `skip_minutes` may cause a warning.
checks = threading.Semaphore(0)
check = loop_monitor.LoopMonitor.check
minutes = 0

def check_after_minutes(monitor):
    global minutes
    while minutes:
        minutes -= 1
        monitor._ticked_at -= 60
        check(monitor)
        assert not monitor.is_stuck
        checks.release()
    check(monitor)

loop_monitor.LoopMonitor.check = check_after_minutes

def skip_minutes(count):
    global minutes
    minutes = count
    return all(checks.acquire() for _ in range(count))

@aj.job("async", retry=aj.Retry(attempts=1))
async def on_loop(cents: int) -> None:
    breakpoint()
    print("charged", cents)

@aj.job("def", retry=aj.Retry(attempts=1))
def in_thread(cents: int) -> None:
    breakpoint()
    print("charged", cents)

@aj.job("isolated", retry=aj.Retry(attempts=1), isolation="process")
def isolated(cents: int) -> None:
    breakpoint()
    print("charged", cents)

def observe(observation):
    if observation.seconds is not None:
        print("outcome:", observation.event, observation.error_message)

runtime = aj.Runtime(jobs=[on_loop, in_thread, isolated], observers=[observe], grace=0)
"""


class Terminal:
    """A pseudo-terminal with a worker in it."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._controller, self.device = os.openpty()
        self.output = ""
        self._position = 0

    def start(self, job: str, *options: str, **variables: str) -> None:
        self._shell.json("dispatch", job, '{"cents": 4900}')
        self.worker = subprocess.Popen(
            self._shell.command("worker", *options),
            cwd=self._shell.directory,
            env=self._shell.environment | variables,
            stdin=self.device,
            stdout=self.device,
            stderr=self.device,
            start_new_session=True,
        )

    def expect(self, text: str) -> None:
        while text not in self.output[self._position :]:
            assert select.select([self._controller], [], [], TIMEOUT_SECONDS)[0], self.output
            self.output += os.read(self._controller, 65536).decode(errors="replace")
            assert "blocked the event loop" not in self.output
            assert "BdbQuit" not in self.output
        self._position = self.output.index(text, self._position) + len(text)

    def enter(self, command: str) -> None:
        self.expect("(Pdb)")
        os.write(self._controller, f"{command}\n".encode())

    def close(self) -> None:
        if self.worker.poll() is None:
            for pid in [self.worker.pid, *children_of(self.worker.pid)]:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        self.worker.wait()
        os.close(self._controller)
        os.close(self.device)


@pytest.fixture
def terminal(shell: Shell, empty_store: None) -> Iterator[Terminal]:
    (shell.directory / "shop.py").write_text(APP, encoding="utf-8")
    terminal = Terminal(shell)
    yield terminal
    terminal.close()


@pytest.mark.parametrize("options", [(), ("--reload",)], ids=["plain", "reload"])
@pytest.mark.parametrize("job", ["async", "def"])
def test_prompt_survives_a_long_pause(terminal: Terminal, job: str, options: tuple[str, ...]) -> None:
    terminal.start(job, *options)
    terminal.enter("p skip_minutes(10), cents + 1")
    terminal.expect("(True, 4901)")
    terminal.enter("continue")
    terminal.expect("outcome: succeeded")
    terminal.worker.send_signal(signal.SIGINT)
    assert terminal.worker.wait(TIMEOUT_SECONDS) == 0
    assert "forking" not in terminal.output


def test_exit_at_the_prompt_restores_the_terminal(terminal: Terminal) -> None:
    before = termios.tcgetattr(terminal.device)[:4]
    terminal.start("def")
    terminal.expect("(Pdb)")
    terminal.worker.send_signal(signal.SIGINT)
    assert terminal.worker.wait(TIMEOUT_SECONDS) == 0
    assert termios.tcgetattr(terminal.device)[:4] == before


@pytest.mark.parametrize(
    ("job", "option", "remedy"),
    [("isolated", "--reload", "Remove isolation="), ("async", "--processes=2", "without --processes")],
)
def test_process_without_a_terminal_fails_clearly(terminal: Terminal, job: str, option: str, remedy: str) -> None:
    terminal.start(job, option)
    terminal.expect("outcome: failed breakpoint() requires a terminal")
    terminal.expect(remedy)


def test_chosen_debugger_is_kept(terminal: Terminal) -> None:
    terminal.start("isolated", PYTHONBREAKPOINT="0")
    terminal.expect("outcome: succeeded")
