"""Serialize equal sets identically, because payloads are compared as JSON."""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Mapping
from typing import Any

from pydantic import RootModel


def sort_sets(value: Any, written: Any) -> Any:
    """Copy `written`, the JSON form of `value`, sorting each array that represents a set."""
    kind: Any = value.__class__
    if issubclass(kind, RootModel):
        return sort_sets(value.root, written)
    shape: Any = written.__class__
    if shape is list and issubclass(kind, set | frozenset | list | tuple | deque) and len(value) == len(written):
        items = list(map(sort_sets, value, written))
        return sorted(items, key=_sort_key) if issubclass(kind, set | frozenset) else items
    if shape is not dict:
        return written
    if issubclass(kind, Mapping) and len(value) == len(written):  # The keys may have been converted to strings.
        return dict(zip(written, map(sort_sets, value.values(), written.values()), strict=True))
    return {name: sort_sets(getattr(value, name, None), item) for name, item in written.items()}


def _sort_key(item: object) -> tuple[float, str]:
    return (item, "") if isinstance(item, int | float) else (math.inf, json.dumps(item))
