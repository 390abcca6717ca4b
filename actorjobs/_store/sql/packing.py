"""Prepare values for raw SQL, and keep statements within the size limits."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import Any, TypeVar

from sqlalchemy import Table

from actorjobs._store.schema.columns import (
    HexBytes,
    to_bytes,
)

T = TypeVar("T")


@cache
def binary_columns(table: Table) -> Sequence[str]:
    return [sys.intern(f"{column.name}") for column in table.columns if isinstance(column.type, HexBytes)]


def pack_row(table: Table, row: dict[str, Any], pack: Callable[[str], Any] = to_bytes) -> dict[str, Any]:
    """Convert a row's valid IDs and trace context with `pack` in place, and return it.

    Raw SQL needs this on databases without a UUID type.
    """
    for name in binary_columns(table):
        if text := row.get(name):
            row[name] = pack(text)
    return row


def max_bytes(values: Iterable[object]) -> int:
    """Return an upper bound for the UTF-8 size of the strings, without encoding them."""
    return sum([len(value) * (1 if value.isascii() else 4) for value in values if isinstance(value, str)])


def split_by_size(items: Iterable[T], size: Callable[[T], int], limit: int) -> Iterator[list[T]]:
    """Split items into chunks of at most `limit`. A larger item gets a chunk of its own."""
    chunk: list[T] = []
    total = 0
    for item in items:
        item_size = size(item)
        if chunk and total + item_size > limit:
            yield chunk
            chunk = []
            total = 0
        chunk.append(item)
        total += item_size
    if chunk:
        yield chunk
