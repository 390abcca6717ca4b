"""`scripts/test PATH` installs as little as possible, and says how to install the rest."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

pytestmark = pytest.mark.slow


@pytest.fixture
def venv(tmp_path: Path) -> Path:
    """Return an environment whose Python only records its arguments."""
    python = tmp_path / "bin" / "python"
    python.parent.mkdir()
    python.write_text(f'#!/bin/sh\necho "$*" >>"{tmp_path}/calls"\n', encoding="utf-8")
    python.chmod(0o755)
    return tmp_path


def record_syncs(venv: Path, **variables: str) -> list[str]:
    """Run `scripts/test PATH`, and return the arguments of each `uv sync`."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    environment |= {"ACTORJOBS_VENV": str(venv), **variables}
    subprocess.run([ROOT / "scripts" / "test", "tests/model"], env=environment, check=True)
    calls = (venv / "calls").read_text(encoding="utf-8").splitlines()
    (venv / "calls").unlink()
    assert calls[-1] == "-m pytest tests/model"
    return [call for call in calls if " sync " in call]


def test_path_installs_the_dev_group_and_removes_nothing(venv: Path) -> None:
    [sync] = record_syncs(venv)
    assert sync.endswith("--group dev")
    assert "--inexact" in sync


def test_path_reuses_a_full_environment(venv: Path) -> None:
    [sync] = record_syncs(venv, ACTORJOBS_GROUP="full")
    assert sync.endswith("--group full")
    assert record_syncs(venv) == []


def test_missing_package_is_reported_with_a_command() -> None:
    test = "tests/features/transactions/test_transaction_kinds.py::test_sqlmodel_sessions"
    without_packages = "import sys, pytest; sys.modules.update(playwright=None, sqlmodel=None); pytest.console_main()"
    command = [sys.executable, "-c", without_packages, test]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert f"run: ACTORJOBS_GROUP=full scripts/test {test}" in result.stdout
