"""Recover the failed ticks of a schedule as its overlap policy allows."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from tests.features.recovery.shop import (
    Shop,
    charge,
    effects,
    ledger,
)


async def fail_three_ticks(shop: Shop, overlap: Any) -> list[str]:
    """Return the IDs of the dead letters, oldest first."""
    schedule = aj.Schedule("sweep", job=charge.envelope("sweep"), every=600, overlap=overlap)
    await shop.fail(shop.runtime.schedules.put(schedule), "sweep", seconds=1800)
    await shop.runtime.schedules.pause("sweep")
    return sorted(run.id for run in await shop.runs.list())


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["retry", "replay"])
@pytest.mark.parametrize("overlap", ["skip", "queue", "cancel_running"])
async def test_ticks_are_recovered_one_at_a_time(shop: Shop, overlap: str, command: str) -> None:
    ids = await fail_three_ticks(shop, overlap)
    await shop.runtime.queues.pause("default")
    recover = getattr(shop.runs, f"{command}_many")
    result = await recover(everything=True)
    assert [run_id for run_id, _ in result.failed] == ids[1:]
    [note] = result.notes
    assert note.startswith("Left 2 runs unchanged")
    assert "`schedules pause sweep`" in note
    with pytest.raises(aj.RunStateConflict, match="does not allow overlap"):
        await getattr(shop.runs, command)(ids[2], force=True)
    assert "`runs retry`" not in await shop.advice(ids[2])

    await shop.runtime.queues.resume("default")
    for _ in ids:
        await shop.work()
        await recover(everything=True)
    assert effects == ["sweep"] * 3


async def test_ticks_that_may_overlap_are_recovered_together(shop: Shop) -> None:
    await fail_three_ticks(shop, "allow")
    await shop.recover()
    assert effects == ["sweep"] * 3


async def test_recovered_tick_counts_as_the_running_one(shop: Shop) -> None:
    ids = await fail_three_ticks(shop, "skip")
    await shop.runtime.queues.pause("default")
    await shop.runs.retry(ids[0])
    await shop.runtime.schedules.resume("sweep")
    await shop.work(600)
    assert len(await shop.runs.list()) == 3


async def test_other_tenant_cannot_occupy_a_schedule(shop: Shop) -> None:
    await fail_three_ticks(shop, "skip")
    with aj.tenant("acme"):
        forged = await shop.fail(charge.options(meta={"schedule": "sweep", "tick": ""}).dispatch("a"), "a")
    await shop.runs.retry(forged.id)
    assert (await shop.runtime.schedules.get("sweep")).last_run != forged.id


@pytest.mark.slow_variants
@pytest.mark.parametrize("command", ["retry", "replay"])
async def test_tick_that_holds_its_key_is_recovered_before_the_tick_behind_it(shop: Shop, command: str) -> None:
    schedule = aj.Schedule("sweep", job=ledger.envelope("sweep"), every=600, overlap="skip")
    await shop.fail(shop.runtime.schedules.put(schedule), "sweep", seconds=1300)
    await getattr(shop.runs, f"{command}_many")(everything=True)
    await shop.work()
    assert effects == ["sweep", "sweep"]
