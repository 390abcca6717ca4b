"""Track whether this is a worker's child process, and restrict runtimes in it."""

from __future__ import annotations

from actorjobs.errors import InvalidOption

_is_child = False
_is_importing = False


def enter_child() -> None:
    global _is_child, _is_importing
    _is_child = True
    _is_importing = True


def is_child() -> bool:
    return _is_child


def finish_imports() -> None:
    global _is_importing
    _is_importing = False


def forbid_runtime_in_child(*, pools: bool) -> None:
    """Prevent a child process from opening its own copy of the worker's runtime.

    Raises:
        InvalidOption: This is a child process, and either the runtime has pools or the
            child is still importing the application.
    """
    if _is_child and _is_importing:
        raise InvalidOption(
            "The main script opened a runtime while a child process was importing it to find its handlers. "
            'Guard that code with `if __name__ == "__main__":`.'
        )
    if _is_child and pools:
        raise InvalidOption("A child process cannot start its own pools, because it only performs runs for its worker.")
