"""Run commands in a project directory, as a developer would in a terminal."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

IS_WINDOWS = sys.platform == "win32"
TIMEOUT_SECONDS = 500.0

windows_only = pytest.mark.skipif(not IS_WINDOWS, reason="tests behavior that is specific to Windows")

_HIDDEN_VARIABLES = ("ACTORJOBS_", "PYTEST_", "PYTHONIOENCODING", "PYTHONUTF8")
_PRESS_CTRL_C = """
import ctypes, sys
kernel32 = ctypes.windll.kernel32
kernel32.FreeConsole()
assert kernel32.AttachConsole(int(sys.argv[1]))
kernel32.SetConsoleCtrlHandler(None, True)
assert kernel32.GenerateConsoleCtrlEvent(0, 0)
"""


class Command:
    """A Python process with its own console or session. Its output is also printed."""

    def __init__(self, arguments: tuple[str, ...], directory: Path, environment: dict[str, str]) -> None:
        self.output = ""
        self.process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=directory,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            start_new_session=True,
            creationflags=subprocess.CREATE_NO_WINDOW if IS_WINDOWS else 0,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self.process:
            for line in self.process.stdout:
                self.output += line
                print(line, end="")

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self._reader.is_alive() and time.monotonic() < deadline:
            if condition():
                return
            time.sleep(0.05)
        assert condition()

    def wait_for(self, text: str, count: int = 1) -> None:
        self.wait_until(lambda: self.output.count(text) >= count)

    def wait(self) -> int:
        """Wait for the process and for all descendants that share its output."""
        self.wait_until(lambda: not self._reader.is_alive())
        return self.process.returncode

    def press_ctrl_c(self) -> None:
        if IS_WINDOWS:
            command = [sys.executable, "-c", _PRESS_CTRL_C, str(self.process.pid)]
            subprocess.run(command, input=b"", capture_output=True, check=True)
        else:
            os.killpg(self.process.pid, signal.SIGINT)

    def stop(self) -> int:
        self.press_ctrl_c()
        return self.wait()

    def kill(self) -> None:
        self.process.kill()
        self.wait()


class Project:
    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(_HIDDEN_VARIABLES)}
        self.environment.pop("COLUMNS", None)  # Tables would wrap.
        self._stack = stack

    def write(self, name: str, text: str = "") -> None:
        (self.directory / name).write_text(text, encoding="utf-8")

    def python(self, *arguments: str) -> Command:
        command = Command(arguments, self.directory, self.environment)
        self._stack.callback(command.kill)
        return command

    def start(self, *arguments: str) -> Command:
        return self.python("-m", "actorjobs", *arguments)

    def run(self, *arguments: str, status: int = 0) -> str:
        command = self.start(*arguments)
        assert command.wait() == status
        return command.output

    def perform(self, job: str, **payload: Any) -> Any:
        """Dispatch a job and return its result."""
        return json.loads(self.run("dispatch", job, json.dumps(payload), "--wait", "--json"))["result"]
