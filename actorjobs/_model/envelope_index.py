"""The index of the envelope that an error of a bulk dispatch is about."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

_ATTRIBUTE: Final = "_envelope_index"


def add_index(error: Exception, index: int) -> Exception:
    """Record the index on the error, start its message with it, and return the error."""
    vars(error)[_ATTRIBUTE] = index
    error.args = (f"Envelope {index}: {error}",)
    return error


def replace_index(error: Exception, describe: Callable[[int], str]) -> None:
    """Start the error's message with the caller's name for the envelope, if it has an index."""
    index = vars(error).pop(_ATTRIBUTE, None)
    if index is not None:
        error.args = (describe(index) + str(error).removeprefix(f"Envelope {index}"),)
