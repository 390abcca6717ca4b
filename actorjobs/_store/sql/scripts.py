"""Derive `Run.script`, which would be the same text in every row of a job."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping

from sqlalchemy import Connection, select, update

from actorjobs._jobs import Definition
from actorjobs._store.schema.tables import jobs
from actorjobs._store.sql.dialect import Dialect

CACHE_SECONDS = 10.0


class ScriptResolver:
    """The import paths of handlers, as this process or else the latest worker defines them."""

    def __init__(self, namespace: str, dialect: Dialect) -> None:
        self.definitions: Mapping[str, Definition] = {}
        """The jobs that this process has registered, by name."""
        self._namespace = namespace
        self._dialect = dialect
        self._stored: Mapping[str, str] = {}
        self._loaded_at = -math.inf

    def resolve(self, connection: Connection, job: str) -> str | None:
        definition = self.definitions.get(job)
        if definition is not None:
            return definition.script
        if time.monotonic() - self._loaded_at > CACHE_SECONDS:
            self._stored = self._load(connection)
            self._loaded_at = time.monotonic()
        return self._stored.get(job)

    def save(self, connection: Connection) -> None:
        """Store this process's paths, in name order to avoid deadlocks with other workers."""
        stored = self._load(connection) if self.definitions else {}
        new: list[dict[str, str]] = []
        for name, script in sorted((name, job.script) for name, job in self.definitions.items() if job.script):
            if name not in stored:
                new.append({"namespace": self._namespace, "name": name, "script": script})
            elif stored[name] != script:
                is_job = jobs.c.namespace == self._namespace, jobs.c.name == name
                connection.execute(update(jobs).where(*is_job).values(script=script))
        if new:
            connection.execute(self._dialect.insert_or_ignore(jobs), new)

    def _load(self, connection: Connection) -> dict[str, str]:
        query = select(jobs.c.name, jobs.c.script).where(jobs.c.namespace == self._namespace)
        return {row.name: row.script for row in connection.execute(query)}
