"""Flush the open files of a process, and copy its environment to another."""

from __future__ import annotations

import gc
import os
import sys
import weakref
from collections.abc import Mapping
from contextlib import suppress
from io import BufferedRandom, BufferedWriter, TextIOWrapper
from typing import IO, Any

from actorjobs._support import platform

_open_files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
"""The files that `flush_files` has found. The collector cannot list them once frozen."""


def flush_files() -> None:
    """Flush the open files of Python and of the C library, without unfreezing objects."""
    _open_files.update(obj for obj in gc.get_objects() if type(obj) in (TextIOWrapper, BufferedWriter, BufferedRandom))
    for file in (*_open_files, sys.stdout, sys.stderr):
        with suppress(Exception):  # The file is closed or not writable, or the application has replaced it.
            file.flush()
    platform.flush_c_streams()


def capture_environment() -> dict[str, Any]:
    """Return the variables and the working directory as JSON."""
    directory = None
    with suppress(OSError):  # The directory has been deleted.
        directory = _to_json(os.getcwd())
    variables = {_to_json(name): _to_json(value) for name, value in os.environ.copy().items()}
    return {"variables": variables, "directory": directory}


def restore_environment(captured: Mapping[str, Any]) -> None:
    """Adopt the result of `capture_environment`, as a spawned process would inherit it."""
    os.environ.clear()
    for name, value in captured["variables"].items():
        with suppress(OSError, ValueError):  # A process can inherit a name that it cannot set.
            os.environ[_from_json(name)] = _from_json(value)
    if captured["directory"] is not None:
        with suppress(OSError):
            os.chdir(_from_json(captured["directory"]))


def _to_json(text: str) -> str:
    """Make undecodable bytes safe for JSON. Latin-1 preserves any bytes."""
    return os.fsencode(text).decode("latin-1")


def _from_json(text: str) -> str:
    return os.fsdecode(text.encode("latin-1"))
