"""Only `actorjobs._compat` may use another library's private names.

Pyright rejects private names on typed objects. This also covers `Any` and `getattr`, but
misses a name that the package happens to define too.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping

import pytest

from tests.support import ROOT

PACKAGE = ROOT / "actorjobs"
PRIVATE = re.compile(r"_[A-Za-z]\w*")
DOCUMENTED = {"_asdict", "_exit", "_fields", "_make", "_replace", "_value_"}
"""Public names of the standard library that start with an underscore."""
ACCESSORS = ("getattr", "hasattr", "setattr", "delattr", "object.__setattr__")


def find_foreign_names(sources: Mapping[str, str]) -> set[tuple[str, str]]:
    """Return the file and name of each private name that the sources use but do not define."""
    defined = set(DOCUMENTED)
    used: set[tuple[str, str]] = set()
    for path, source in sources.items():
        for node in ast.walk(ast.parse(source)):
            match node:
                case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self" | "cls"), name, ast.Store()):
                    defined.add(name)
                case ast.Attribute(attr=name):
                    used.add((path, name))
                case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                    defined.add(name)
                case ast.Call(function, [_, ast.Constant(str(name)), *_]) if ast.unparse(function) in ACCESSORS:
                    used.add((path, name))
                case ast.Import() | ast.ImportFrom() if "actorjobs" not in (statement := ast.unparse(node)):
                    used.update((path, name) for name in re.findall(r"\w+", statement))
    return {(path, name) for path, name in used if PRIVATE.fullmatch(name) and name not in defined}


@pytest.mark.slow
def test_package_uses_no_foreign_private_names() -> None:
    paths = [path for path in PACKAGE.rglob("*.py") if path.parent.name != "_compat"]
    assert find_foreign_names({str(path): path.read_text("utf-8") for path in paths}) == set()


@pytest.mark.parametrize(
    "code",
    ["task._state", "task._state = 1", "getattr(task, '_state', None)", "import lib._state", "from lib import _state"],
)
def test_foreign_name_is_found(code: str) -> None:
    assert find_foreign_names({"module": code}) == {("module", "_state")}
