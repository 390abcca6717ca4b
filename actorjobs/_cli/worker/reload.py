"""`actorjobs worker --reload`: restart the worker when the source code changes.

Only the child process imports the application. If it exits on its own, for example on a
syntax error, the next change starts a new one.
"""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

# The annotation of awatch's unused stop_event parameter refers to a library that is not installed.
from watchfiles import Change, DefaultFilter, awatch  # pyright: ignore[reportUnknownVariableType]

from actorjobs._cli.worker.process import COMMAND, FORCE_STOP, build_child_variables, exit_status
from actorjobs._support import platform
from actorjobs._tasks import start_task
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.worker")

WATCHED_SUFFIXES = (".py", ".toml")
IGNORED_DIRECTORIES = (*DefaultFilter.ignore_dirs, ".nox", ".ruff_cache", "site-packages")
DEBOUNCE_MILLISECONDS = 400
"""The maximum debounce interval, which groups rapid changes into a single restart."""


def run_reloading(command: Sequence[str]) -> int:
    """Run `actorjobs` with `command` under the reloader and return its last status."""
    return asyncio.run(_Reloader(command, Path.cwd()).run())


def source_filter(directory: Path) -> Callable[[Change, str], bool]:
    """Build a filter for source files in `directory`, ignoring its parents' names."""
    default_filter = DefaultFilter(ignore_dirs=IGNORED_DIRECTORIES)
    prefix = str(directory)
    return lambda change, path: path.endswith(WATCHED_SUFFIXES) and default_filter(change, path.removeprefix(prefix))


class _Reloader:
    _pipe: int
    """The write end of the pipe to the child, while there is a child."""

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        self._command = command
        self._directory = directory
        self._child: asyncio.subprocess.Process | None = None
        self._stop_requested = asyncio.Event()
        """Set when the child must stop because the source changed or a signal arrived."""
        self._changed_paths: set[str] = set()
        self._is_stopping = False
        self._is_child_stopping = False

    async def run(self) -> int:
        platform.on_stop_signal(self._on_signal)
        watch_task = start_task(self._watch())
        supervise_task = start_task(self._supervise())
        await asyncio.wait((watch_task, supervise_task), return_when=asyncio.FIRST_COMPLETED)
        if not supervise_task.done():  # Watching failed. Do not keep running stale code.
            self._on_signal()
        status = await supervise_task
        watch_task.cancel()
        with suppress(asyncio.CancelledError):
            await watch_task
        return status

    async def _watch(self) -> None:
        """Stop the child on every change, raising `InvalidOption` if watching fails."""
        changes = awatch(
            self._directory,
            watch_filter=source_filter(self._directory),
            debounce=DEBOUNCE_MILLISECONDS,
            ignore_permission_denied=True,
        )
        try:
            async for batch in changes:
                paths = sorted(path for _, path in batch)
                more = f" and {len(paths) - 1} more" if paths[1:] else ""
                logger.info("%r%s changed", paths[0].removeprefix(f"{self._directory}{os.sep}"), more)
                self._changed_paths.update(paths)
                self._stop_child()
        except (OSError, RuntimeError) as error:
            raise InvalidOption(f"Cannot watch {self._directory} for changes: {error}") from None

    async def _supervise(self) -> int:
        """Restart the child repeatedly until a signal arrives."""
        while True:
            while self._changed_paths:
                _remove_bytecode(self._changed_paths.pop())
            status = await self._run_child()
            if not self._stop_requested.is_set():
                logger.warning("Worker exited with status %d; waiting for a source change to restart it", status)
                await self._stop_requested.wait()
            if self._is_stopping:
                return status
            # Clear this before the next child reads any file, so that no later change is missed.
            self._stop_requested.clear()

    async def _run_child(self) -> int:
        self._is_child_stopping = False
        reader, self._pipe = os.pipe()
        try:
            self._child = await _start_child(self._command, reader)
            if self._stop_requested.is_set():
                self._stop_child()
            return exit_status(await self._child.wait())
        finally:
            self._child = None
            os.close(reader)
            os.close(self._pipe)

    def _on_signal(self) -> None:
        """Stop the child gracefully, or force it to exit on a second signal."""
        if not self._is_stopping:
            self._is_stopping = True
            self._stop_child()
        elif self._child is not None:
            os.write(self._pipe, FORCE_STOP)

    def _stop_child(self) -> None:
        """Send the child at most one SIGTERM, because on Windows a second would cancel its runs."""
        self._stop_requested.set()
        if not self._is_child_stopping and self._child is not None and self._child.returncode is None:
            self._is_child_stopping = True
            platform.send_sigterm(self._child, self._pipe)


async def _start_child(arguments: Sequence[str], reader: int) -> asyncio.subprocess.Process:
    """Start `actorjobs` with these arguments as a worker process.

    If this process dies, the pipe closes and the child shuts down gracefully. Standard
    input remains available to a debugger.
    """
    descriptor, options = platform.pass_pipe(reader)
    return await asyncio.create_subprocess_exec(
        *COMMAND,
        *arguments,
        env=os.environ | build_child_variables(descriptor),
        # Ctrl+C in a terminal signals the whole process group. Only the parent should get it and forward it.
        start_new_session=True,
        creationflags=platform.NEW_PROCESS_GROUP,
        **options,
    )


def _remove_bytecode(path: str) -> None:
    """Delete the cached bytecode of a changed file.

    Python would reuse it after an edit in the same second that keeps the file's size.
    """
    if path.endswith(".py"):
        with suppress(OSError, NotImplementedError):
            Path(importlib.util.cache_from_source(path)).unlink()
