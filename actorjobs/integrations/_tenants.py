"""Resolve a request's tenant with an application-supplied function."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import TypeVar

from actorjobs._jobs.options.spec import check_tenant
from actorjobs._support.validation import Tenant

R = TypeVar("R")

RESOLVE_USAGE = "Pass `resolve=lambda request: ...`, a function that returns the authenticated user's tenant."

Resolve = Callable[[R], Tenant | Awaitable[Tenant | None] | None]
"""A function that returns a request's tenant (a string, an integer, or a UUID), or `None`.

It runs on the event loop, so use `async def` if it performs I/O.
"""


def check_resolver(resolve: object) -> None:
    """Raise `TypeError` if `resolve` is not a function, such as the name of a header."""
    if not callable(resolve):
        raise TypeError(f"Expected resolve to be a function, got a {type(resolve).__name__}. {RESOLVE_USAGE}")


async def resolve_tenant(request: R, resolve: Resolve[R]) -> str | None:
    """Return the request's tenant, or `None`.

    Raises:
        InvalidOption: The tenant name is invalid.
    """
    result = resolve(request)
    name = await result if isawaitable(result) else result
    return None if name is None else check_tenant(name)
