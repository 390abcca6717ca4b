"""Check a SQLite file's schema without opening a runtime, which would upgrade it."""

from __future__ import annotations

import os
from dataclasses import dataclass

from actorjobs._cli.connection import connected_store
from actorjobs._store.backends.registry import database_path, parse_url, redact_store_url
from actorjobs._store.schema.tables import HEAD
from actorjobs._store.sql.migrate import REVISIONS
from actorjobs.config import Settings, check_store_is_intended

ADVICE = "Run `actorjobs db upgrade`, or start a worker, which upgrades a SQLite file automatically."


@dataclass(frozen=True, kw_only=True)
class Outdated:
    """A SQLite file with an outdated schema, or with none if `version` is `None`."""

    url: str
    version: str | None

    def __str__(self) -> str:
        state = "has no actorjobs tables yet" if self.version is None else f"is at schema version {self.version}"
        return f"{self.url} {state}, but version {HEAD} is required"


async def find_outdated(settings: Settings) -> Outdated | None:
    """Return the SQLite file if opening a runtime would upgrade it, otherwise `None`.

    Other databases are never upgraded automatically.

    Raises:
        InvalidOption: A broker is configured without a store.
    """
    check_store_is_intended(settings)
    url = parse_url(settings.store_url)
    path = database_path(url)
    if path is None:
        return None
    async with connected_store(settings) as store:
        # Reading a missing file would create it.
        version = await store.schema_version() if os.path.exists(path) else None  # noqa: ASYNC240
    if version == HEAD or (version is not None and version not in REVISIONS):
        return None
    return Outdated(url=redact_store_url(settings.store_url), version=version)
