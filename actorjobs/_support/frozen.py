"""A fast dataclass decorator for small values that are created for every run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar

from typing_extensions import dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, kw_only_default=True)
def frozen(cls: type[T]) -> type[T]:
    """Create a dataclass that is frozen for type checkers only."""
    # Enforcing `frozen=True` at run time would more than double the cost of creating an
    # instance.
    return dataclass(slots=True, kw_only=True, unsafe_hash=True)(cls)
