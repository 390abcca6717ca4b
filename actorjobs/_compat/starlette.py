"""The internals of the routers of Starlette and FastAPI, without importing either."""

from __future__ import annotations

import inspect
from typing import Any


def has_default_lifespan(router: object) -> bool:
    """Return `True` if a router calls its own `on_event` handlers, which no public API reports."""
    lifespan: Any = getattr(router, "lifespan_context", None)
    while getattr(lifespan, "__qualname__", "").startswith("_merge_lifespan_context."):  # From `include_router`.
        lifespan = inspect.getclosurevars(inspect.unwrap(lifespan)).nonlocals["original_context"]
    return lifespan.__class__.__name__ == "_DefaultLifespan"
