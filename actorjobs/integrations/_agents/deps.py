"""Detect changes to an agent's `deps`, which a resumed run would lose."""

from __future__ import annotations

import sys
from collections import deque
from dataclasses import fields, is_dataclass
from datetime import date, time, timedelta
from enum import Enum
from functools import cached_property
from numbers import Number
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, cast
from uuid import UUID

from pydantic import BaseModel

from actorjobs._codec.fingerprint import LIBRARY

_SCALARS = (str, bytes, Number, Enum, date, time, timedelta, UUID, PurePath)


def snapshot_deps(deps: object) -> list[object]:
    """Flatten the plain data in `deps`, without private attributes and the objects of libraries."""
    snapshot: list[object] = []
    seen: set[int] = set()
    stack = [deps]
    while stack:
        value = stack.pop()
        if isinstance(value, _SCALARS):
            snapshot.append(value)
        elif (children := _list_children(value, deps)) is None:
            snapshot.append(None)
        elif id(value) not in seen:
            seen.add(id(value))
            snapshot.append(len(children))
            stack += children
    return snapshot


def _list_children(value: object, deps: object) -> list[Any] | None:
    if type(value).__module__.startswith(("actorjobs.", "pydantic_ai.")):
        return None
    if isinstance(value, list | tuple | set | frozenset | deque):
        return list(cast("list[object]", value))
    if isinstance(value, dict):
        items = cast("dict[object, object]", value)
        return [*items, *items.values()]
    if is_dataclass(value):
        attributes = {field.name: getattr(value, field.name, None) for field in fields(value)}
    elif isinstance(value, BaseModel):
        attributes = vars(value) | (value.model_extra or {})
    elif value is deps or isinstance(value, SimpleNamespace) or _is_application_object(value, deps):
        attributes = dict(getattr(value, "__dict__", {}))
    else:
        return None
    # A cached property is computed again when the run resumes.
    cached = {name for name in attributes if isinstance(getattr(type(value), name, None), cached_property)}
    return [item for name, item in attributes.items() if not name.startswith("_") and name not in cached]


def _is_application_object(value: object, deps: object) -> bool:
    """Return `True` unless a library defines the value's class or one of its bases."""
    kind, *bases = (base.__module__ for base in type(value).__mro__)
    modules = {kind, *set(bases) - {"builtins", "abc", "typing"}}
    return all(_is_application_module(module, deps) for module in modules)


def _is_application_module(name: str, deps: object) -> bool:
    package = name.partition(".")[0]
    if package in sys.stdlib_module_names:
        return False
    # An application can be installed next to its libraries.
    defines_deps = is_dataclass(deps) and package == type(deps).__module__.partition(".")[0]
    return defines_deps or not LIBRARY.search(getattr(sys.modules.get(name), "__file__", None) or "")
