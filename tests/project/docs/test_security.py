"""Check that the threat model names a test for each guarantee."""

from __future__ import annotations

import re

from tests.support import ROOT


def test_each_guarantee_names_an_existing_test() -> None:
    page = (ROOT / "docs" / "explanation" / "threat-model.md").read_text(encoding="utf-8")
    guarantees = page.partition("| Guarantee | Test |\n|---|---|\n")[2].partition("\n\n")[0].splitlines()
    assert guarantees
    for guarantee in guarantees:
        references = re.findall(r"`(\S*)::(\w+)`", guarantee)
        source = ""
        assert references, guarantee
        for file, name in references:
            source = (ROOT / "tests" / file).read_text(encoding="utf-8") if file else source
            assert f"def {name}(" in source, guarantee
