from __future__ import annotations

import functools
import json
import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main

from actorjobs._cli.main import main

APP = """
    import asyncio, os, time
    from pydantic import BaseModel
    import actorjobs as aj

    class Mail(BaseModel):
        email: str

    @aj.job("mail:welcome", queue="emails", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0.05)))
    async def welcome(mail: Mail) -> str:
        if mail.email == "bad":
            raise ValueError("[red]no[/red] \\x1b[31m address")
        return mail.email

    @aj.job("test:sleep", queue="slow")
    async def sleep(seconds: float) -> str:
        while os.path.exists("hold"):  # Lets a test decide when the run ends.
            await asyncio.sleep(0.01)
        await asyncio.sleep(seconds)
        return "slept"

    runtime = aj.Runtime(jobs=[welcome, sleep], grace=20)
    not_a_runtime = 17
"""


def wait_until_stopping(worker: subprocess.Popen[str]) -> None:
    """Read the worker's output until it reports that it has received a stop signal."""
    assert worker.stdout is not None
    assert any("Shutting down: grace period is" in line for line in worker.stdout)


class Shell:
    """A runner that starts `actorjobs` as a subprocess in the test's directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.environment = {k: v for k, v in os.environ.items() if not k.startswith("ACTORJOBS_")} | {
            "COLUMNS": "200",
            "ACTORJOBS_APP": "shop:runtime",
        }
        self._started: list[subprocess.Popen[str]] = []

    def __call__(self, *arguments: str, timeout: float = 60, **variables: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(*arguments),
            cwd=self.directory,
            env=self.environment | variables,
            capture_output=True,
            text=True,
            timeout=timeout,
            check=False,
            stdin=subprocess.DEVNULL,
        )

    def command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "actorjobs", *arguments]

    def json(self, *arguments: str) -> Any:
        result = self(*arguments, "--json")
        assert result.returncode == 0, result.stderr
        return json.loads(result.stdout)

    def start(self, *arguments: str, **variables: str) -> subprocess.Popen[str]:
        """Start a command in the background. It is killed at the end of the test."""
        process = subprocess.Popen(
            self.command(*arguments),
            cwd=self.directory,
            env=self.environment | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            stdin=subprocess.DEVNULL,
            text=True,
        )
        self._started.append(process)
        return process

    def close(self) -> None:
        for process in self._started:
            with process:
                process.kill()


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    (tmp_path / "shop.py").write_text(textwrap.dedent(APP), encoding="utf-8")
    shell = Shell(tmp_path)
    yield shell
    shell.close()


@pytest.fixture
def empty_store(shell: Shell, sqlite_template: Path) -> None:
    """Create the default store, which most commands do not create by themselves."""
    shutil.copy(sqlite_template, shell.directory / "actorjobs.db")


get_command_cached = functools.cache(typer.main.get_command)
"""Typer rebuilds the command tree on each call, which takes longer than most commands."""


class Cli:
    """A fast in-process runner for `actorjobs` that shares the directory of `shell`."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, *arguments: str) -> tuple[int, str, str]:
        """Run a command and return its exit status, stdout and stderr."""
        self._capsys.readouterr()
        with pytest.raises(SystemExit) as raised:
            main(arguments)
        output = self._capsys.readouterr()
        return int(raised.value.code or 0), output.out, output.err

    def json(self, *arguments: str, status: int = 0) -> Any:
        exit_status, output, errors = self(*arguments, "--json")
        assert exit_status == status, errors
        return json.loads(output)


@pytest.fixture
def cli(shell: Shell, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Cli:
    monkeypatch.setattr(typer.main, "get_command", get_command_cached)
    monkeypatch.chdir(shell.directory)
    monkeypatch.syspath_prepend(str(shell.directory))
    for module in ("shop", "other"):  # Earlier tests may have imported these.
        monkeypatch.delitem(sys.modules, module, raising=False)
    for name in os.environ:
        if name.startswith("ACTORJOBS_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("ACTORJOBS_APP", "shop:runtime")
    monkeypatch.setenv("COLUMNS", "200")
    return Cli(capsys)
