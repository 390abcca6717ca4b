"""Derive `Run.script`, which would be the same text in every row of a job."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping

from sqlalchemy import Connection, select

from actorjobs._jobs import Definition
from actorjobs._store.schema.tables import workers
from actorjobs._store.sql.rows import parse_worker_metadata

CACHE_SECONDS = 10.0
MAX_WORKERS = 100
"""The number of workers whose metadata is searched, newest first."""


class ScriptResolver:
    """The import paths of handlers, as this process or else the workers define them."""

    def __init__(self, namespace: str) -> None:
        self.definitions: Mapping[str, Definition] = {}
        """The jobs that this process has registered, by name."""
        query = select(workers.c.metadata).where(workers.c.namespace == namespace)
        self._query = query.order_by(workers.c.started_at.desc()).limit(MAX_WORKERS)
        self._reported: dict[str, str] = {}
        self._loaded_at = -math.inf

    def resolve(self, connection: Connection, job: str) -> str | None:
        definition = self.definitions.get(job)
        if definition is not None:
            return definition.script
        if time.monotonic() - self._loaded_at > CACHE_SECONDS:
            self._loaded_at = time.monotonic()
            for text in reversed(connection.execute(self._query).scalars().all()):
                if (metadata := parse_worker_metadata(text)) is not None:
                    self._reported.update(metadata.scripts)
        return self._reported.get(job)
