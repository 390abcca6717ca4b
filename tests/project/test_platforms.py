"""Checks that keep the package portable without Wine. See also tests/system/portability."""

from __future__ import annotations

import errno
import re
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import actorjobs
from actorjobs._support import platform

PACKAGE = Path(actorjobs.__file__).parent
POSIX_ONLY = '\nassert sys.platform != "win32"\n'
PLATFORM_SPECIFIC = re.compile(
    r"\b(?:sys\.platform|os\.name|platform\.system|os\.register_at_fork|add_signal_handler|"
    r"import (?:fcntl|resource|pwd|msvcrt))\b"
)

WITHOUT_POSIX = """
import asyncio, os, select, signal, socket, sys
import psutil  # It has its own implementation for Windows.

for name in ("fcntl", "resource", "pwd", "grp", "termios"):
    sys.modules[name] = None
missing = {
    os: "fork register_at_fork getuid geteuid chown fchown killpg setsid getsid getpgrp pipe2 pread waitid WNOHANG",
    select: "poll",
    signal: "SIGKILL SIGHUP SIGCHLD SIGPIPE SIGALRM SIGUSR1 SIGXCPU pthread_kill pthread_sigmask",
    socket: "AF_UNIX SOCK_NONBLOCK send_fds recv_fds",
}
pair, family = socket.socketpair, socket.AF_UNIX
socket.socketpair = lambda: pair(family)  # Windows has its own implementation.
for module, names in missing.items():
    for name in names.split():
        vars(module).pop(name, None)

import actorjobs as aj
import actorjobs._cli.app, actorjobs._isolation.child.main, actorjobs._isolation.parent.pool, actorjobs.testing.plugin
import typer.main
list(typer.main.get_command(actorjobs._cli.app.app).commands.values())  # Import every command.

@aj.job("greet")
def greet(name: str) -> str:
    return f"Hello, {name}!"

async def main():
    async with aj.Runtime(jobs=[greet], store=sys.argv[1]):
        run = await greet.dispatch("Ada")
        print(await run.result())

asyncio.run(main())
"""


@pytest.mark.slow
def test_a_job_runs_without_posix_apis(sqlite_url: str) -> None:
    command = [sys.executable, "-c", WITHOUT_POSIX, sqlite_url]
    assert subprocess.check_output(command, text=True) == "Hello, Ada!\n"


@pytest.mark.parametrize("error", [OSError(errno.EMFILE, "Too many open files"), IndexError()])
def test_unreadable_process_list_does_not_stop_a_shutdown(error: Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise error

    monkeypatch.setattr(psutil, "pids", fail)
    assert platform.list_session_processes() == {}


def test_platform_differences_are_in_one_module() -> None:
    modules = set()
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if source.count("sys.platform") > 1 if POSIX_ONLY in source else PLATFORM_SPECIFIC.search(source):
            modules.add(path.relative_to(PACKAGE).as_posix())
    assert modules == {"_support/platform.py", "_compat/interrupts.py"}  # `_compat` is below `_support`.


def test_a_job_runs_on_postgres_without_posix_apis(postgres_url: str) -> None:
    test_a_job_runs_without_posix_apis(postgres_url)
