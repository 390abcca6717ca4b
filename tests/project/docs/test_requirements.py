"""Tests for the requirements table and the script that checks it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.project.docs.requirements import REQUIREMENTS, find_errors
from tests.support import ROOT

TIERS = {"a.py::test_both": {"default", "server"}, "a.py::test_default": {"default"}, "a.py::test_slow": {"slow"}}


@pytest.mark.slow
@pytest.mark.timeout(400)  # This collects the whole suite.
def test_every_requirement_cites_a_test_of_its_tier() -> None:
    subprocess.run([sys.executable, "-m", "tests.project.docs.requirements"], cwd=ROOT, check=True)


@pytest.mark.parametrize(
    ("row_id", "row", "error"),
    [
        ("SQ-05", "", "SQ-05 has no row"),
        ("SQ-05", "| SQ-05 | `a.py::test_both` |\n" * 2, "SQ-05 has more than one row"),
        ("SQ-05", "| SQ-05 | |", "SQ-05 cites no test of the default tier"),
        ("SQ-05", "| SQ-05 | `a.py::test_slow` |", "SQ-05 cites no test of the default tier"),
        ("DES-04", "| DES-04 | `a.py::test_default` |", "DES-04 cites no test of the server tier"),
        ("SQ-05", "| SQ-05 | `a.py::test_both`, `a.py::test_typo` |", "SQ-05: a.py::test_typo does not exist"),
        ("SQ-99", "| SQ-99 | `a.py::test_both` |", "SQ-99 is not a known requirement"),
    ],
)
def test_errors_in_the_table_are_reported(row_id: str, row: str, error: str) -> None:
    rows = {requirement: f"| {requirement} | `a.py::test_both` |" for requirement in REQUIREMENTS}
    rows[row_id] = row
    assert find_errors("\n".join(rows.values()), TIERS) == [error]
