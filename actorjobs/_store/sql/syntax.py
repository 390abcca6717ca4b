"""The SQL fragments in which the databases differ."""

from __future__ import annotations

import re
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
    """A template that tests whether `{column}` is in the list parameter `{name}`."""
    in_keys: str
    """A condition that `name` is in the list parameter `keys`."""
    in_ids: str
    """A condition that `id` is in the list parameter `ids`."""
    id_text: str
    """An expression for `id` as a canonical string."""
    version: str
    """An expression for the newest version of `job` in the JSON `:versions`."""
    add_keys: str
    """A statement that inserts any missing limit keys from the JSON array `:new`."""
    save_keys: str
    """A statement that writes locked limit keys from `:states`, a JSON array of name and state pairs."""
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
    opaque: str = "{0}"
    """A template that hides the parameter `{0}`, of type `{1}`, from the planner.

    PostgreSQL plans every execution while the actual values look cheaper than average ones.
    Use this only where a key or an order leads to the right index regardless of estimates.
    """
    lookup_hint: str = ""
    """The optimizer hint that keeps a correlated subquery on runs from scanning the whole namespace."""
    as_text: str = "{}"
    """A template that makes the short string `{}` compatible with long text in a `UNION`."""
    concat: str = "{} || {}"
    """A template that concatenates two strings."""
    index_hint: str = ""
    """A template for a hint to use the index `{}`."""
    locks: str = "FOR UPDATE"
    lock_with_timeout: str = "SELECT {rows} {order}"
    """A template for a query that locks rows in `order`, waiting one second at most.

    `rows` must end with a `WHERE` condition.
    """
    expands_lists: bool = False
    """Whether a list is expanded to one parameter per value."""
    seeks: Literal["by value", "by row", "never"] = "by value"
    """The strategy for the loose index scan (skip scan) over partitions."""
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
    """Build a text statement whose `now`, `at`, `since`, and `expiry_since` parameters are timestamps.

    The parameters `ids`, `jobs`, `keys`, `queues`, and `limited` are lists, whose values
    must come from `pack` or `pack_ids`.

    The result is cached, because all stores use the same statements.
    """
    timestamps = sorted(set(re.findall(r":(now|at|since|expiry_since|each_since\w*)\b", sql)))
    parameters: list[Any] = [bindparam(name, type_=UtcDateTime) for name in timestamps]
    lists = ("ids", "jobs", "keys", "queues", "limited") if syntax.expands_lists else ()
    parameters += [bindparam(name, expanding=True) for name in lists if f":{name}" in sql]
    return text(sql).bindparams(*parameters)
