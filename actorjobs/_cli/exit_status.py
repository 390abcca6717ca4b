"""Report a command's error as one line and an exit status instead of a traceback.

With `--json`, the line is a JSON object.
"""

from __future__ import annotations

import json
import os
import sys
import traceback
from contextlib import suppress
from typing import NoReturn

from actorjobs._cli.interrupts import ignore_interrupts
from actorjobs._cli.stdout import OutputFailed
from actorjobs._support import platform
from actorjobs._support.text import one_line
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid, UnknownJob, UnknownQueue, UnknownSchedule

EXIT_FAILURE = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130
EXIT_BROKEN_PIPE = 141
"""The status that a shell reports for a process killed by SIGPIPE."""


def report_error(error: BaseException) -> int:
    """Print what the command and Python would print for an error, and return their exit status."""
    try:
        exit_with_error(error, as_json=False)
    except SystemExit as request:
        if request.code is None or isinstance(request.code, int):
            return request.code or 0
        sys.stderr.write(f"{request.code}\n")
    except BaseException:
        sys.excepthook(type(error), error, error.__traceback__)
    return EXIT_FAILURE


def exit_with_error(error: BaseException, as_json: bool) -> NoReturn:
    """Print an error and exit, or raise it again for Python to report."""
    if isinstance(error, OutputFailed):
        _exit_without_output(error.cause, as_json)
    if isinstance(error, InvalidOption | PayloadInvalid | UnknownJob | UnknownQueue | UnknownSchedule):
        _exit_with(type(error).__name__, str(error), EXIT_USAGE, as_json)
    if isinstance(error, ActorJobsError):
        _exit_with(type(error).__name__, str(error), EXIT_FAILURE, as_json)
    if isinstance(error, KeyboardInterrupt):
        ignore_interrupts()  # A second interrupt would print a traceback.
        sys.exit(EXIT_INTERRUPTED)
    if as_json and (isinstance(error, Exception) or (isinstance(error, SystemExit) and error.code)):
        _exit_with_foreign_error(error)
    raise error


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
