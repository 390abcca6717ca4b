"""Trace the error that ended a handler back to the operations that caused it."""

from __future__ import annotations

from collections.abc import Collection
from typing import cast

from actorjobs._jobs.durable.branches import Branch


class Failures:
    """The errors that operations have raised in one call of the handler."""

    def __init__(self) -> None:
        self._errors: dict[str, BaseException] = {}
        self._siblings: dict[int, list[BaseException]] = {}

    def record(self, name: str, error: BaseException, branch: Branch) -> BaseException:
        """Remember the error that an entry is about to raise, and return it."""
        self._errors[name] = error
        branch.setbacks.add(name)
        return error

    def join(self, errors: list[BaseException]) -> None:
        """Treat the errors of all branches as raised along with the first."""
        self._siblings.setdefault(id(errors[0]), []).extend(errors)

    def find_raised(self, error: BaseException, *, explicit: bool = False) -> set[str]:
        """Return the entries that caused an error. A failed fallback hides the failure before it.

        With `explicit`, omit the failures that were merely being handled when the error was raised.
        """
        names = {id(failure): name for name, failure in self._errors.items()}
        return {names[key] for key in self.trace(error, stop_at=names, explicit=explicit) if key in names}

    def trace(self, error: BaseException | None, stop_at: Collection[int] = (), *, explicit: bool = False) -> set[int]:
        """Return the IDs of an error and of the errors that led to it."""
        seen: set[int] = set()
        queue = [error]
        while queue:
            error = queue.pop()
            if error is None or id(error) in seen:
                continue
            seen.add(id(error))
            queue += self._siblings.get(id(error), ())
            if id(error) not in stop_at:
                queue += (error.__cause__, None if explicit else error.__context__)
            if isinstance(error, BaseExceptionGroup):
                queue += cast("BaseExceptionGroup[BaseException]", error).exceptions
        return seen
