"""Detect changes to an agent's `deps`, which a resumed run would lose."""

from __future__ import annotations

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

_SCALARS = (str, bytes, Number, Enum, date, time, timedelta, UUID, PurePath)


def snapshot_deps(deps: object) -> list[object]:
    """Flatten the plain data in `deps`, without private attributes and nested clients."""
    snapshot: list[object] = []
    seen: set[int] = set()
    stack = [deps]
    while stack:
        value = stack.pop()
        if isinstance(value, _SCALARS):
            snapshot.append(value)
        elif (children := _list_children(value, root=value is deps)) is None:
            snapshot.append(None)
        elif id(value) not in seen:
            seen.add(id(value))
            snapshot.append(len(children))
            stack += children
    return snapshot


def _list_children(value: object, *, root: bool) -> list[Any] | None:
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
    elif root or isinstance(value, SimpleNamespace):
        attributes = dict(getattr(value, "__dict__", {}))
    else:
        return None
    # A cached property is computed again when the run resumes.
    cached = {name for name in attributes if isinstance(getattr(type(value), name, None), cached_property)}
    return [item for name, item in attributes.items() if not name.startswith("_") and name not in cached]
