"""`actorjobs try celery`: run one Celery task as a canary.

The work happens in a child process, which shuts down gracefully even if the command is
killed.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from tempfile import TemporaryFile
from typing import IO, Annotated, Final, TextIO

import typer

from actorjobs._cli.celery.commands import load_celery_app
from actorjobs._cli.deploy.dashboard import DEFAULT_PORT, serve
from actorjobs._cli.output import print_error, print_line
from actorjobs._cli.worker.process import exit_status
from actorjobs._model.run import RunState
from actorjobs._runtime.runtime import Runtime
from actorjobs._support import platform
from actorjobs._tasks import start_task
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import configure_logs

COPY_INTERVAL: Final = 0.05
_STDIN: Final = 0
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)

app = typer.Typer(no_args_is_help=True)


@app.command("celery")
def try_celery(
    celery_app: Annotated[str, typer.Argument(metavar="CELERY_APP", help="The -A value, such as myproj.celery:app.")],
    task: Annotated[str | None, typer.Option(help="The task name, such as shop.tasks.send_mail.")] = None,
    port: Annotated[int, typer.Option(min=0, max=65535, help="The port of the dashboard.")] = DEFAULT_PORT,
    force: Annotated[
        bool, typer.Option("--force", help="Start even though worker_init handlers will not be called.")
    ] = False,
) -> None:
    """Run one task alongside Celery's workers and show it on the dashboard.

    Runs until SIGTERM or SIGINT. It needs no code changes or deployment and leaves
    nothing behind. Tasks that have started will finish even if you kill the command.
    """
    platform.require_posix("`actorjobs try celery`", "Run `actorjobs bridge celery` instead")
    options = [f"--task={task or ''}", f"--port={port}", "--force" if force else "--no-force"]
    raise typer.Exit(_run_detached(["canary", *options, "--", celery_app]))


def _run_detached(arguments: Sequence[str]) -> int:
    """Run `actorjobs` in a new session, relay its output, and return its exit status.

    The child's standard input closes when this process is stopped or dies.
    """
    # Use files, because a task's print() would fail if the terminal or pipe were closed.
    with TemporaryFile() as stdout, TemporaryFile() as stderr:
        command = [sys.executable, "-u", "-m", "actorjobs", *arguments]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr, start_new_session=True)
        outputs = (_OutputRelay(stdout, sys.stdout), _OutputRelay(stderr, sys.stderr))
        signals: list[int] = []
        for number in _STOP_SIGNALS:
            signal.signal(number, lambda number, _: signals.append(number))
        child_stdin = process.stdin
        assert child_stdin is not None
        while True:
            status = process.poll()
            for output in outputs:
                output.copy()
            if status is not None:
                if status == -platform.SIGKILL:
                    print_error(f"Process {process.pid} was killed. The next canary will list the interrupted tasks.")
                return exit_status(status)
            if signals and not child_stdin.closed:
                child_stdin.close()
                process.terminate()  # It may still be importing the application.
                print_error(f"Process {process.pid} will finish its running tasks, even after a second Ctrl+C.")
            if len(signals) > 1:
                return exit_status(-signals[-1])
            time.sleep(COPY_INTERVAL)


class _OutputRelay:
    """A relay that copies a child process's output file to a stream."""

    def __init__(self, file: IO[bytes], stream: TextIO) -> None:
        self._fd = file.fileno()
        self._stream = stream
        self._copied = 0

    def copy(self) -> None:
        """Copy any new output to the stream."""
        size = max(os.fstat(self._fd).st_size - self._copied, 0)
        data = platform.read_at(self._fd, size, self._copied)
        if data:
            self._copied += len(data)
            self._stream.write(data.decode(self._stream.encoding, "ignore"))
            self._stream.flush()


def run_canary(celery_app: str, task: str = "", port: int = DEFAULT_PORT, force: bool = False) -> None:
    """Run the child process of `try celery` until its standard input closes."""
    application, app_path = load_celery_app(celery_app)
    if task not in application.tasks:
        names = sorted(name for name in application.tasks if not name.startswith("celery."))
        candidates = [name for name in names if task in name] or names
        raise InvalidOption(f"Specify a registered task with --task. Choose from: {', '.join(candidates)}.")
    configure_logs(logging.WARNING, "text")
    from actorjobs.integrations.celery._canary import CanaryBridge
    from actorjobs.integrations.celery._canary_state import create_canary_directory, find_interrupted_tasks

    for line in asyncio.run(find_interrupted_tasks()):
        print_error(line)
    with create_canary_directory() as directory:
        bridge = CanaryBridge(application, app_path=app_path, task=task, directory=directory, force=force)
        for line in bridge.notes:
            print_error(line)
        counts = asyncio.run(_serve_canary(bridge.runtime, bridge, port))
    print_line(f"{task}: {', '.join(f'{count} {state}' for state, count in counts.items() if count) or 'no messages'}")


async def _serve_canary(
    runtime: Runtime, bridge: AbstractAsyncContextManager[object], port: int
) -> Mapping[RunState, int]:
    """Perform bridged tasks until a signal arrives, and return run counts by state."""
    loop = asyncio.get_running_loop()

    def stop() -> None:
        loop.remove_reader(_STDIN)
        signal.raise_signal(signal.SIGTERM)

    async with runtime:
        # The dashboard handles the signals and ignores them once it has stopped. Start it
        # first so that no signal can kill the process while a task is running.
        dashboard = start_task(serve(runtime, "127.0.0.1", port))
        await asyncio.sleep(0)
        if dashboard.done():
            dashboard.result()  # Raises if the port is in use.
        loop.add_reader(_STDIN, stop)
        async with bridge:
            await dashboard
        return await runtime.runs.count_by_state()
