"""Finds the tenant of a request with a function of the application."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import TypeVar

from actorjobs._jobs.options.spec import check_tenant

R = TypeVar("R")

Resolve = Callable[[R], str | Awaitable[str | None] | None]
"""Returns the tenant of a request or None. It runs on the event loop, so use `async def` if it has to wait."""


async def resolve_tenant(request: R, resolve: Resolve[R]) -> str | None:
    """The tenant of this request. `InvalidOption` for an invalid name."""
    found = resolve(request)
    name = await found if isawaitable(found) else found
    return None if name is None else check_tenant(name)
