"""Hide the actorjobs tables from Alembic's autogenerate."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

__all__ = ["include_name"]


def include_name(name: str | None, type_: str, parent_names: Mapping[str, Any]) -> bool:
    """Exclude the actorjobs tables, so that autogenerate does not drop them.

    The Alembic plugin of actorjobs does this automatically. Pass this function to
    `context.configure(include_name=...)` in `env.py` only if the plugin isn't loaded,
    as in a frozen application without package metadata.

    Args:
        name: The name of the database object.
        type_: The kind of object, such as `"table"` or `"index"`.
        parent_names: The names of the object's parents, such as `table_name`.

    Returns:
        `False` for an actorjobs table or an object in such a table, otherwise `True`.
    """
    table = name if type_ == "table" else parent_names.get("table_name")
    return not (table or "").startswith("actorjobs_")
