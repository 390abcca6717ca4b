"""Check that every public name is in the API reference and has a docstring."""

from __future__ import annotations

import inspect
import re
import subprocess
import sys
from pydoc import locate
from typing import Any, get_origin

import pytest

import actorjobs as aj
from tests.support import ROOT

PAGES = (ROOT / "docs" / "reference").glob("*.md")
NAMES = [name for page in PAGES for name in re.findall(r"^::: (\S+)", page.read_text(encoding="utf-8"), re.MULTILINE)]
DJANGO_BACKEND = "actorjobs.integrations.django.backend.TaskBackend"


def test_every_public_name_is_in_the_reference() -> None:
    assert {f"actorjobs.{name}" for name in aj.__all__} - set(NAMES) == set()


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in NAMES if name != DJANGO_BACKEND])
def test_reference_entry_has_docstrings(name: str) -> None:
    check_docstrings(name)


@pytest.mark.slow
def test_django_backend_has_docstrings() -> None:
    """Use a subprocess, because the import needs Django's settings and installs global hooks."""
    code = f"""
from django.conf import settings
from {__name__} import check_docstrings
settings.configure()
check_docstrings({DJANGO_BACKEND!r})
"""
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


def check_docstrings(name: str) -> None:
    target = locate(name)
    assert target is not None
    if get_origin(target):
        return  # A type alias has no docstring at runtime.
    assert inspect.getdoc(target)
    members = [name for name, value in vars(target).items() if inspect.isroutine(value) or isinstance(value, property)]
    assert [name for name in members if not name.startswith("_") and not is_documented(target, name)] == []
    functions = [target, *(vars(target)[name] for name in members if not name.startswith("_"))]
    assert [function.__qualname__ for function in functions if lacks_returns_section(function)] == []


def lacks_returns_section(function: Any) -> bool:
    """Return whether a function returns a value that its multi-line docstring doesn't describe."""
    function = inspect.unwrap(function) if inspect.isroutine(function) else None
    if getattr(function, "__annotations__", {}).get("return") in (None, "None", "NoReturn", "Generator[None]"):
        return False
    docstring = inspect.getdoc(function) or ""
    return "\n" in docstring and not re.search(r"\A(Return|Yield) |^(Returns|Yields):$", docstring, re.MULTILINE)


def is_documented(cls: type, member: str) -> bool:
    """Return whether the member has a docstring in the class or in a base class."""
    return any(inspect.getdoc(vars(base).get(member)) for base in cls.__mro__ if member in vars(base))
