"""Wrap standard output so that write errors reach `main`.

Typer and Rich handle `OSError` themselves, so the wrapper raises `OutputFailed`.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import contextmanager, redirect_stdout
from typing import Any, TextIO, cast


class OutputFailed(Exception):
    """A failed write to standard output, such as a full disk or a closed pipe."""

    def __init__(self, cause: OSError) -> None:
        super().__init__(str(cause))
        self.cause = cause


class _Stream:
    """A stream wrapper that converts `OSError` to `OutputFailed`."""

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
    """Raise `OutputFailed` if a write to standard output fails inside the block."""
    stream = _Stream(sys.stdout)
    try:
        with redirect_stdout(cast("TextIO", stream)):
            yield
    finally:
        stream.flush()
