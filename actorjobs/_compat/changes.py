"""Report that a library's internals have changed."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache, wraps
from typing import ParamSpec, TypeVar, cast

P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger("actorjobs.runtime")


@cache
def warn_incompatible(library: str, consequence: str) -> None:
    """Log, once per process, what no longer works with the installed library."""
    logger.warning("Unsupported version of %s: %s. Upgrade actorjobs, or downgrade %s.", library, consequence, library)


def fallback(default: object, library: str, consequence: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """Make a function warn and return `default` if an internal that it uses is gone."""

    def decorate(function: Callable[P, T]) -> Callable[P, T]:
        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            try:
                return function(*args, **kwargs)
            except (AttributeError, ImportError, TypeError):
                warn_incompatible(library, consequence)
                return cast("T", default)

        return call

    return decorate
