"""Tests that strict mypy and pyright accept valid usage and reject each marked call.

The checkers run on a copy of the fixtures with all suppression comments removed.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

import pytest

from tests.project.docs.blocks import blocks_of
from tests.support import ROOT

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
FIXTURES = ("good", "bad", "good_runtime", "bad_runtime", "bad_rows", "bad_connections")
FILES = (*FIXTURES, "fan_in")
SUPPRESSION = re.compile(r"\s+# (?:type|pyright): ignore\[[^]]*\]")
ERROR_MARKER = re.compile(r"# E$")

Errors = Mapping[str, dict[int, str]]


@pytest.fixture(scope="module")
def case(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory whose `case` package holds the unsuppressed fixtures and the guide's fan-in."""
    directory = tmp_path_factory.mktemp("typing")
    (directory / "case").mkdir()
    for name in FIXTURES:
        text = (HERE / f"{name}.py").read_text()
        (directory / "case" / f"{name}.py").write_text(SUPPRESSION.sub("", text))
    guide = (ROOT / "docs/jobs/workflows.md").read_text(encoding="utf-8")
    [fan_in] = (block.text for block in blocks_of(guide) if "ctx.batch.runs(" in block.text)
    (directory / "case" / "fan_in.py").write_text(f"import actorjobs as aj\n\n{fan_in}")
    return directory


@pytest.fixture(scope="module")
def mypy(case: Path) -> Errors:
    """Return the errors from `mypy --strict`, by file and line."""
    command = [sys.executable, "-m", "mypy", "--strict", "--python-version=3.11", "--explicit-package-bases"]
    command += ["--config-file=", "--follow-imports=silent", "--no-pretty", "--no-color-output", "case"]
    command += [f"--cache-dir={ROOT / '.mypy_cache' / 'typing-tests'}"]
    process = subprocess.run(
        command, cwd=case, env={**os.environ, "MYPYPATH": str(ROOT)}, capture_output=True, text=True, check=False
    )
    assert process.returncode in (0, 1), process.stdout + process.stderr
    matches = re.findall(r"^case/(\w+)\.py:(\d+): error: (.*)$", process.stdout, re.MULTILINE)
    return _group_by_file((name, int(line), message) for name, line, message in matches)


@pytest.fixture(scope="module")
def pyright(case: Path) -> Errors:
    """Return the errors from strict pyright, by file and line."""
    settings = {
        "include": ["case"],
        "typeCheckingMode": "strict",
        "pythonVersion": "3.11",
        "extraPaths": [str(ROOT)],
    }
    (case / "pyrightconfig.json").write_text(json.dumps(settings))
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
    process = subprocess.run(command, cwd=case, capture_output=True, text=True, check=False)
    assert process.returncode in (0, 1), process.stdout + process.stderr
    return _group_by_file(
        (Path(diagnostic["file"]).stem, diagnostic["range"]["start"]["line"] + 1, diagnostic["message"])
        for diagnostic in json.loads(process.stdout)["generalDiagnostics"]
        if diagnostic["severity"] == "error"
    )


def _group_by_file(diagnostics: Iterable[tuple[str, int, str]]) -> Errors:
    errors: dict[str, dict[int, str]] = {name: {} for name in FILES}
    for name, line, message in diagnostics:
        errors[name].setdefault(line, message)
    return errors


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_exactly_the_marked_lines_are_rejected(
    name: str, checker: str, case: Path, request: pytest.FixtureRequest
) -> None:
    lines = (case / "case" / f"{name}.py").read_text().splitlines()
    marked = {number: line for number, line in enumerate(lines, 1) if ERROR_MARKER.search(line)}
    errors: dict[int, str] = request.getfixturevalue(checker)[name]
    assert bool(marked) is name.startswith("bad")
    assert {n: lines[n - 1] for n in marked.keys() - errors.keys()} == {}, f"{checker} should reject these"
    assert {n: errors[n] for n in errors.keys() - marked.keys()} == {}, f"{checker} should accept these"
