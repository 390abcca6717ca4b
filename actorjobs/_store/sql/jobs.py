"""Load and save what the store records per job: its import path and its history."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache

import orjson
from pydantic import TypeAdapter, ValidationError
from sqlalchemy import Connection, bindparam, select, text, update

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.history import JobHistory
from actorjobs._store.schema.tables import jobs
from actorjobs._store.sql.dialect import Dialect

CACHE_SECONDS = 10.0

_HISTORIES = select(jobs.c.name, jobs.c.history).where(jobs.c.namespace == bindparam("namespace"))
# Claims send this statement, and their transactions accept only text.
_ALL_HISTORIES = text("SELECT name, history FROM actorjobs_jobs WHERE namespace = :namespace")


class JobHistories:
    """The jobs of this process, and their histories and import paths as last read from the store."""

    def __init__(self, namespace: str, dialect: Dialect, definitions: Mapping[str, Definition]) -> None:
        self.definitions = definitions
        self._namespace = namespace
        self._dialect = dialect
        self._loaded: dict[str, JobHistory] = {}
        self._scripts: Mapping[str, str] = {}
        self._scripts_loaded_at = -math.inf

    def get(self, job: str) -> JobHistory:
        return self._loaded.get(job) or JobHistory()

    def load(self, connection: Connection, names: Collection[str] | None = None) -> dict[str, JobHistory]:
        """Read the histories of these jobs, or of all jobs."""
        query = _ALL_HISTORIES if names is None else _HISTORIES.where(jobs.c.name.in_(names))
        rows = connection.execute(query, {"namespace": self._namespace})
        histories = {name: _parse(history) or JobHistory() for name, history in rows}
        self._loaded |= histories
        return histories

    def save(self, connection: Connection, histories: Mapping[str, JobHistory]) -> None:
        """Write histories, in name order to avoid deadlocks with other processes."""
        for name, history in sorted(histories.items()):
            script = self.definitions[name].script
            row = {"namespace": self._namespace, "name": name, "script": script or ""}
            connection.execute(self._dialect.insert_or_ignore(jobs), [row])
            statement = update(jobs).where(jobs.c.namespace == self._namespace, jobs.c.name == name)
            connection.execute(statement.values(history=orjson.dumps(history).decode()))

    def script(self, connection: Connection, job: str) -> str | None:
        """Return the import path of a handler, as this process or else the latest worker defines it."""
        definition = self.definitions.get(job)
        if definition is not None:
            return definition.script
        if time.monotonic() - self._scripts_loaded_at > CACHE_SECONDS:
            self._scripts = self._load_scripts(connection)
            self._scripts_loaded_at = time.monotonic()
        return self._scripts.get(job)

    def save_scripts(self, connection: Connection) -> None:
        """Store this process's paths, in name order to avoid deadlocks with other workers."""
        stored = self._load_scripts(connection) if self.definitions else {}
        new: list[dict[str, str]] = []
        for name, script in sorted((name, job.script) for name, job in self.definitions.items() if job.script):
            if name not in stored:
                new.append({"namespace": self._namespace, "name": name, "script": script})
            elif stored[name] != script:
                is_job = jobs.c.namespace == self._namespace, jobs.c.name == name
                connection.execute(update(jobs).where(*is_job).values(script=script))
        if new:
            connection.execute(self._dialect.insert_or_ignore(jobs), new)

    def _load_scripts(self, connection: Connection) -> dict[str, str]:
        query = select(jobs.c.name, jobs.c.script).where(jobs.c.namespace == self._namespace)
        return {row.name: row.script for row in connection.execute(query)}


@lru_cache(4096)
def _parse(text: str | None) -> JobHistory | None:
    with suppress(ValidationError):  # The next worker to start replaces a corrupt history.
        return TypeAdapter(JobHistory).validate_json(text) if text else None
    return None
