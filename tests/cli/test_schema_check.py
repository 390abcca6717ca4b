"""Tests that commands do not migrate an outdated SQLite file unless they should."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from sqlalchemy import NullPool, create_engine

from actorjobs._store.sql.migrate import REVISIONS, current_version, upgrade
from tests.cli.conftest import Cli
from tests.project.compatibility.next_release import add_next_migration
from tests.store.databases import create_incompatible_file


def create_database(version: str | None, directory: Path) -> str:
    url = f"sqlite:///{directory}/old.db"
    if version is not None:
        with create_engine(url, poolclass=NullPool).begin() as connection:
            upgrade(connection, version)
    return url


def read_version(url: str) -> str | None:
    with create_engine(url, poolclass=NullPool).connect() as connection:
        return current_version(connection)


@pytest.mark.slow
@pytest.mark.parametrize("version", [None, *REVISIONS])
def test_diagnostic_commands_do_not_migrate(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str | None
) -> None:
    url = create_database(version, tmp_path)
    add_next_migration(tmp_path, monkeypatch)
    monkeypatch.setenv("ACTORJOBS_STORE_URL", url)
    status, output, _ = cli("doctor", "--json")
    settings, store = json.loads(output)["findings"]
    assert (status, settings["level"], store["level"]) == (0, "ok", "warning")
    assert (version or "no actorjobs tables") in store["message"]
    assert "actorjobs db upgrade" in store["advice"]
    assert cli("doctor", "--repair")[0] == 0
    status, output, errors = cli("check")
    assert (status, "Settings are valid" in output, "actorjobs db upgrade" in errors) == (0, True, True)
    assert cli("check", "--against-pending")[0] == (1 if version else 0)
    assert (tmp_path / "old.db").exists() == (version is not None)
    status, _, errors = cli("db", "check")
    assert (status, "Run `actorjobs db upgrade" in errors) == (1, True)
    assert read_version(url) == version
    assert cli("db", "upgrade")[0] == 0
    assert cli("doctor")[0] == 0
    assert cli("check", "--against-pending")[0] == 0


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["db upgrade", "db check", "worker --burst", "runs list", "check", "doctor"])
def test_incompatible_schema_is_rejected_and_left_unchanged(
    cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    path = tmp_path / "old.db"
    monkeypatch.setenv("ACTORJOBS_STORE_URL", create_incompatible_file(path))
    before = path.read_bytes()
    status, output, errors = cli(*command.split())
    assert status == 1
    assert "version 99990101, which no longer supports it" in output + errors
    assert path.read_bytes() == before


@pytest.mark.slow
def test_doctor_prints_only_the_public_fields(cli: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_STORE_URL", create_database(REVISIONS[-1], tmp_path))
    _, output, _ = cli("doctor", "--json")
    assert {tuple(finding) for finding in json.loads(output)["findings"]} == {("check", "level", "message", "advice")}
