"""Split sequences into batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeVar

T = TypeVar("T")


def batched(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    """Return consecutive slices of up to `size` items.

    Unlike `itertools.batched`, this preserves the type of a lazy sequence.
    """
    return (items[start : start + size] for start in range(0, len(items), size))
