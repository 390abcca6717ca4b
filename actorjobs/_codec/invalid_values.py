"""Finds the part of a value that cannot be stored as JSON, and names its path without showing the value."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, Final, NamedTuple, cast
from uuid import UUID

from pydantic import BaseModel, RootModel
from pydantic_core import to_jsonable_python

from actorjobs._codec.size_limits import MAX_DEPTH

EXACT_INTEGERS: Final = range(-(2**63), 2**64)
"""Integers that every JSON parser in use reads exactly. Some turn larger ones into floats."""

_SURROGATE = re.compile("[\ud800-\udfff]")
_PLAIN_KEY = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_SHOWN_KEY_LENGTH = 40

Path = tuple[str | int, ...]


class InvalidValue(NamedTuple):
    """A part of a value that cannot be stored as JSON."""

    path: Path
    reason: str


def format_path(what: str, path: Iterable[object]) -> str:
    """A path as text, as in `payload.items[3].price`."""
    return what + "".join(_step(part) for part in path)


def _step(part: object) -> str:
    if isinstance(part, int):
        return f"[{part}]"
    key = str(part)
    if _PLAIN_KEY.fullmatch(key) and len(key) <= _SHOWN_KEY_LENGTH:
        return f".{key}"
    return f"[{format_key(key)}]"


def format_key(key: str) -> str:
    """A key for an error message: ASCII, on one line and short."""
    return ascii(key if len(key) <= _SHOWN_KEY_LENGTH else key[:_SHOWN_KEY_LENGTH] + "...")


def is_trivially_valid(value: object, room: int = MAX_DEPTH) -> bool:
    """A fast check for NaN, infinity and more than `room` levels. False means that the value must be searched."""
    kind = type(value)
    if kind is float:
        return math.isfinite(cast("float", value))
    if kind is dict:
        children: Iterable[object] = cast("dict[object, object]", value).values()
    elif kind in _SEQUENCES:
        children = cast("Iterable[object]", value)
    elif isinstance(value, BaseModel):
        children = (*vars(value).values(), *(value.__pydantic_extra__ or {}).values())
    else:
        return kind in _ATOMS
    if room == 0:
        return False
    for child in children:  # noqa: SIM110 - a generator for all() would cost twice as much
        if type(child) not in _ATOMS and not is_trivially_valid(child, room - 1):
            return False
    return True


_SEQUENCES = frozenset({list, tuple, set, frozenset})
_ATOMS = frozenset({str, int, bool, type(None), bytes, datetime, date, time, timedelta, UUID, Decimal})


def find_invalid(value: object, *, with_pydantic: bool = False) -> InvalidValue | None:
    """The first part of `value` that cannot be stored as JSON without loss; None if there is none.

    `with_pydantic` allows what only pydantic can write: sets, bytes, decimals and more.
    """
    try:
        return _search(value, (), with_pydantic)
    except Exception as failure:  # mappings and dataclasses of the user may raise anything
        return InvalidValue((), f"cannot be read: it raised {type(failure).__name__}")


def _search(value: Any, path: Path, with_pydantic: bool) -> InvalidValue | None:
    if isinstance(value, RootModel):
        return _search(vars(value).get("root"), path, with_pydantic)
    children = _children(value, with_pydantic)
    if children is None:
        reason = _problem_of_leaf(value, with_pydantic)
    elif len(path) == MAX_DEPTH:
        reason = f"is nested more than {MAX_DEPTH} levels deep"
    else:
        reason = _problem_of_keys(value, with_pydantic)
    if reason is not None:
        return InvalidValue(path, reason)
    for step, child in children or ():
        if (found := _search(child, (*path, step), with_pydantic)) is not None:
            return found
    return None


def _children(value: Any, with_pydantic: bool) -> Iterable[tuple[Any, Any]] | None:
    """The items of a container by key or index; None for other values."""
    if isinstance(value, str | bytes):
        return None
    if isinstance(value, BaseModel):
        kept = vars(value)
        fields = {name: kept[name] for name in type(value).model_fields if name in kept}
        return (fields | (value.__pydantic_extra__ or {})).items()
    if isinstance(value, Mapping):
        return cast("Mapping[object, Any]", value).items()
    if isinstance(value, list | tuple) or (with_pydantic and isinstance(value, set | frozenset)):
        return enumerate(cast("Iterable[object]", value))
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return [(field.name, getattr(value, field.name, None)) for field in dataclasses.fields(value)]
    return None


def _problem_of_keys(value: Any, with_pydantic: bool) -> str | None:
    for key in cast("Mapping[object, Any]", value) if isinstance(value, Mapping) else ():
        if isinstance(key, str):
            if (reason := _problem_of_text(key)) is not None:
                return f"has a key that {reason}"
        elif not with_pydantic:
            return f"has a key of type {type(key).__name__}; JSON keys are strings"
    return None


def _problem_of_leaf(value: object, with_pydantic: bool) -> str | None:
    leaf = value.value if isinstance(value, Enum) else value
    if isinstance(leaf, str):
        return _problem_of_text(leaf)
    if isinstance(leaf, float):
        return None if math.isfinite(leaf) else "is NaN or infinite, which JSON cannot express"
    if isinstance(leaf, int):
        return None if int(leaf) in EXACT_INTEGERS else "is an integer of more than 64 bits; use a string"
    return None if leaf is None or isinstance(leaf, _NATIVE) else _problem_of_type(leaf, with_pydantic)


_NATIVE = (datetime, date, time, UUID)


def _problem_of_text(text: str) -> str | None:
    if "\x00" in text:
        return "holds a NUL character, which databases refuse"
    if _SURROGATE.search(text):
        return "holds a lone surrogate, which is not valid Unicode"
    return None


def _problem_of_type(value: object, with_pydantic: bool) -> str | None:
    reason = f"has the type {type(value).__name__}, which cannot be written as JSON"
    try:
        to_jsonable_python(value)
    except Exception:  # it only matters whether pydantic can write it
        return reason
    return None if with_pydantic else reason
