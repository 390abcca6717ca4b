"""`actorjobs try celery`. The work is done by a second process, which ends in order even if the command is killed."""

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

from actorjobs._cli.celery.commands import load_celery_app, load_integration
from actorjobs._cli.deploy.dashboard import DEFAULT_PORT, serve
from actorjobs._cli.output import print_error, print_line
from actorjobs._cli.worker.process import exit_status
from actorjobs._model.run import RunState
from actorjobs._runtime import Runtime
from actorjobs._tasks import start_task
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import configure_logs

COPY_SECONDS: Final = 0.05
_STDIN: Final = 0
_STOPS: Final = (signal.SIGINT, signal.SIGTERM)

app = typer.Typer(help="Perform one task of another system here, beside its workers.", no_args_is_help=True)


@app.command("celery")
def try_celery(
    celery_app: Annotated[str, typer.Argument(metavar="CELERY_APP", help="As for celery -A: myproj.celery:app.")],
    task: Annotated[str | None, typer.Option(help="The name of the task: shop.tasks.send_mail.")] = None,
    port: Annotated[int, typer.Option(min=0, max=65535, help="The port of the dashboard.")] = DEFAULT_PORT,
    force: Annotated[
        bool, typer.Option("--force", help="Start although handlers of worker_init are not called.")
    ] = False,
) -> None:
    """Perform one task here until SIGTERM or SIGINT, beside Celery's workers, and show it on the dashboard.

    Nothing has to be changed or deployed, and nothing stays. Tasks that have begun are finished, even if you kill it.
    """
    options = [f"--task={task or ''}", f"--port={port}", "--force" if force else "--no-force"]
    raise typer.Exit(_run_detached(["trial", *options, "--", celery_app]))


def _run_detached(arguments: Sequence[str]) -> int:
    """Run `actorjobs` with these arguments in a session of its own, show its output, and return its exit status. Its
    standard input closes when this process is stopped or dies."""
    # Files, because a task's print() would fail half way once a terminal or the reader of a pipe is gone.
    with TemporaryFile() as stdout, TemporaryFile() as stderr:
        command = [sys.executable, "-u", "-m", "actorjobs", *arguments]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr, start_new_session=True)
        outputs = (_Output(stdout, sys.stdout), _Output(stderr, sys.stderr))
        stops = list[int]()
        for number in _STOPS:
            signal.signal(number, lambda number, _: stops.append(number))
        lifeline = process.stdin
        assert lifeline is not None
        while True:
            status = process.poll()
            for output in outputs:
                output.copy()
            if status is not None:
                if status == -signal.SIGKILL:
                    print_error(f"process {process.pid} was killed: the next trial names the tasks that were cut off")
                return exit_status(status)
            if stops and not lifeline.closed:
                lifeline.close()
                process.terminate()  # it may still be importing the application
                print_error(f"process {process.pid} finishes the tasks that have begun, also after a second Ctrl+C")
            if len(stops) > 1:
                return exit_status(-stops[-1])
            time.sleep(COPY_SECONDS)


class _Output:
    """A file that another process writes, and the stream that shows it."""

    def __init__(self, file: IO[bytes], stream: TextIO) -> None:
        self._fd = file.fileno()
        self._stream = stream
        self._copied = 0

    def copy(self) -> None:
        """Show what is new."""
        if new := os.pread(self._fd, max(os.fstat(self._fd).st_size - self._copied, 0), self._copied):
            self._copied += len(new)
            self._stream.write(new.decode(self._stream.encoding, "ignore"))
            self._stream.flush()


def run_canary(celery_app: str, task: str = "", port: int = DEFAULT_PORT, force: bool = False) -> None:
    """The second process of `try celery`. It stops when its standard input closes."""
    application, place = load_celery_app(celery_app)
    if task not in application.tasks:
        names = sorted(one for one in application.tasks if not one.startswith("celery."))
        meant = [one for one in names if task in one] or names
        raise InvalidOption(f"which task? Give --task one of these: {', '.join(meant)}")
    configure_logs(logging.WARNING, "text")
    from actorjobs.integrations.celery._canary_state import create_canary_directory, find_interrupted_tasks

    for line in asyncio.run(find_interrupted_tasks()):
        print_error(line)
    with create_canary_directory() as folder:
        bridge = load_integration().CanaryBridge(application, place=place, task=task, folder=folder, force=force)
        for line in bridge.notes:
            print_error(line)
        counts = asyncio.run(_try(bridge.runtime, bridge, port))
    print_line(f"{task}: {', '.join(f'{count} {state}' for state, count in counts.items() if count) or 'no messages'}")


async def _try(runtime: Runtime, bridge: AbstractAsyncContextManager[object], port: int) -> Mapping[RunState, int]:
    """Perform what the bridge takes until a signal arrives. Returns the number of runs by state."""
    loop = asyncio.get_running_loop()

    def stop() -> None:
        loop.remove_reader(_STDIN)
        signal.raise_signal(signal.SIGTERM)

    async with runtime:
        # The dashboard catches the signals, and ignores them once it has stopped. It starts first, so that none ends
        # the process with a task in hand.
        dashboard = start_task(serve(runtime, "127.0.0.1", port))
        await asyncio.sleep(0)
        if dashboard.done():
            dashboard.result()  # the port is taken
        loop.add_reader(_STDIN, stop)
        async with bridge:
            await dashboard
        return await runtime.runs.count_by_state()
