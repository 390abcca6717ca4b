"""Every database corrects the schedules that are far ahead of its clock."""

from __future__ import annotations

from datetime import timedelta

from sqlalchemy import update

from actorjobs._store.reports import ClockCheck
from actorjobs._store.schema.tables import schedules
from actorjobs._store.store import Store
from tests.store.conformance.features.schedules import put, schedule


async def move_ahead(store: Store, name: str, lead: timedelta) -> None:
    at = await store.now() + lead
    move = update(schedules).where(schedules.c.name == name).values(next_at=at, due_at=at, last_tick_at=at)
    async with store.engine.begin() as connection:
        await connection.execute(move)


async def test_only_schedules_that_are_hours_ahead_are_corrected(store: Store) -> None:
    await put(store, schedule("far"), schedule("near"), schedule("yearly", every=None, cron="0 0 1 1 *"))
    assert await store.schedules.check_clock() == ClockCheck()
    await move_ahead(store, "far", timedelta(days=40))
    await move_ahead(store, "near", timedelta(hours=1))
    near = await store.schedules.get("near")

    assert await store.schedules.check_clock() == ClockCheck(corrected=["far"], future_tick=near.last_tick_at)
    far = await store.schedules.get("far")
    assert far.next_at is not None
    assert far.next_at <= await store.now() + timedelta(minutes=1)
    assert far.last_tick_at is None
    assert await store.schedules.get("near") == near
