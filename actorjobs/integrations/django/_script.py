"""Repeat the setup of `manage.py` in the interpreters that `manage.py actorjobs` starts.

The command, its workers, and their spawned children inherit the script's command line in
an environment variable. Each runs the script until it reaches the management command.
"""

from __future__ import annotations

import os
import runpy
import shlex
import sys

SCRIPT_VARIABLE = "DJANGO_ACTORJOBS_SCRIPT"


class _CommandReached(BaseException):
    """The end of the script's setup, which `except Exception` must not catch."""


_is_repeating = False
_script_exit: _CommandReached | None = None
"""The traceback keeps the script's variables alive, such as weakly referenced signal receivers."""


def find_command_line() -> list[str]:
    """Return the Python arguments that repeat this `actorjobs` management command, if any."""
    if sys.argv[1:2] != ["actorjobs"]:  # A script that chooses its own commands may not be safe to repeat.
        return []
    main = sys.modules["__main__"]
    if main.__spec__ is not None and main.__spec__.name != "__main__":
        return ["-m", main.__spec__.name, *sys.argv[1:]]
    script = find_script()
    if script is None:
        return []
    if sys.argv[0] in sys.orig_argv:  # The script may have removed its own options from `sys.argv`.
        return [script, *sys.orig_argv[sys.orig_argv.index(sys.argv[0]) + 1 :]]
    return [script, *sys.argv[1:]]


def find_script() -> str | None:
    """Return the absolute path of the main script, if it is a file."""
    path: str = getattr(sys.modules["__main__"], "__file__", "")
    return os.path.abspath(path) if os.path.isfile(path) else None


def repeat_setup() -> None:
    """Run the inherited script up to the command, and leave its arguments in `sys.argv`."""
    global _is_repeating, _script_exit
    command_line = shlex.split(os.environ.get(SCRIPT_VARIABLE, ""))
    if not command_line:
        return
    _is_repeating = True
    try:
        if command_line[0] == "-m":
            sys.argv[:] = command_line[1:]
            runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
        else:
            sys.argv[:] = command_line
            runpy.run_path(sys.argv[0], run_name="__main__")
    except _CommandReached as reached:
        _script_exit = reached
    finally:
        _is_repeating = False


def stop_if_repeating() -> None:
    """Return control to `repeat_setup`, if it is running the script."""
    if _is_repeating:
        raise _CommandReached
