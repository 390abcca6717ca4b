"""Load and save what the store records per job: its import path and its parameters' defaults."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass

import orjson
from sqlalchemy import Connection, update

from actorjobs._jobs.definition import Definition
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import jobs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.dialect import Dialect

CACHE_SECONDS = 10.0


@dataclass(frozen=True)
class _JobHistory(TypedRow):
    name: str
    history: str | None


@dataclass(frozen=True)
class _JobScript(TypedRow):
    name: str
    script: str


_HISTORIES = _JobHistory.select(jobs)
_SCRIPTS = _JobScript.select(jobs)


class JobRecords:
    """The jobs of this process, and what other processes have recorded about theirs."""

    def __init__(self, namespace: str, dialect: Dialect, definitions: Mapping[str, Definition]) -> None:
        self.definitions = definitions
        self._namespace = namespace
        self._dialect = dialect
        self._scripts: Mapping[str, str] = {}
        self._scripts_loaded_at = -math.inf

    def load_defaults(self, connection: Connection, names: Collection[str]) -> dict[str, dict[str, str]]:
        """Return what `merge_defaults` has collected from all releases of each job."""
        query = _HISTORIES.where(jobs.c.namespace == self._namespace, among(jobs.c.name, names))
        rows = _JobHistory.read_all(connection.execute(query).mappings())
        stored = {row.name: row.history for row in rows}
        return {name: _parse_defaults(stored.get(name)) for name in names}

    def save_defaults(self, connection: Connection, changes: Mapping[str, Mapping[str, str]]) -> None:
        """Write defaults, in name order to avoid deadlocks with other processes."""
        for name, defaults in sorted(changes.items()):
            script = self.definitions[name].script
            row = {"namespace": self._namespace, "name": name, "script": script or ""}
            connection.execute(self._dialect.insert_or_ignore(jobs), [row])
            statement = update(jobs).where(jobs.c.namespace == self._namespace, jobs.c.name == name)
            connection.execute(statement.values(history=orjson.dumps({"defaults": defaults}).decode()))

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
        if not self.definitions:
            return
        stored = self._load_scripts(connection)
        scripts = {name: job.script for name, job in self.definitions.items() if job.script}
        new: list[dict[str, str]] = []
        for name, script in sorted(scripts.items()):
            if name not in stored:
                new.append({"namespace": self._namespace, "name": name, "script": script})
            elif stored[name] != script:
                is_job = jobs.c.namespace == self._namespace, jobs.c.name == name
                connection.execute(update(jobs).where(*is_job).values(script=script))
        if new:
            connection.execute(self._dialect.insert_or_ignore(jobs), new)

    def _load_scripts(self, connection: Connection) -> dict[str, str]:
        query = _SCRIPTS.where(jobs.c.namespace == self._namespace)
        rows = _JobScript.read_all(connection.execute(query).mappings())
        return {row.name: row.script for row in rows}


def _parse_defaults(history: str | None) -> dict[str, str]:
    try:
        return dict(orjson.loads(history or "")["defaults"])
    except (KeyError, TypeError, ValueError):  # The next worker to start replaces a corrupt history.
        return {}
