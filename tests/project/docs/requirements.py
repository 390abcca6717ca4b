"""Check docs/dev/requirements.md against the tests that pytest collects.

A test is cited where it is defined, as `path.py::test_name` or `path.py::Class::test_name`.
Run this module with `nox -s requirements`.
"""

from __future__ import annotations

import io
import os
import re
import sys
from collections.abc import Mapping
from contextlib import redirect_stdout

import pytest

from tests.support import ROOT

PAGE = ROOT / "docs" / "dev" / "requirements.md"
REQUIREMENT_COUNTS = {"DES": 12, "SEM": 22, "FRJ": 14, "SQ": 28, "LAY": 25, "BEI": 13}
"""The number of requirements per ID prefix. Numbering starts at 01."""
REQUIREMENTS = [
    f"{prefix}-{number:02}" for prefix, count in REQUIREMENT_COUNTS.items() for number in range(1, count + 1)
]
NEEDS_SERVER = {"DES-04", "DES-06"}
"""The requirements about RabbitMQ itself, which must cite a test of the server tier instead."""

ROW = re.compile(r"^\|\s*([A-Z]+-\d\d)\s*\|(.*)\|\s*$", re.MULTILINE)
TEST = re.compile(r"`([\w/.]+\.py(?:::\w+)+)`")


class TierCollector:
    """A pytest plugin that maps each test to the tiers of its variants."""

    def __init__(self) -> None:
        self.tiers: dict[str, set[str]] = {}

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        for item in session.items:
            self.tiers.setdefault(get_citation(item), set()).add(get_tier(item))


def get_citation(item: pytest.Function) -> str:
    """Return the node ID without parameters, using the base class of an inherited test."""
    name = item.originalname
    if item.cls is None:
        return f"{item.path.relative_to(ROOT).as_posix()}::{name}"
    owner = next(cls for cls in item.cls.__mro__ if name in vars(cls))
    return f"{owner.__module__.replace('.', '/')}.py::{owner.__name__}::{name}"


def get_tier(item: pytest.Item) -> str:
    for tier in ("long", "server", "slow"):
        if item.get_closest_marker(tier):
            return tier
    return "default"


def collect_tiers() -> dict[str, set[str]]:
    os.environ["CI"] = "true"  # Keep the tests whose servers are not running.
    collector = TierCollector()
    with redirect_stdout(io.StringIO()) as output:
        status = pytest.main(["--collect-only", "-qq"], plugins=[collector])
    if status != pytest.ExitCode.OK:
        sys.exit(output.getvalue())
    return collector.tiers


def find_errors(text: str, tiers: Mapping[str, set[str]]) -> list[str]:
    """Return a message for each missing, duplicate or unknown row, and each missing test."""
    rows: dict[str, list[str]] = {}
    errors: list[str] = []
    for row_id, cells in ROW.findall(text):
        if row_id in rows:
            errors.append(f"{row_id} has more than one row")
        rows[row_id] = TEST.findall(cells)

    errors += [f"{row_id} has no row" for row_id in REQUIREMENTS if row_id not in rows]
    errors += [f"{row_id} is not a known requirement" for row_id in rows if row_id not in REQUIREMENTS]
    for row_id, tests in rows.items():
        errors += [f"{row_id}: {test} does not exist" for test in tests if test not in tiers]
        required_tier = "server" if row_id in NEEDS_SERVER else "default"
        if not any(required_tier in tiers.get(test, ()) for test in tests):
            errors.append(f"{row_id} cites no test of the {required_tier} tier")
    return errors


def main() -> int:
    errors = find_errors(PAGE.read_text(encoding="utf-8"), collect_tiers())
    for error in errors:
        print(f"docs/dev/requirements.md: {error}", file=sys.stderr)
    return 1 if errors else 0


if __name__ == "__main__":
    sys.exit(main())
