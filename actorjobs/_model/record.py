"""A cheaper frozen dataclass, for the private values that every run creates."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeVar, dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, kw_only_default=True, field_specifiers=(field,))
def record(cls: type[T]) -> type[T]:
    """Return the class as a keyword-only dataclass that is frozen only for type checkers.

    With `frozen=True`, the constructor calls `object.__setattr__` for every field, which
    makes it several times slower.
    """
    return dataclass(slots=True, kw_only=True, unsafe_hash=True)(cls)
