"""Tests for the sources of settings."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._cli.app_loader import load_app
from actorjobs.config import DEFAULT_STORE, check_store_is_intended, load_settings
from actorjobs.errors import InvalidOption

URL = "postgresql://shop:only-in-the-file@db/shop"


@pytest.mark.parametrize("name", ["store_url", "broker_url"])
def test_url_is_read_from_a_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, name: str
) -> None:
    (tmp_path / "url").write_text(f"{URL}\n")
    monkeypatch.setenv(f"ACTORJOBS_{name.upper()}", "the default of an image")
    monkeypatch.setenv(f"ACTORJOBS_{name.upper()}_FILE", str(tmp_path / "url"))
    assert getattr(load_settings(), name) == URL
    assert getattr(load_settings(**{name: "from code"}), name) == "from code"
    assert URL not in os.environ.values()  # Child processes inherit the environment.
    assert "Did you mean" not in caplog.text


def test_empty_file_path_does_not_disable_encryption(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_ENCRYPTION_KEYS_FILE", "")
    with pytest.raises(InvalidOption, match="ACTORJOBS_ENCRYPTION_KEYS_FILE to be a file path, got an empty string"):
        load_settings()


@pytest.mark.parametrize("content", [None, b"", b"\xff", f"{URL}\n{URL}".encode()])
def test_invalid_file_error_hides_path_and_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes | None
) -> None:
    (tmp_path / "url").write_bytes(content or b"")
    monkeypatch.setenv("ACTORJOBS_STORE_URL_FILE", URL if content is None else str(tmp_path / "url"))
    expected = (
        "ACTORJOBS_STORE_URL_FILE points to:"
        if content in (None, b"\xff")
        else "ACTORJOBS_STORE_URL_FILE to point to a file"
    )
    with pytest.raises(InvalidOption, match=expected) as raised:
        load_settings()
    assert "only-in-the-file" not in str(raised.value)


@pytest.mark.parametrize("source", ["argument", "function", "variable", "file", "pyproject"])
async def test_broker_needs_a_store_from_any_source(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ACTORJOBS_BROKER_URL", "amqp://127.0.0.1:1/")
    monkeypatch.delenv("ACTORJOBS_STORE_URL", raising=False)
    for opening in (aj.Runtime(), aj.Runtime().client(), aj.Runtime().when_reachable()):
        with pytest.raises(InvalidOption, match="Expected a store URL"):
            async with opening:
                pass
    assert not (tmp_path / "actorjobs.db").exists()

    if source == "variable":
        monkeypatch.setenv("ACTORJOBS_STORE_URL", DEFAULT_STORE)
    elif source == "file":
        (tmp_path / "url").write_text(DEFAULT_STORE)
        monkeypatch.setenv("ACTORJOBS_STORE_URL_FILE", "url")
    elif source == "pyproject":
        (tmp_path / "pyproject.toml").write_text(f"[tool.actorjobs]\nstore_url = '{DEFAULT_STORE}'")
    arguments = {"argument": DEFAULT_STORE, "function": lambda: DEFAULT_STORE}
    check_store_is_intended(aj.Runtime(store=arguments.get(source)).settings)


@pytest.mark.parametrize("variable", ["ACTORJOBS_DATABASE_URL", "ACTORJOBS_DB_URL"])
def test_database_variable_suggests_the_store_url(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, variable: str
) -> None:
    monkeypatch.setenv(variable, URL)
    assert load_settings().store_url != URL
    assert f"{variable} is not a setting. Did you mean ACTORJOBS_STORE_URL?" in caplog.messages
    with pytest.raises(InvalidOption, match=f"{variable} is not a setting.*Rename it to ACTORJOBS_STORE_URL,"):
        check_store_is_intended(load_settings())
    check_store_is_intended(load_settings(store_url=DEFAULT_STORE))


@pytest.mark.parametrize("variable", ["ACTORJOBS_STORE_PORT", "ACTORJOBS_TEST_STORE_URL"])
def test_other_variables_allow_the_default_store(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    monkeypatch.setenv(variable, "5432")
    monkeypatch.delenv("ACTORJOBS_STORE_URL", raising=False)
    settings = load_settings()
    check_store_is_intended(settings)
    assert settings.store_url == DEFAULT_STORE


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Work two levels below a project, past a package that has no table of its own."""
    root = tmp_path / "50% of a shop?"
    (root / "tools/scripts").mkdir(parents=True)
    (root / "pyproject.toml").write_text("[tool.actorjobs]\n")
    (root / "tools/pyproject.toml").write_text("[tool.ruff]\n{{ René's template }}", encoding="latin-1")
    monkeypatch.chdir(root / "tools/scripts")
    monkeypatch.delenv("ACTORJOBS_STORE_URL", raising=False)
    return root


