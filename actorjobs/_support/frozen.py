"""`@frozen`: a dataclass for small values that are created for every run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeVar

from typing_extensions import dataclass_transform

T = TypeVar("T")


@dataclass_transform(frozen_default=True, kw_only_default=True)
def frozen(cls: type[T]) -> type[T]:
    """A dataclass that only type checkers treat as frozen.

    With `frozen=True` the interpreter would check it too, which makes creating one more than twice as slow.
    """
    return dataclass(slots=True, kw_only=True, unsafe_hash=True)(cls)
