"""The SQL fragments in which the databases differ."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Any, Literal

from sqlalchemy import TextClause, bindparam, text

from actorjobs._store.schema.columns import UtcDateTime
from actorjobs._store.schema.tables import WAITING_SQL


@dataclass(frozen=True, slots=True, kw_only=True)
class SqlSyntax:
    """The SQL fragments of one database."""

    now: str
    in_list: str
    """The condition that `{column}` is one of the values in the parameter `{name}`, for statements that are text."""
    version: str
    """The newest version of `job` that the parameter `versions` has, a JSON object."""
    add_keys: str
    """Adds the keys in the parameter `new`, a JSON array, except those that are there."""
    pack: Callable[[Sequence[str]], Any]
    """Makes such a parameter."""
    to_datetime: Callable[[Any], datetime]
    """Reads a time as the driver returns it."""
    is_waiting: tuple[str, ...] = (WAITING_SQL,)
    """The condition for runs that wait, in the parts that the index of due runs has."""
    seconds: str = "INTERVAL '{}' SECOND"
    """An interval of `{}` seconds."""
    as_text: str = "{}"
    """A name, `{}`, in a column of a UNION that also has long texts."""
    index_hint: str = ""
    """The hint for an index, `{}`."""
    locks: str = "FOR UPDATE"
    locks_briefly: str = "SELECT {rows} {order}"
    """A query that locks `rows`, which end with a condition, in this `order`. It waits for a second at most."""
    expands: bool = False
    """Whether a list is written out as so many parameters."""
    seeks: Literal["by value", "by row", "never"] = "by value"
    """The way a recursive query seeks from one lane to the next."""
    returns: bool = False
    """Whether UPDATE returns what it has changed."""

    @property
    def skip_locked(self) -> str:
        """The clause that locks rows and skips locked ones. Empty without row locks."""
        return f"{self.locks} SKIP LOCKED" if self.locks else ""

    def text(self, sql: str) -> TextClause:
        """The statement. Its parameters `ids`, `jobs`, `keys`, `queues` and `limited` are lists, made by `pack`."""
        names = [name for name in ("ids", "jobs", "keys", "queues", "limited") if self.expands and f":{name}" in sql]
        lists: list[Any] = [bindparam(name, expanding=True) for name in names]
        return text(sql).bindparams(*lists)


@cache
def statement(words: SqlSyntax, sql: str) -> TextClause:
    """A statement in these words, whose times are bound as such. Kept, since each store has the same ones."""
    times = [name for name in ("now", "at", "since") if f":{name}" in sql]
    return words.text(sql).bindparams(*(bindparam(name, type_=UtcDateTime) for name in times))
