"""A pytest plugin that runs the tests listed in a file, in order, and records the first failure."""

from __future__ import annotations

from pathlib import Path

import pytest

SELECTION = Path("selected-tests.txt")
FAILURE = Path("failed-test.txt")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    collected = {item.nodeid: item for item in items}
    items[:] = [collected[test] for test in SELECTION.read_text(encoding="utf-8").splitlines() if test in collected]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    if report.failed:
        FAILURE.write_text(report.nodeid, encoding="utf-8")
