"""Run `actorjobs` commands for a Django project through `manage.py actorjobs`."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from argparse import REMAINDER, ArgumentParser
from collections.abc import Sequence
from typing import Any

from django.core import mail
from django.core.management.base import BaseCommand, CommandError

from actorjobs._support import platform
from actorjobs._support.greenlets import is_gevent_patched
from actorjobs.integrations.django._script import SCRIPT_VARIABLE, find_command_line, find_script, stop_if_repeating

RUNTIME = "actorjobs.integrations.django.main:runtime"
PROGRAM = ("-m", "actorjobs")


class Command(BaseCommand):
    """A management command that delegates to the `actorjobs` command.

    It replaces the current process, so the worker handles signals and sets the exit
    code.
    """

    help = "Run an actorjobs command, such as worker or dashboard. List them with `manage.py actorjobs --help`."

    def run_from_argv(self, argv: Sequence[str]) -> None:
        """Execute `actorjobs` without the options that `manage.py` has already applied."""
        stop_if_repeating()
        parser = ArgumentParser(add_help=False, allow_abbrev=False)
        parser.add_argument("--settings")
        parser.add_argument("--pythonpath")
        _, arguments = parser.parse_known_args(argv[2:])
        sys.stdout.flush()
        environment = _environment() | self._pass_script(find_command_line())
        platform.exec_python([*PROGRAM, *arguments], environment)

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Pass all arguments, including options, through to `actorjobs`."""
        parser.add_argument("args", nargs=REMAINDER)

    def handle(self, *args: str, **options: Any) -> None:
        """Run the command in a subprocess, on behalf of `call_command`.

        A worker takes over signal handling and exits its process, so it cannot share
        the caller's process.

        Raises:
            CommandError: The command failed, or was called from a Django test.
        """
        stop_if_repeating()  # A call in `manage.py` itself would otherwise start processes forever.
        if hasattr(mail, "outbox"):  # Django's test environment sets this attribute.
            raise CommandError(
                "call_command('actorjobs') starts a subprocess, which would use your real database instead of the test "
                "database. Use actorjobs.integrations.django.runtime.runtime or Django's ImmediateBackend."
            )
        environment = _environment()
        script = find_script()
        if script is not None and os.path.basename(script) == "manage.py":  # A server must not start again.
            command_line = [script, "actorjobs", *args]
            if settings_module := os.environ.get("DJANGO_SETTINGS_MODULE"):  # The script may overwrite the variable.
                command_line.append(f"--settings={settings_module}")
            environment |= self._pass_script(command_line)
        sys.stdout.flush()
        stdout, stderr = (subprocess.PIPE if options.get(name) else None for name in ("stdout", "stderr"))
        process = subprocess.run(
            [sys.executable, *PROGRAM, *args],
            env=environment,
            stdout=stdout,
            stderr=stderr,
            text=True,
            encoding=platform.OUTPUT_ENCODING,
            check=False,
        )
        self.stdout.write(process.stdout or "", ending="")
        self.stderr.write(process.stderr or "", style_func=str, ending="")
        if process.returncode:
            raise CommandError(f"actorjobs exited with status {process.returncode}.", returncode=process.returncode)

    def _pass_script(self, command_line: list[str]) -> dict[str, str]:
        """Return the environment variable that makes the new interpreter repeat the script."""
        if command_line and is_gevent_patched():
            self.stderr.write(
                "Skipping the setup in manage.py, because workers do not support gevent. "
                "To keep the rest of it, do not monkey-patch for this command."
            )
            return {SCRIPT_VARIABLE: ""}
        return {SCRIPT_VARIABLE: shlex.join(command_line)}


def _environment() -> dict[str, str]:
    return os.environ | {"ACTORJOBS_APP": RUNTIME, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
