"""Tests for the requirements table and the script that checks it."""

from __future__ import annotations

import runpy
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "scripts" / "requirements"


def test_every_requirement_has_an_existing_test() -> None:
    result = subprocess.run([sys.executable, SCRIPT], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_errors_in_the_table_are_reported() -> None:
    find_errors = runpy.run_path(str(SCRIPT))["find_errors"]
    table = (ROOT / "docs" / "dev" / "requirements.md").read_text(encoding="utf-8")
    assert find_errors(table) == []

    lines = table.splitlines()
    row = next(index for index, line in enumerate(lines) if line.startswith("| SQ-05"))
    missing_row = "\n".join(lines[:row] + lines[row + 1 :])
    assert find_errors(missing_row) == ["SQ-05 has no row"]

    missing_test = "\n".join([*lines[:row], "| SQ-05 | `id` | |", *lines[row + 1 :]])
    assert find_errors(missing_test) == ["SQ-05 has no test"]

    misspelled_test = table.replace("::test_registration`", "::test_registering`", 1)
    assert find_errors(misspelled_test) == ["FRJ-01: tests/runtime/test_runtime.py::test_registering does not exist"]

    unknown_row = "\n| SQ-99 | x | `tests/docs/test_requirements.py::test_errors_in_the_table_are_reported` |"
    assert find_errors(table + unknown_row) == ["SQ-99 is not a known requirement"]
