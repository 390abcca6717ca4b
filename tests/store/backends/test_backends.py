"""Database-specific code stays in its backend's directory."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import actorjobs
from actorjobs._store.backends.registry import BACKENDS, parse_url, upgrade_sql
from actorjobs.errors import InvalidOption

PACKAGE = Path(actorjobs.__file__).parent
DIRECTORIES = [path.parent for path in (PACKAGE / "_store" / "backends").glob("*/__init__.py")]
ASYNC_DRIVERS = {"aiosqlite", "asyncpg", "asyncmy"}

NAMES = {
    *ASYNC_DRIVERS,
    *(scheme for backend in BACKENDS for scheme in backend.schemes),
    *(name for backend in BACKENDS for driver in backend.external_drivers.items() for name in driver),
}
CODES: set[object] = {
    code
    for backend in BACKENDS
    for codes in vars(backend.errors).values()
    if not callable(codes) and not isinstance(codes, str)
    for code in codes
}
NAME_OR_PREFIX = re.compile(rf"({'|'.join(NAMES)})([:+]/{{0,2}})?", re.IGNORECASE)

ALLOWED = {
    # A released migration is frozen, so it cannot import the backends.
    "_store/schema/migrations/versions/20270102_initial.py": {"mariadb", "mysql", "postgresql", "sqlite"},
    "_store/schema/migrations/versions/20270105_release_0_3.py": {"mariadb", "mysql", "postgresql", "sqlite"},
    "_store/schema/migrations/versions/20270106_dashboard_forms.py": {"mariadb", "mysql", "postgresql", "sqlite"},
    # The one list of backends.
    "_store/backends/registry.py": {directory.name for directory in DIRECTORIES},
    # The public API names the drivers whose raw connections `tx=` accepts.
    "_model/transaction.py": {"asyncpg", "psycopg"},
    # An actor can hold a connection of any driver, whichever database the store uses.
    "_jobs/handler/transactions.py": {"aiosqlite", "asyncmy", "asyncpg", "psycopg", "sqlite3"},
    "_engine/rollback.py": {"sqlite3"},
    # Loading the settings must not import the store, but a project's file is relative to the project.
    "_support/project.py": {"sqlite"},
    # Django's settings hold a path for this vendor, and a host and a user for all others.
    "integrations/django/_database.py": {"postgresql", "sqlite"},
}


def find_database_references(source: str) -> Iterator[object]:
    """Yield the database names, driver names and error codes that the code uses."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Constant):
            if node.value in CODES or NAME_OR_PREFIX.fullmatch(str(node.value)):
                yield node.value
        elif isinstance(node, ast.Import | ast.ImportFrom):
            paths = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            yield from NAMES.intersection(".".join(paths).split("."))


@pytest.mark.parametrize(
    "source",
    [
        "dialect.name == 'postgresql'",
        "url.startswith('mariadb://')",
        "dialect.driver in ('asyncpg',)",
        "code == 1213",
        "from actorjobs._store.backends.sqlite.database import SqliteDatabase",
        "from sqlalchemy.dialects import mysql",
    ],
)
def test_scan_detects_database_specific_code(source: str) -> None:
    assert list(find_database_references(source))


@pytest.mark.slow
def test_only_a_backend_names_its_database() -> None:
    references = {
        path.relative_to(PACKAGE).as_posix(): set(find_database_references(path.read_text(encoding="utf-8")))
        for path in PACKAGE.rglob("*.py")
        if path.parent not in DIRECTORIES
    }
    assert {module: names for module, names in references.items() if names} == ALLOWED


@pytest.mark.slow
def test_loading_the_backends_imports_no_driver_or_dialect() -> None:
    code = "import sys, actorjobs, actorjobs._store.backends.external; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout.split()
    assert not NAMES.intersection(modules)
    assert not {f"sqlalchemy.dialects.{name}" for name in NAMES}.intersection(modules)


@pytest.mark.parametrize(
    ("scheme", "expected"),
    [
        ("sqlite", ["payload TEXT NOT", "inserted_at BIGINT", "id INTEGER NOT NULL", "WHERE batch IS NOT NULL"]),
        ("postgresql", ["payload TEXT NOT", "WITH TIME ZONE", "id BIGSERIAL", 'COLLATE "C"', "fillfactor = 70"]),
        ("mysql", ["payload LONGTEXT", "DATETIME(6)", "AUTO_INCREMENT", "ENGINE=InnoDB", "(batch, state, id);"]),
    ],
)
def test_the_schema_uses_the_types_of_its_backend(scheme: str, expected: list[str]) -> None:
    script = upgrade_sql(f"{scheme}://")
    assert [fragment for fragment in expected if fragment not in script] == []


def test_an_invalid_url_lists_every_backend() -> None:
    with pytest.raises(InvalidOption, match=r"scheme 'oracle'\. Expected sqlite:///, postgresql:// or mysql://\.$"):
        parse_url("oracle://host/database")
    with pytest.raises(InvalidOption, match=r"URL such as sqlite:///file\.db, postgresql://\S+ or mysql://\S+\.$"):
        parse_url("not a URL")
