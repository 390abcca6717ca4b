"""The entry point of the `actorjobs` command."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from itertools import takewhile
from typing import NoReturn

from actorjobs._cli.exit_status import exit_with_error, report_error
from actorjobs._cli.stdout import checked_stdout
from actorjobs._support import platform


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command and exit with 0 on success, 1 on failure, or 2 on a usage error."""
    # If Typer read the arguments itself, it would expand wildcards and variables in payloads on Windows.
    args = list(sys.argv[1:] if arguments is None else arguments)
    # The option is needed for errors that occur before it is parsed, or that prevent parsing it.
    as_json = "--json" in takewhile(lambda argument: argument != "--", args)
    owns_process = arguments is None
    if owns_process and args[:1] == ["worker"]:
        _run_worker_command(args, as_json)
    else:
        _run_command(args, as_json, owns_process=owns_process)


def _run_worker_command(args: list[str], as_json: bool) -> None:
    """Run `actorjobs worker`, which exits even if the application's threads keep running."""
    platform.exit_on_sigterm_as_pid_1()  # This must precede the slow imports.
    try:
        _run_command(args, as_json, owns_process=True)
    except BaseException as error:
        from actorjobs._cli.worker.exiting import exit_now, prepare_exit

        if not prepare_exit():
            exit_now(report_error(error))
        raise


def _run_command(args: list[str], as_json: bool, *, owns_process: bool) -> NoReturn:
    try:
        from actorjobs._cli.app import app

        if owns_process:
            platform.configure_output()
        with checked_stdout():
            # In standalone mode, Typer prints its own errors and exits. Otherwise, it returns the exit status.
            status = app(
                args=args, prog_name="actorjobs", standalone_mode=not as_json, obj={"owns_process": owns_process}
            )
    except BaseException as error:
        exit_with_error(error, as_json)
    sys.exit(status or 0)
