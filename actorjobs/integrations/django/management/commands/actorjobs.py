"""`manage.py actorjobs worker`, `dashboard` and all other commands of `actorjobs`, for the runtime of this project."""

from __future__ import annotations

import os
import subprocess
import sys
from argparse import REMAINDER, ArgumentParser
from collections.abc import Sequence
from typing import Any

from django.core import mail
from django.core.management.base import BaseCommand, CommandError

RUNTIME = "actorjobs.integrations.django.main:runtime"
PROGRAM = (sys.executable, "-m", "actorjobs")


class Command(BaseCommand):
    """Becomes the command `actorjobs`, so that signals and exit codes are those of the worker."""

    help = "All commands of actorjobs: worker, dashboard, runs list ... `manage.py actorjobs --help` lists them."

    def run_from_argv(self, argv: Sequence[str]) -> None:
        """`argv` is that of manage.py, which has followed its own options already."""
        own = ArgumentParser(add_help=False, allow_abbrev=False)
        own.add_argument("--settings")
        own.add_argument("--pythonpath")
        _, arguments = own.parse_known_args(argv[2:])
        sys.stdout.flush()
        os.execve(sys.executable, [*PROGRAM, *arguments], _environment())

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Options too are left to `actorjobs`."""
        parser.add_argument("args", nargs=REMAINDER)

    def handle(self, *args: str, **options: Any) -> None:
        """For `call_command`. The command gets a process of its own, because a worker takes over its signals and ends
        it. `CommandError` with the exit status if it fails."""
        if hasattr(mail, "outbox"):  # set by Django's test environment
            raise CommandError(
                "call_command('actorjobs') starts a process, which would use your real database and not that of the "
                "tests: use actorjobs.integrations.django.runtime.runtime, or Django's ImmediateBackend"
            )
        sys.stdout.flush()
        stdout, stderr = (subprocess.PIPE if options.get(name) else None for name in ("stdout", "stderr"))
        done = subprocess.run(
            [*PROGRAM, *args], env=_environment(), stdout=stdout, stderr=stderr, text=True, check=False
        )
        self.stdout.write(done.stdout or "", ending="")
        self.stderr.write(done.stderr or "", style_func=str, ending="")
        if done.returncode:
            raise CommandError(f"actorjobs has ended with status {done.returncode}", returncode=done.returncode)


def _environment() -> dict[str, str]:
    return os.environ | {"ACTORJOBS_APP": RUNTIME, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
