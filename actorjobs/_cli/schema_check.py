"""Checks the schema of a SQLite file without opening a runtime, which would upgrade it."""

from __future__ import annotations

import os
from dataclasses import dataclass

from actorjobs._cli.connection import connected_store
from actorjobs._store import NEEDED_VERSION
from actorjobs._store.backends.registry import database_path, parse_url
from actorjobs._store.sql.migrate import REVISIONS
from actorjobs.config import Settings

ADVICE = "run `actorjobs db upgrade`; a worker also upgrades a SQLite file when it opens it"


@dataclass(frozen=True, kw_only=True)
class Outdated:
    """A SQLite file with an older schema than needed; `version` is None if it has no tables of actorjobs."""

    url: str
    version: str | None

    def __str__(self) -> str:
        have = "has no tables of actorjobs yet" if self.version is None else f"is at schema version {self.version}"
        return f"{self.url} {have}, version {NEEDED_VERSION} is needed"


async def find_outdated(settings: Settings) -> Outdated | None:
    """The SQLite file if opening a runtime would upgrade it; None for other stores, which are never upgraded so."""
    url = parse_url(settings.store_url)
    path = database_path(url)
    if path is None:
        return None
    async with connected_store(settings) as store:
        version = await store.schema_version() if _exists(path) else None  # reading a missing file would create it
    if version == NEEDED_VERSION or (version is not None and version not in REVISIONS):
        return None
    return Outdated(url=url.render_as_string(), version=version)


def _exists(path: str) -> bool:
    return os.path.exists(path)
