"""The internals of the routers of Starlette and FastAPI, without importing either."""

from __future__ import annotations

import inspect
from typing import Any


def has_default_lifespan(router: object) -> bool:
    """Return `True` if a router calls its own `on_event` handlers, which no public API reports."""
    return _includes_default(getattr(router, "lifespan_context", None), router)


def _includes_default(lifespan: Any, router: object) -> bool:
    if getattr(lifespan, "__qualname__", "").startswith("_merge_lifespan_context."):
        parts = inspect.getclosurevars(inspect.unwrap(lifespan)).nonlocals.values()
        return any(_includes_default(part, router) for part in parts)
    return lifespan.__class__.__name__ == "_DefaultLifespan" and lifespan._router is router
