"""A single duplicate takes few round trips, and builds no statements."""

from __future__ import annotations

import gc
import weakref
from typing import Any, NamedTuple

import pytest
from sqlalchemy import Connection, Engine, event, select

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.run import new_id
from actorjobs._store.schema.bulk import lock_rows
from actorjobs._store.schema.tables import runs
from tests.store.conformance.support import insert_runs
from tests.store.round_trips.dispatches import DEBOUNCE, build, repeat
from tests.store.round_trips.support import Trial, count_round_trips


class Duplicate(NamedTuple):
    fields: dict[str, Any]
    postgres_round_trips: int
    mysql_round_trips: int
    is_replaced: bool = False


DUPLICATES = {
    "key": Duplicate({"keyed": True}, 7, 8),
    "unique": Duplicate({"rule": Unique()}, 7, 8),
    "debounce": Duplicate({"rule": DEBOUNCE}, 11, 14, is_replaced=True),
}


@pytest.mark.parametrize("duplicate", DUPLICATES.values(), ids=DUPLICATES)
async def test_round_trips(any_url: str, duplicate: Duplicate) -> None:
    async def perform(trial: Trial) -> None:
        ids = await insert_runs(trial.store, *build(trial, **duplicate.fields))
        await repeat(trial, build(trial, **duplicate.fields), ids, replaced=duplicate.is_replaced)

    expected = duplicate.postgres_round_trips if any_url.startswith("postgres") else duplicate.mysql_round_trips
    assert await count_round_trips(any_url, perform, 1) == expected


@pytest.mark.parametrize("duplicate", DUPLICATES.values(), ids=DUPLICATES)
async def test_statements_are_reused(any_url: str, duplicate: Duplicate) -> None:
    executed: set[object] = set()

    def record(_connection: Connection, statement: object, *_: object) -> None:
        executed.add(statement)

    async def perform(trial: Trial) -> None:
        ids = await insert_runs(trial.store, *build(trial, **duplicate.fields))
        await repeat(trial, build(trial, **duplicate.fields), ids, replaced=duplicate.is_replaced)
        known = set(executed)
        await repeat(trial, build(trial, **duplicate.fields), ids, replaced=duplicate.is_replaced)
        assert [str(statement) for statement in executed - known] == []

    event.listen(Engine, "before_execute", record)
    try:
        await count_round_trips(any_url, perform, 1)
    finally:
        event.remove(Engine, "before_execute", record)


async def test_single_use_queries_are_not_cached(any_url: str) -> None:
    def lock(connection: Connection) -> weakref.ref[Any]:
        query = select(runs.c.id)
        lock_rows(connection, query, [new_id()])
        return weakref.ref(query)

    async def perform(trial: Trial) -> None:
        reference = await trial.store._context.database.write(lock)
        gc.collect()
        assert reference() is None

    await count_round_trips(any_url, perform, 1)
