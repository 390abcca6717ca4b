"""The entry point of the `actorjobs` command.

Errors are reported as one line and an exit status instead of a traceback.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Sequence
from contextlib import suppress

from actorjobs._cli.interrupts import ignore_interrupts
from actorjobs._cli.stdout import OutputFailed, checked_stdout
from actorjobs._support.text import one_line
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid, UnknownJob, UnknownQueue, UnknownSchedule

EXIT_FAILURE = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130
EXIT_BROKEN_PIPE = 141
"""The status that a shell reports for a process killed by SIGPIPE."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run a command and exit with 0 on success, 1 on failure, or 2 on a usage error."""
    try:
        from actorjobs._cli.app import app

        if arguments is None:
            # The CLI owns the process, so skip garbage collection of these modules at exit.
            gc.freeze()
        with checked_stdout():
            app(args=None if arguments is None else list(arguments), prog_name="actorjobs")
    except OutputFailed as error:
        _exit_without_output(error.cause)
    except (InvalidOption, PayloadInvalid, UnknownJob, UnknownQueue, UnknownSchedule) as error:
        _exit_with(error, EXIT_USAGE)
    except ActorJobsError as error:
        _exit_with(error, EXIT_FAILURE)
    except KeyboardInterrupt:
        ignore_interrupts()  # A second interrupt would print a traceback.
        sys.exit(EXIT_INTERRUPTED)


def _exit_without_output(error: OSError) -> None:
    """Exit after a failed write to standard output."""
    # Redirect to the null device, or Python's final flush would fail again.
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if isinstance(error, BrokenPipeError):
        sys.exit(EXIT_BROKEN_PIPE)
    sys.stderr.write(f"actorjobs: Cannot write to standard output: {error.strerror or error}\n")
    sys.exit(EXIT_FAILURE)


def _exit_with(error: ActorJobsError, status: int) -> None:
    sys.stderr.write(f"actorjobs: {one_line(str(error))}\n")
    sys.exit(status)
