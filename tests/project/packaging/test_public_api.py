"""Check that users are only ever shown public import paths."""

from __future__ import annotations

import ast
import re

import pytest

from tests.project.compatibility.public_api import Package
from tests.support import ROOT

PACKAGE = ROOT / "actorjobs"

# Django and pytest discover these modules. Applications do not import them.
FRAMEWORK_MODULES = {
    "actorjobs.integrations.django.apps",
    "actorjobs.integrations.django.management",
    "actorjobs.integrations.django.management.commands",
    "actorjobs.integrations.django.management.commands.actorjobs",
    "actorjobs.integrations.django.models",
    "actorjobs.testing.plugin",
}

# A page for contributors, and the scripts that build documentation from the internals.
MAINTAINER_FILES = {
    "deploy/grafana/generate.py",
    "deploy/grafana/traces.py",
    "docs/dev/architecture.md",
    "docs/generate.py",
    "docs/hooks.py",
    "docs/teashop.py",
}

PRIVATE_PATH = re.compile(
    r"\bactorjobs(?:\.\w+)*\._[a-z]\w*"
    r"|\bfrom actorjobs[\w.]* import (?:\([^)]*|[\w, ]*)\b_[a-z]\w*"
)


@pytest.mark.slow
def test_public_modules_declare_their_exports() -> None:
    """The API snapshot in `tests/project/compatibility` covers only the names in `__all__`."""
    package = Package(PACKAGE)
    assert {module for module in package.modules if package.exports(module) is None} <= FRAMEWORK_MODULES


@pytest.mark.parametrize(
    ("text", "private"),
    [
        ("from actorjobs._jobs import Job", True),
        ("::: actorjobs.web._app.Dashboard", True),
        ("from actorjobs import Job, _codec", True),
        ("from actorjobs.web import (\n    User,\n    _app,\n)", True),
        ("from actorjobs.testing import fake_context", False),
        ("actorjobs.__version__", False),
    ],
)
def test_private_paths_are_recognized(text: str, private: bool) -> None:
    assert bool(PRIVATE_PATH.search(text)) is private


def test_documentation_and_examples_use_public_paths() -> None:
    paths = [
        ROOT / "README.md",
        *(path for name in ("docs", "examples", "deploy") for path in (ROOT / name).rglob("*")),
    ]
    violations = [
        (name, match)
        for path in paths
        if path.is_file() and path.suffix not in (".png", ".pyc")
        if (name := path.relative_to(ROOT).as_posix()) not in MAINTAINER_FILES
        for match in PRIVATE_PATH.findall(path.read_text(encoding="utf-8", errors="replace"))
    ]
    assert violations == []


@pytest.mark.parametrize("generator", ["_cli/scaffold", "integrations/celery/_migration"])
def test_code_templates_use_public_paths(generator: str) -> None:
    strings = [
        node.value
        for path in (PACKAGE / generator).glob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    assert any("import actorjobs" in text for text in strings)
    assert [text for text in strings if PRIVATE_PATH.search(text)] == []
