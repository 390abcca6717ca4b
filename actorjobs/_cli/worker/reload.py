"""`actorjobs worker --reload`: a parent process that restarts its worker process when the source code changes.

Each worker process imports the application anew; the parent never does. If a worker ends by itself, as after an error
in the source, the next one starts after the next change.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

# The type of its stop_event, which is not given here, names a library that is not installed.
from watchfiles import Change, DefaultFilter, awatch  # pyright: ignore[reportUnknownVariableType]

from actorjobs._cli.worker.process import CHILD_VARIABLE, exit_status
from actorjobs._tasks import start_task
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.worker")

WATCHED = (".py", ".toml")
IGNORED_FOLDERS = (*DefaultFilter.ignore_dirs, ".nox", ".ruff_cache", "site-packages")
LONGEST_GROUP_MILLISECONDS = 400
"""Changes that follow each other closely, as in a checkout, count as one; but it waits no longer than this."""


def run_reloading(command: Sequence[str]) -> int:
    """Keep a worker process for `command`, the arguments of `actorjobs`, and return the exit status of the last one."""
    return asyncio.run(_Reloader(command, Path.cwd()).run())


def source_filter(folder: Path) -> Callable[[Change, str], bool]:
    """A filter for changes of source files in `folder`. The names of the folders above it do not matter."""
    is_kept = DefaultFilter(ignore_dirs=IGNORED_FOLDERS)
    above = str(folder)
    return lambda change, path: path.endswith(WATCHED) and is_kept(change, path.removeprefix(above))


class _Reloader:
    def __init__(self, command: Sequence[str], folder: Path) -> None:
        self._command = command
        self._folder = folder
        self._child: asyncio.subprocess.Process | None = None
        self._must_end = asyncio.Event()
        """Whether the child must end: the source has changed, or a signal has arrived."""
        self._changed_paths: set[str] = set()
        self._is_stopping = False
        self._is_child_stopping = False

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signaled)
        watching = start_task(self._watch())
        keeping = start_task(self._keep())
        await asyncio.wait((watching, keeping), return_when=asyncio.FIRST_COMPLETED)
        if not keeping.done():  # watching failed: do not go on with old code
            self._signaled()
        status = await keeping
        watching.cancel()
        with suppress(asyncio.CancelledError):
            await watching
        return status

    async def _watch(self) -> None:
        """Stop the child at every change; `InvalidOption` if the folder cannot be watched."""
        changes = awatch(
            self._folder,
            watch_filter=source_filter(self._folder),
            debounce=LONGEST_GROUP_MILLISECONDS,
            ignore_permission_denied=True,
        )
        try:
            async for group in changes:
                paths = sorted(path for _, path in group)
                more = f" and {len(paths) - 1} more" if paths[1:] else ""
                logger.info("%r%s changed", paths[0].removeprefix(f"{self._folder}{os.sep}"), more)
                self._changed_paths.update(paths)
                self._stop_child()
        except (OSError, RuntimeError) as error:
            raise InvalidOption(f"{self._folder} cannot be watched for changes: {error}") from None

    async def _keep(self) -> int:
        """Run one child after the other until a signal arrives."""
        while True:
            while self._changed_paths:
                _remove_compiled(self._changed_paths.pop())
            status = await self._run_child()
            if not self._must_end.is_set():
                logger.warning("the worker ended (status %d); the next change of the source starts another", status)
                await self._must_end.wait()
            if self._is_stopping:
                return status
            # Before the next child reads any file: a change from here on needs yet another child.
            self._must_end.clear()

    async def _run_child(self) -> int:
        self._is_child_stopping = False
        self._child = await _start_child(self._command)
        if self._must_end.is_set():
            self._stop_child()
        status = exit_status(await self._child.wait())
        self._child = None
        return status

    def _signaled(self) -> None:
        """Stop the child; a second signal from the user is passed on and makes the child exit at once."""
        if self._is_stopping:
            self._send_sigterm()
        else:
            self._is_stopping = True
            self._stop_child()

    def _stop_child(self) -> None:
        """Let the child drain. It gets only one SIGTERM: a second one would cancel its running work."""
        self._must_end.set()
        if not self._is_child_stopping:
            self._send_sigterm()

    def _send_sigterm(self) -> None:
        if self._child is not None and self._child.returncode is None:
            self._is_child_stopping = True
            self._child.send_signal(signal.SIGTERM)


async def _start_child(arguments: Sequence[str]) -> asyncio.subprocess.Process:
    """Start `actorjobs` with these arguments as a worker process. It drains when this process dies, because then its
    standard input closes."""
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "actorjobs",
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        env=os.environ | {CHILD_VARIABLE: "1"},
        # Ctrl-C in a terminal signals the whole process group. Only the parent must get it, and passes it on.
        start_new_session=True,
    )


def _remove_compiled(path: str) -> None:
    """Python uses old compiled code if the source has the same size and the same second, as after a quick edit."""
    if path.endswith(".py"):
        with suppress(OSError, NotImplementedError):
            Path(importlib.util.cache_from_source(path)).unlink()
