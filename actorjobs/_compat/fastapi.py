"""The internals of FastAPI, which cannot resolve dependencies outside a request."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

EXIT_STACK_KEY: Final = "fastapi_middleware_astack"
"""The key in the ASGI scope under which a route requires an `AsyncExitStack`."""


def find_request_parameters(route: Any) -> set[str]:
    """Return the names and aliases of the query and body parameters of a route's dependencies."""
    return set(_walk_parameters(route.dependant))


def _walk_parameters(dependant: Any) -> Iterator[str]:
    for field in (*dependant.query_params, *dependant.body_params):
        yield from (field.name, field.alias)
    for dependency in dependant.dependencies:
        yield from _walk_parameters(dependency)
