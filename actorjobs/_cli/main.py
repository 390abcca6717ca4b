"""The command line: `actorjobs`. An error is one line and an exit status, never a traceback."""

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
"""The status that a shell reports for a program that SIGPIPE has ended."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Run one command and exit: with 0 when it is done, 1 when it failed, 2 when the command line was wrong."""
    try:
        from actorjobs._cli.app import app

        if arguments is None:  # our own process: at its exit Python would search all these modules for garbage
            gc.freeze()
        with checked_stdout():
            app(args=None if arguments is None else list(arguments), prog_name="actorjobs")
    except OutputFailed as failed:
        _exit_without_output(failed.cause)
    except (InvalidOption, PayloadInvalid, UnknownJob, UnknownQueue, UnknownSchedule) as error:
        _exit_with(error, EXIT_USAGE)
    except ActorJobsError as error:
        _exit_with(error, EXIT_FAILURE)
    except KeyboardInterrupt:
        ignore_interrupts()  # a second one would end in a traceback
        sys.exit(EXIT_INTERRUPTED)


def _exit_without_output(error: OSError) -> None:
    """Standard output leads nowhere from here on: Python would fail again when it flushes the rest at its exit."""
    with suppress(OSError, ValueError):
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    if isinstance(error, BrokenPipeError):
        sys.exit(EXIT_BROKEN_PIPE)
    sys.stderr.write(f"actorjobs: the output cannot be written: {error.strerror or error}\n")
    sys.exit(EXIT_FAILURE)


def _exit_with(error: ActorJobsError, status: int) -> None:
    sys.stderr.write(f"actorjobs: {one_line(str(error))}\n")
    sys.exit(status)
