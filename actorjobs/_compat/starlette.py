"""The internals of the routers of Starlette and FastAPI, without importing either."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any


def has_default_lifespan(router: object) -> bool:
    """Return `True` if a router calls its own `on_event` handlers, which no public API reports."""
    return _includes_default(getattr(router, "lifespan_context", None), router)


def _includes_default(lifespan: Any, router: object) -> bool:
    if lifespan.__class__.__name__ == "_DefaultLifespan":
        return lifespan._router is router
    return any(_includes_default(part, router) for part in _list_parts(lifespan))


def _list_parts(lifespan: Any) -> Iterable[object]:
    """Return the lifespans that FastAPI has combined into this one."""
    name = getattr(lifespan, "__qualname__", "")
    if name == "APIRouter._lifespan":  # FastAPI 0.170.12
        return list(lifespan.__self__._lifespan_contexts)
    if name.startswith("_merge_lifespan_context."):  # FastAPI 0.170.10 and earlier
        return inspect.getclosurevars(inspect.unwrap(lifespan)).nonlocals.values()
    return ()
