"""Insert old records directly, which is far faster than performing runs."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from sqlalchemy import ColumnElement, Table, func, insert, select

from actorjobs._model.run import new_id
from actorjobs._store.schema.tables import batches, runs
from actorjobs._store.store import Store

AGE = timedelta(days=10)


async def add_rows(store: Store, table: Table, rows: Sequence[dict[str, Any]], **shared: Any) -> None:
    if "namespace" in table.c:
        shared["namespace"] = store._context.namespace
    values = [shared | row for row in rows]
    await store._context.database.write(lambda connection: connection.execute(insert(table), values))


async def count_rows(store: Store, table: Table, *conditions: ColumnElement[bool]) -> int:
    if "namespace" in table.c:
        conditions = (*conditions, table.c.namespace == store._context.namespace)
    query = select(func.count()).select_from(table).where(*conditions)
    return await store._context.database.read(lambda connection: connection.execute(query).scalar_one())


async def add_runs(store: Store, count: int, *, in_batches: Sequence[str | None] = (None,), **values: Any) -> list[str]:
    """Add `count` runs to each batch. By default, they succeeded `AGE` ago."""
    at = await store.now() - AGE
    rows: list[dict[str, Any]] = [
        {"id": new_id(), "batch": batch, "finished_at": at + timedelta(microseconds=number)} | values
        for batch in in_batches
        for number in range(count)
    ]
    defaults = {"job": "old:job", "queue": "old", "priority": 5, "max_attempts": 1, "payload": "{}", "attempt": 1}
    await add_rows(store, runs, rows, **defaults, state="succeeded", inserted_at=at, available_at=at)
    return [row["id"] for row in rows]


async def add_batches(store: Store, count: int, *, members: int, **values: Any) -> list[str]:
    """Add batches that succeeded `AGE` ago."""
    at = await store.now() - AGE
    ids = [new_id() for _ in range(count)]
    rows = [{"id": batch_id, **values} for batch_id in ids]
    await add_rows(store, batches, rows, name="old", state="succeeded", created_at=at, sealed_at=at, ended_at=at)
    await add_runs(store, members, in_batches=ids)
    return ids
