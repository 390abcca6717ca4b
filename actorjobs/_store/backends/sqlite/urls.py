"""Helpers for SQLite URLs."""

from __future__ import annotations

from sqlalchemy.engine import URL


def is_in_memory(url: URL) -> bool:
    return url.database in (None, "", ":memory:")


def database_path(url: URL) -> str | None:
    """Return the path of the database file, or `None` for an in-memory database."""
    return None if is_in_memory(url) else url.database
