"""For applications whose own migrations are in the same database."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["include_name"]


def include_name(name: str | None, type_: str, parent_names: Mapping[str, Any]) -> bool:
    """False for the tables of actorjobs. Pass it to `context.configure(include_name=...)` in Alembic's `env.py`: then
    `alembic revision --autogenerate` does not want to drop them."""
    table = name if type_ == "table" else parent_names.get("table_name")
    return not (table or "").startswith("actorjobs_")
