"""The migrations create exactly the tables that the code declares."""

from __future__ import annotations

import ast
import inspect
from functools import partial
from typing import Any

import pytest
from alembic.script import ScriptDirectory

from actorjobs._store.schema import tables
from actorjobs._store.sql.migrate import MIGRATIONS, REVISIONS, upgrade
from tests.conftest import DATABASES, require_server_url
from tests.project.compatibility.schemas import MYSQL_COLUMNS, build_schema, create_declared

DRIFT = {
    "actorjobs_jobs.owner": (
        'Column("script", LongText, nullable=False),',
        'Column("script", LongText, nullable=False), Column("owner", LongText),',
    ),
    "actorjobs_queues.reconciler": ('Column("reconciler", ShortText(36)),', ""),
    "actorjobs_workers.host": ('"host", ShortText(255)', '"host", ShortText(300)'),
    "actorjobs_workers.pid": ('"pid", Integer, nullable=False', '"pid", Integer'),
    "actorjobs_schedules.missed": (
        '"missed", Integer, nullable=False, server_default="0"',
        '"missed", Integer, nullable=False, server_default="1"',
    ),
    "actorjobs_backlog": ('"waiting", BigInteger, nullable=False', '"waiting", BigInteger, primary_key=True'),
    "actorjobs_events_run": ('"actorjobs_events_run", "run_id", "id"', '"actorjobs_events_run", "id", "run_id"'),
    "actorjobs_waits_state": ('"actorjobs_waits_state", "state"', '"actorjobs_waits_state", "state", unique=True'),
    "actorjobs_runs_parent": (
        'where="parent IS NOT NULL"',
        'where="parent IS NULL"',
    ),
}
"""Edits to `tables.py`, by the object that each one affects."""


@pytest.fixture(params=["sqlite", *DATABASES])
def schema_server(request: pytest.FixtureRequest) -> str:
    """Return `sqlite`, which needs no server, and then the URL of each database server."""
    return "sqlite" if request.param == "sqlite" else require_server_url(request.param)


@pytest.mark.quick_everywhere
async def test_migrations_create_the_declared_tables(schema_server: str) -> None:
    migrated = await build_schema(schema_server, upgrade)
    declared = await build_schema(schema_server, partial(create_declared, tables.metadata))
    assert migrated == declared, "A change to tables.py needs a new migration. See docs/dev/compatibility.md."


async def test_changes_without_a_migration_are_detected(schema_server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MYSQL_COLUMNS, "actorjobs_runs_parent", ("parent", "state"))
    source = inspect.getsource(tables)
    for old, new in DRIFT.values():
        assert source.count(old) == 1
        source = source.replace(old, new)
    edited: dict[str, Any] = {}
    exec(source, edited)
    migrated = await build_schema(schema_server, upgrade)
    declared = await build_schema(schema_server, partial(create_declared, edited["metadata"]))
    assert {line.partition(":")[0] for line in migrated ^ declared} == DRIFT.keys()


def test_migrations_import_nothing_from_the_package() -> None:
    imported = {
        node.module or "" if isinstance(node, ast.ImportFrom) else alias.name
        for path in (MIGRATIONS / "versions").glob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    }
    assert "sqlalchemy" in imported
    assert [name for name in imported if name.startswith("actorjobs")] == []


def test_every_migration_is_registered() -> None:
    newest_first = [script.revision for script in ScriptDirectory(str(MIGRATIONS)).walk_revisions()]
    assert tuple(reversed(newest_first)) == REVISIONS
    assert newest_first[0] == tables.HEAD
