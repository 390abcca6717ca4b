"""The mark of an operation on the caller's own work, which the default rule allows for any tenant.

A handle that a dispatch has returned sets the mark during each of its calls. The mark
therefore also covers the runs that the call follows, such as successors and children.
The dashboard sets it too, because it scopes its own users. A policy ignores it.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import NamedTuple, TypeVar

from actorjobs._support.lifetime import Lifetime, current_lifetime

T = TypeVar("T")


class _Mark(NamedTuple):
    lifetime: Lifetime | None
    """The attempt that set the mark. A handler that the operation performs inline must not inherit it."""


_mark: ContextVar[_Mark | None] = ContextVar("actorjobs_own_work", default=None)


def is_own_work() -> bool:
    """Return `True` during an operation on the caller's own work."""
    mark = _mark.get()
    return mark is not None and mark.lifetime is current_lifetime.get()


@contextmanager
def marking_own_work(own: bool) -> Generator[None]:
    """Set or clear the mark for the duration of a block."""
    token = _mark.set(_Mark(current_lifetime.get()) if own else None)
    try:
        yield
    finally:
        with suppress(ValueError):  # The garbage collector closes an abandoned wait in another context.
            _mark.reset(token)


async def iterate_own_work(items: AsyncIterator[T]) -> AsyncIterator[T]:
    """Set the mark while each item is fetched, but not while the caller handles it."""
    try:
        while True:
            with marking_own_work(True):
                try:
                    item = await anext(items)
                except StopAsyncIteration:
                    return
            yield item
    finally:
        if isinstance(items, AsyncGenerator):
            await items.aclose()
