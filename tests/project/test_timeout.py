"""The suite's time limit also covers the teardown of a failed test."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

HANGING_TEARDOWN = """
import threading, pytest

@pytest.fixture
def resource():
    yield
    threading.Event().wait()

@pytest.mark.timeout(1, func_only=True)
def test_fails(resource):
    raise ValueError("The original error")
"""


@pytest.mark.slow
def test_hanging_teardown_is_interrupted_and_the_error_is_printed(tmp_path: Path) -> None:
    path = tmp_path / "test_teardown.py"
    path.write_text(HANGING_TEARDOWN, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest", str(path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert "ValueError: The original error" in result.stdout
    assert "1 failed, 1 error" in result.stdout
