"""Reads that must not trust a lagging standby."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy.dialects import postgresql

from actorjobs._store.execution.fresh_reads import read_claimed
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.run_types import RunStatus


class SplittingProxy:
    """A connection that sends only locking reads to the primary. Each server maps run IDs to attempts."""

    def __init__(self, standby: Mapping[str, int], primary: Mapping[str, int]) -> None:
        self.locked: list[str] = []
        self._standby = standby
        self._primary = primary
        self._rows: list[Values] = []

    def execute(self, statement: Any, parameters: Values) -> SplittingProxy:
        server = self._standby
        if "FOR UPDATE" in str(statement.compile(dialect=postgresql.dialect())):
            server = self._primary
            self.locked += parameters["ids"]
        self._rows = [{"id": id, "state": "running", "attempt": server[id]} for id in parameters["ids"] if id in server]
        return self

    def mappings(self) -> SplittingProxy:
        return self

    def all(self) -> list[Values]:
        return self._rows


def test_only_stale_and_missing_rows_are_read_again_from_the_primary() -> None:
    standby = {"current": 2, "newer": 3, "lagging": 1, "rolled back": 1}
    proxy: Any = SplittingProxy(standby, primary={**standby, "lagging": 2, "new": 2})
    claimed = dict.fromkeys([*standby, "new", "deleted"], 2)
    rows = read_claimed(proxy, RunStatus.select(runs), RunStatus.read, claimed)
    assert sorted((row.id, row.attempt) for row in rows) == [("current", 2), ("lagging", 2), ("new", 2), ("newer", 3)]
    assert sorted(proxy.locked) == ["deleted", "lagging", "new", "rolled back"]
