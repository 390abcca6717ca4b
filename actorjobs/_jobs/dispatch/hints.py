"""Advice for callers who use the dispatch method of another task queue."""

from __future__ import annotations

from typing import Any, cast

FOREIGN_METHODS = ("delay", "apply_async", "send", "defer", "enqueue")


def add_dispatch_hints(cls: type) -> None:
    """Make the foreign methods raise an `AttributeError` that says what to call."""
    for name in FOREIGN_METHODS:
        setattr(cls, name, _Hint(cls, name))


class _Hint:
    """A descriptor, because `__getattr__` would need a metaclass for class-based jobs."""

    def __init__(self, cls: type, name: str) -> None:
        self._cls: Any = cls
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        target = owner if instance is None else instance
        inherited = cast("object", super(self._cls, target))
        try:
            return getattr(inherited, self._name)  # A mixin may define the name.
        except AttributeError:
            job = getattr(target, "__name__", "job")
            raise AttributeError(
                f"Jobs have no {self._name}() method. Call `await {job}.dispatch(...)`, or `{job}.dispatch_sync(...)` "
                f"in synchronous code. Set options first, as in `{job}.options(delay=60).dispatch(...)`."
            ) from None
