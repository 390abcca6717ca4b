"""The project that the working directory belongs to, which is the nearest one with `[tool.actorjobs]`."""

from __future__ import annotations

import os
import tomllib
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from actorjobs._support.decoding import read_settings_file
from actorjobs.errors import InvalidOption

_parse_toml = lru_cache(maxsize=4)(tomllib.loads)
"""A cached TOML parser. Without the cache, parsing dominates the time to load the settings."""


class Project(NamedTuple):
    """A `pyproject.toml`, whose path is relative to the working directory, and its table."""

    file: Path
    table: dict[str, Any]

    @property
    def is_above(self) -> bool:
        """Whether the working directory is a subdirectory of the project."""
        return self.file.parent != Path()

    def resolve_url(self, url: str) -> str:
        """Rewrite a SQLite URL that is relative to the project, so that it works from the working directory."""
        path = get_sqlite_path(url)
        if path is None or not self.is_above:
            return url
        # The result stays relative, because the project's path may have characters that are special in a URL.
        return url.strip().removesuffix(path) + os.path.join(self.file.parent, path)


def get_sqlite_path(url: str) -> str | None:
    """Return the path in the URL of a SQLite file, or `None` for any other URL."""
    scheme, _, path = url.strip().partition(":///")
    return path if scheme.partition("+")[0] == "sqlite" and path not in ("", ":memory:") else None


def find_project() -> Project | None:
    """Return the nearest `pyproject.toml` with `[tool.actorjobs]`, searching upward from the working directory.

    Raises:
        InvalidOption: A `pyproject.toml` that may have the table is unreadable or malformed.
    """
    try:
        depth = len(Path.cwd().parts)
    except FileNotFoundError:  # A deploy may have deleted the directory.
        return None
    for levels in range(depth):
        file = Path(*[".."] * levels, "pyproject.toml")
        if os.path.isfile(file) and (table := _read_table(file)) is not None:
            return Project(file, table)
    return None


def _read_table(file: Path) -> dict[str, Any] | None:
    # A file further up may be unrelated, such as a template's, and then need not be valid.
    text = read_settings_file(file, str(file), containing=b"" if file.parent == Path() else b"actorjobs")
    try:
        tools = _parse_toml(text).get("tool", {})
    except tomllib.TOMLDecodeError as error:
        raise InvalidOption(f"Cannot read {file}: {error}") from None
    try:
        table = tools.get("actorjobs")
        return None if table is None else {**table}
    except (AttributeError, TypeError):
        raise InvalidOption(f"Expected [tool.actorjobs] in {file} to be a table.") from None
