"""The format of a run's `unique_digest` column, which a unique index covers.

Only `UniqueDigest` parses and builds this text in Python. The SQL fragments that free a
key are in `_store/schema/tables.py`, and PostgreSQL's insert adds the period itself.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, NamedTuple

HASH_LENGTH: Final = 40


class DigestKind(StrEnum):
    """The rule for how long a run holds its key. No value is a hexadecimal digit."""

    ACTIVE = "w"
    QUEUED = "q"
    PERIOD = "p"
    DEFERRED = "t"
    """The run has yet to acquire its `QUEUED` key. Its ID follows."""


class UniqueDigest(NamedTuple):
    """The parts of a run's `unique_digest` column."""

    hash: str
    """The part that depends on the payload, and that duplicates have in common."""
    holder: str
    """A `DigestKind`, or the ID of a run that has released its `QUEUED` key."""
    period: str | None = None
    """The number of the period, which is added when the run is stored."""

    @classmethod
    def parse(cls, text: str) -> UniqueDigest:
        holder, has_period, period = text[HASH_LENGTH:].partition(".")
        return cls(text[:HASH_LENGTH], holder, period if has_period else None)

    def __str__(self) -> str:
        if self.period is None:
            return self.hash + self.holder
        return f"{self.hash}{self.holder}.{self.period}"
