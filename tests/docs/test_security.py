"""The threat model names a test for each promise."""

from __future__ import annotations

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]


def test_each_promise_has_a_test_that_exists() -> None:
    page = (TESTS.parent / "docs" / "security.md").read_text(encoding="utf-8")
    promises = page.partition("| promise | test |\n|---|---|\n")[2].partition("\n\n")[0].splitlines()
    assert promises
    for promise in promises:
        named, source = re.findall(r"`(\S*)::(\w+)`", promise), ""
        assert named, promise
        for file, name in named:
            source = (TESTS / file).read_text(encoding="utf-8") if file else source
            assert f"def {name}(" in source, promise
