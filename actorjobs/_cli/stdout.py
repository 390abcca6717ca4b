"""Standard output that raises `OutputFailed` instead of `OSError`, which Typer and Rich would handle themselves."""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, TextIO, cast


class OutputFailed(Exception):
    """Standard output cannot be written: the disk is full, or the reader of the pipe has ended."""

    def __init__(self, cause: OSError) -> None:
        super().__init__(str(cause))
        self.cause = cause


class _Stream:
    """Another stream, with `OutputFailed` in place of `OSError`."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        try:
            return self._stream.write(text)
        except OSError as error:
            raise OutputFailed(error) from None

    def flush(self) -> None:
        try:
            self._stream.flush()
        except OSError as error:
            raise OutputFailed(error) from None


@contextmanager
def checked_stdout() -> Generator[None]:
    """Raise `OutputFailed` for anything in this block that cannot be written."""
    stdout = sys.stdout
    stream = _Stream(stdout)
    sys.stdout = cast("TextIO", stream)
    try:
        yield
    finally:
        sys.stdout = stdout
        stream.flush()
