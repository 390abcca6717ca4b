"""Recognize the rollbacks of a handler, so that a cancellation lets them finish.

A rollback begins with a compensation. If the handler is handling an error at that point,
the rollback lasts until that `except` or `finally` block ends. Otherwise, it lasts until
the next ordinary step. Nothing is stored, because every call of the handler replays it.
"""

from __future__ import annotations

from actorjobs._jobs.durable.branches import Branch
from actorjobs._jobs.durable.failures import Failures
from actorjobs.errors import Fail


class Rollbacks:
    """The operations with which one call of the handler has responded to errors."""

    def __init__(self) -> None:
        self._causes: dict[int, BaseException] = {}
        """The errors that have led to a compensation, by ID."""
        self._cleanup: dict[str, BaseException] = {}
        """The error that was being handled at each other operation, by entry name."""
        self.interrupted: dict[str, set[str]] = {}
        """The failed entries that were being handled at each operation that received the cancellation."""

    def reach(self, name: str, branch: Branch, *, is_step: bool, is_compensation: bool) -> None:
        """Handle a branch's arrival at an operation."""
        error = branch.handled_error
        if is_step:
            branch.is_undoing = is_compensation and error is None
        if error is None:
            return
        if is_compensation:
            self._causes[id(error)] = error
        else:
            self._cleanup[name] = error

    def is_in_progress(self, branch: Branch) -> bool:
        return branch.is_undoing or self._follows_cause(branch.handled_error, explicit=False)

    def is_completed_by(self, error: BaseException, root: Branch) -> bool:
        """Return whether the handler's error is the intended end of a rollback, and not a bug in it."""
        if isinstance(error, Fail):
            return root.is_undoing or self._follows_cause(error, explicit=False)
        return self._follows_cause(error, explicit=True)

    def find_cleanup(self, errors: set[int]) -> set[str]:
        """Return the operations other than compensations that responded to the errors with these IDs."""
        return {name for name, error in self._cleanup.items() if id(error) in errors}

    def _follows_cause(self, error: BaseException | None, *, explicit: bool) -> bool:
        # A new `Failures` knows no siblings, whose rollbacks say nothing about this error.
        return not Failures().trace(error, explicit=explicit).isdisjoint(self._causes)
