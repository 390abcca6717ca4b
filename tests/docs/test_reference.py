"""Check that every public name is in the API reference and has a docstring."""

from __future__ import annotations

import inspect
import re
from pathlib import Path
from pydoc import locate
from typing import get_origin

import django
import pytest

import actorjobs as aj

PAGES = (Path(__file__).parents[2] / "docs" / "reference").glob("*.md")
NAMES = [name for page in PAGES for name in re.findall(r"^::: (\S+)", page.read_text(encoding="utf-8"), re.MULTILINE)]


def test_every_public_name_is_in_the_reference() -> None:
    assert {f"actorjobs.{name}" for name in aj.__all__} - set(NAMES) == set()


@pytest.mark.parametrize("name", NAMES)
def test_reference_entry_has_docstrings(name: str) -> None:
    if name.startswith("actorjobs.integrations.django.backend") and django.VERSION < (6, 0):
        pytest.skip("django.tasks requires Django 6 and Python 3.12")
    target = locate(name)
    if get_origin(target):
        return  # A type alias has no docstring at runtime.
    assert inspect.getdoc(target)
    members = [name for name, value in vars(target).items() if inspect.isroutine(value) or isinstance(value, property)]
    assert [name for name in members if not name.startswith("_") and not is_documented(target, name)] == []


def is_documented(cls: type, member: str) -> bool:
    """Return whether the member has a docstring in the class or in a base class."""
    return any(inspect.getdoc(vars(base).get(member)) for base in cls.__mro__ if member in vars(base))
