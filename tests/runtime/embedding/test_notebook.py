"""Notebook cells that use top-level await on an already running loop."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT


def run_python(command: list[str], directory: Path) -> str:
    variables = {"PYTHONPATH": str(ROOT), "IPYTHONDIR": str(directory), "NO_COLOR": "1"}
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    completed = subprocess.run(
        [sys.executable, *command],
        cwd=directory,
        env=inherited | variables,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert "Traceback" not in completed.stdout + completed.stderr, completed.stdout + completed.stderr
    return completed.stdout


@pytest.mark.long
def test_cells_of_a_notebook_share_a_runtime(tmp_path: Path) -> None:
    output = run_python(["-m", "tests.runtime.embedding.notebook"], tmp_path)
    assert output.splitlines() == ["result 42", "redefined 43", "listed 2", "is open False"]