async def create_store(store: str | None = None) -> None:
    async with aj.Runtime(store=store).client():
        pass


def list_stores(root: Path) -> list[str]:
    return sorted(path.relative_to(root).as_posix() for path in root.rglob("*.db"))


@pytest.mark.parametrize(("line", "expected"), [("", "actorjobs.db"), ("store_url = 'sqlite:///jobs.db'", "jobs.db")])
async def test_script_in_a_subdirectory_uses_the_projects_store(project: Path, line: str, expected: str) -> None:
    (project / "pyproject.toml").write_text(f"[tool.actorjobs]\nnamespace = 'shop'\n{line}")
    await create_store()
    assert list_stores(project) == [expected]
    assert load_settings().namespace == "shop"


@pytest.mark.parametrize("url", [URL, "sqlite:////srv/jobs.db", "sqlite:///:memory:", "sqlite://"])
def test_other_urls_of_a_project_are_unchanged(project: Path, url: str) -> None:
    (project / "pyproject.toml").write_text(f"[tool.actorjobs]\nstore_url = '{url}'")
    assert load_settings().store_url == url


async def test_explicit_paths_are_relative_to_the_working_directory(
    project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await create_store(DEFAULT_STORE)
    monkeypatch.setenv("ACTORJOBS_STORE_URL", "sqlite:///variable.db")
    await create_store()
    assert list_stores(project) == ["tools/scripts/actorjobs.db", "tools/scripts/variable.db"]


@pytest.mark.parametrize("line", ["", f"store_url = '{URL}'"])
async def test_store_in_a_subdirectory_is_not_abandoned(project: Path, line: str) -> None:
    await create_store(DEFAULT_STORE)
    (project / "pyproject.toml").write_text(f"[tool.actorjobs]\n{line}")
    with pytest.raises(InvalidOption, match="Found two stores") as raised:
        await create_store()
    assert str(project / "tools/scripts/actorjobs.db") in str(raised.value)
    assert str(project / ("pyproject.toml" if line else "actorjobs.db")) in str(raised.value)
    assert "only-in-the-file" not in str(raised.value)

    (project / "pyproject.toml").write_text("[tool.actorjobs]\nstore_url = 'sqlite:///tools/scripts/actorjobs.db'")
    await create_store()
    assert list_stores(project) == ["tools/scripts/actorjobs.db"]


@pytest.mark.usefixtures("project")
def test_default_store_of_a_project_does_not_satisfy_a_broker() -> None:
    with pytest.raises(InvalidOption, match="Expected a store URL"):
        check_store_is_intended(load_settings(broker_url="amqp://127.0.0.1:1/"))


def test_app_of_a_project_is_imported_from_its_directory(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))
    (project / "pyproject.toml").write_text("[tool.actorjobs]\napp = 'app_of_a_project:runtime'")
    (project / "app_of_a_project.py").write_text("import actorjobs\nruntime = actorjobs.Runtime()")
    assert load_app(None) is sys.modules.pop("app_of_a_project").runtime
