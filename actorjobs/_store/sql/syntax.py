"""The SQL fragments in which the databases differ."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cache
from typing import Any

from sqlalchemy import TextClause, bindparam, text

from actorjobs._store.schema.columns import UtcDateTime
from actorjobs._store.schema.tables import WAITING_SQL


@dataclass(frozen=True, slots=True, kw_only=True)
class SqlSyntax:
    """The SQL fragments of one database."""

    now: str
    in_list: str
    """A template that tests whether `{column}` is in the list parameter `{name}`."""
    in_ids: str
    """A condition that `id` is in the list parameter `ids`."""
    id_text: str
    """An expression for `id` as a canonical string."""
    is_supported: str
    """A condition that the JSON object `:versions`, of versions by job, supports a run's version."""
    pack: Callable[[Sequence[str]], Any]
    """A function that converts a list to a parameter for `in_list`."""
    pack_ids: Callable[[Sequence[str]], Any]
    """A function that converts valid IDs to the parameter for `in_ids`."""
    to_datetime: Callable[[Any], datetime]
    """A function that converts the driver's timestamps to `datetime`."""
    is_waiting: tuple[str, ...] = (WAITING_SQL,)
    """The conditions that select waiting runs, one per range of the due-runs index."""
    seconds: str = "INTERVAL '{}' SECOND"
    """A template for an interval of `{}` seconds."""
    lookup_hint: str = ""
    """The optimizer hint that keeps a correlated subquery on runs from scanning the whole namespace."""
    as_text: str = "{}"
    """A template that makes the short string `{}` compatible with long text in a `UNION`."""
    concat: str = "{} || {}"
    """A template that concatenates two strings."""
    index_hint: str = ""
    """A template for a hint to use the index `{}`."""
    locks: str = "FOR UPDATE"
    expands_lists: bool = False
    """Whether a list is expanded to one parameter per value."""
    has_partial_indexes: bool = True
    """Whether an index can omit rows. If not, it also has the columns of its condition."""
    has_correlated_ranges: bool = True
    """Whether a correlated subquery can seek to a range of an index, and not only to equal values."""
    has_returning: bool = False
    """Whether `UPDATE` supports `RETURNING`."""

    @property
    def skip_locked(self) -> str:
        """The clause that locks rows and skips locked ones, if there are row locks."""
        return f"{self.locks} SKIP LOCKED" if self.locks else ""


def union_all(queries: Sequence[str]) -> str:
    """Combine queries. On MySQL, each may have its own order, limit, and locking clause."""
    return queries[0] if len(queries) == 1 else " UNION ALL ".join(f"({query})" for query in queries)


@cache
def statement(syntax: SqlSyntax, sql: str) -> TextClause:
    """Return the cached result of `build_statement`. All stores use the same statements."""
    return build_statement(syntax, sql)


def build_statement(syntax: SqlSyntax, sql: str) -> TextClause:
    """Build a text statement whose `now`, `at`, `since`, and `expiry_since` parameters are timestamps.

    The parameters `ids`, `jobs`, `keys`, `queues`, and `limited` are lists, whose values
    must come from `pack` or `pack_ids`.
    """
    timestamps = sorted(set(re.findall(r":(now|at|since|expiry_since)\b", sql)))
    parameters: list[Any] = [bindparam(name, type_=UtcDateTime) for name in timestamps]
    lists = ("ids", "jobs", "keys", "queues", "limited") if syntax.expands_lists else ()
    parameters += [bindparam(name, expanding=True) for name in lists if f":{name}" in sql]
    return text(sql).bindparams(*parameters)
