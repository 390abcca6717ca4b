"""The entry point of the `actorjobs` command.

Errors are reported as one line and an exit status instead of a traceback. With `--json`,
the line is a JSON object.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from typing import NoReturn

from actorjobs._cli.interrupts import ignore_interrupts
from actorjobs._cli.stdout import OutputFailed, checked_stdout
from actorjobs._support import platform
from actorjobs._support.text import one_line
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid, UnknownJob, UnknownQueue, UnknownSchedule

EXIT_FAILURE = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130
EXIT_BROKEN_PIPE = 141
"""The status that a shell reports for a process killed by SIGPIPE."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command and exit with 0 on success, 1 on failure, or 2 on a usage error."""
    # If Typer read the arguments itself, it would expand wildcards and variables in payloads on Windows.
    args = list(sys.argv[1:] if arguments is None else arguments)
    # The option is needed for errors that occur before it is parsed, or that prevent parsing it.
    as_json = "--json" in takewhile(lambda argument: argument != "--", args)
    owns_process = arguments is None
    if owns_process and args[:1] == ["worker"]:  # This must precede the slow imports.
        platform.exit_on_sigterm_as_pid_1()
    try:
        from actorjobs._cli.app import app

        if owns_process:
            platform.configure_output()
        with checked_stdout():
            # In standalone mode, Typer prints its own errors and exits. Otherwise, it returns the exit status.
            status = app(
                args=args, prog_name="actorjobs", standalone_mode=not as_json, obj={"owns_process": owns_process}
            )
    except OutputFailed as error:
        _exit_without_output(error.cause, as_json)
    except (InvalidOption, PayloadInvalid, UnknownJob, UnknownQueue, UnknownSchedule) as error:
        _exit_with(type(error).__name__, str(error), EXIT_USAGE, as_json)
    except ActorJobsError as error:
        _exit_with(type(error).__name__, str(error), EXIT_FAILURE, as_json)
    except KeyboardInterrupt:
        ignore_interrupts()  # A second interrupt would print a traceback.
        sys.exit(EXIT_INTERRUPTED)
    except (Exception, SystemExit) as error:
        if not as_json or (isinstance(error, SystemExit) and not error.code):
            raise
        _exit_with_foreign_error(error)
    sys.exit(status or 0)


def _exit_with_foreign_error(error: BaseException) -> NoReturn:
    """Print an error as JSON, and exit with the status that Typer or Python would use."""
    import typer

    if isinstance(error, typer.Abort):
        sys.stderr.write("\n")  # End the line of the prompt.
        _exit_with("Aborted", "The prompt was not confirmed. Pass --yes to skip the prompt.", EXIT_FAILURE, True)
    if isinstance(error, SystemExit):  # The application called sys.exit(), typically while it was being imported.
        status = error.code if isinstance(error.code, int) else EXIT_FAILURE
        _exit_with("SystemExit", f"The application exited: {error.code}", status, True)
    # The base class of usage errors is Click's or Typer's own, depending on the version of Typer.
    if (format_message := getattr(error, "format_message", None)) is not None:
        _exit_with("UsageError", format_message(), getattr(error, "exit_code", EXIT_FAILURE), True)
    traceback.print_exception(error)
    _exit_with(type(error).__name__, str(error), EXIT_FAILURE, True)


def _exit_without_output(error: OSError, as_json: bool) -> NoReturn:
    """Exit after a failed write to standard output."""
    # Redirect to the null device, or Python's final flush would fail again.
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if platform.is_broken_pipe(error):
        sys.exit(EXIT_BROKEN_PIPE)
    _exit_with("OutputFailed", f"Cannot write to standard output: {error.strerror or error}", EXIT_FAILURE, as_json)


def _exit_with(kind: str, message: str, status: int, as_json: bool) -> NoReturn:
    line = f"actorjobs: {one_line(message)}"
    if as_json:
        # Unlike orjson, json accepts the lone surrogates of an undecodable argument.
        error = {"type": kind, "message": one_line(message), "exit_status": status}
        line = json.dumps({"error": error}, separators=(",", ":"))
    sys.stderr.write(f"{line}\n")
    sys.exit(status)
