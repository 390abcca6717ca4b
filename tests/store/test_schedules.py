"""The ownership, bookkeeping and failures of stored schedules."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from actorjobs._model.run import Envelope, RunState
from actorjobs._store.reports import DueSchedules, ScheduleInfo
from actorjobs._store.schedules import ERROR_DELAY, HOLD_INTERVAL, build_declaration, scheduled_job_name
from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs.errors import InvalidOption, StoreUnavailable, UnknownSchedule
from tests.store.conformance.features.schedules import put, schedule, tick
from tests.store.conformance.support import JOB, QUEUE, create_run_in, envelope, insert_runs, later, run_id
from tests.store.databases import write_schedule


async def list_names(store: Store) -> Sequence[str]:
    return [info.name for info in await store.schedules.list()]


def test_digest_depends_only_on_the_definitions() -> None:
    digest = build_declaration([schedule("a"), schedule("b")]).digest
    assert build_declaration([schedule("b"), schedule("a")]).digest == digest
    for changed in (schedule("c"), schedule("b", every=61), schedule("b", job=envelope(priority=9))):
        assert build_declaration([schedule("a"), changed]).digest != digest


async def test_schedule_reports_its_definition_and_last_tick(store: Store, clock: VirtualClock) -> None:
    start = clock.now()
    await put(store, schedule(job=envelope(tenant="acme"), misfire="all"), is_declared=True)
    await clock.advance(120)
    _, last = (await tick(store)).runs
    definition = {"name": "a", "job": JOB, "queue": QUEUE, "tenant": "acme", "payload": {"n": 1}, "every": 60}
    ticks = {"next_at": later(start, 180), "last_tick_at": later(start, 120), "last_run": last.id}
    assert await store.schedules.get("a") == ScheduleInfo(
        **definition, **ticks, misfire="all", is_declared=True, has_worker=False
    )


async def test_schedules_of_other_namespaces_are_untouched(store: Store, foreign: Store, clock: VirtualClock) -> None:
    await put(foreign, schedule("a"), schedule("b", job=envelope(tenant="acme")))
    await clock.advance(61)
    before = await foreign.schedules.list()
    assert (await store.schedules.due(), await store.schedules.overdue()) == (DueSchedules(names={}), {})
    assert not (await store.schedules.tick(["a"]))[0].runs
    await put(store, schedule("b"), schedule("a"))
    assert await list_names(store) == ["a", "b"]
    await store.schedules.pause("b", None)
    await store.schedules.delete("a")
    assert (await list_names(store), await foreign.schedules.list()) == (["b"], before)


async def test_only_a_release_changes_the_tenant_of_a_schedule(store: Store) -> None:
    acme, globex = (envelope(tenant=tenant) for tenant in ("acme", "globex"))
    await put(store, schedule("a", job=acme))
    await put(store, schedule("b", job=acme), is_declared=True)
    for name in "ab":
        with pytest.raises(InvalidOption, match="belongs to another tenant"):
            await put(store, schedule(name, job=globex))
    result = await store.schedules.declare(build_declaration([schedule(name, job=globex) for name in "ab"]))
    assert result.taken_names == {"a"}
    assert [info.tenant for info in await store.schedules.list()] == ["acme", "globex"]


async def test_authorization_does_not_carry_over_to_another_tenant(store: Store) -> None:
    stored, _ = await store.schedules.put(schedule(job=envelope(tenant="globex")))
    api = store.schedules
    for change, arguments in ((api.pause, [None]), (api.resume, []), (api.record_run, [run_id()]), (api.delete, [])):
        for tenant in ("acme", "other", None):
            with pytest.raises(UnknownSchedule, match="another tenant"):
                await change("a", *arguments, authorized=replace(stored, tenant=tenant))
        await change("a", *arguments, authorized=stored)


async def test_corrupt_schedule_is_reported_and_replaced_only_without_a_tenant(
    store: Store, clock: VirtualClock
) -> None:
    await put(store, schedule())
    await write_schedule(store, "a", envelope="{", timing="{")
    await clock.advance(70)
    info = await store.schedules.get("a")
    assert (info.job, scheduled_job_name("{"), scheduled_job_name(envelope().model_dump_json())) == ("", "", JOB)
    assert "envelope is corrupt" in info.last_error
    assert await store.schedules.overdue() == {"a": 10}
    with pytest.raises(InvalidOption):
        await put(store, schedule(job=envelope(tenant="acme")))
    info, dropped = await store.schedules.put(schedule())
    assert (info.next_at, info.last_error, dropped) == (later(clock.now(), 50), None, {})


async def test_redeclaration_restores_changed_schedules_but_not_deleted_ones(store: Store, clock: VirtualClock) -> None:
    await put(store, *(schedule(name, every=30) for name in "ab"), is_declared=True)
    await store.schedules.delete("b")
    await clock.advance(60)
    result = await store.schedules.declare(build_declaration([schedule("a"), schedule("b")]), redeclare=True)
    assert result.dropped == {"a": 2}
    assert [(info.name, info.every) for info in await store.schedules.list()] == [("a", 60)]


async def test_missed_ticks_add_up(store: Store, clock: VirtualClock) -> None:
    await put(store, schedule(misfire="skip", overlap="skip"))
    await write_schedule(store, "a", missed=5)
    await clock.advance(180)
    ticked = await tick(store)
    assert (ticked.missed, ticked.templates["a"].job) == ({"a": 2}, JOB)
    await clock.advance(180)
    info, dropped = await store.schedules.put(schedule(every=30))
    assert (info.missed, dropped) == (10, {"a": 3})
    for expected in (2, 0):
        await clock.advance(60)
        info, dropped = await store.schedules.pause("a", None)
        assert (info.missed, dropped) == (12, expected)


async def test_due_schedules_come_longest_waiting_first(store: Store, clock: VirtualClock) -> None:
    await put(store, schedule("a"), schedule("c", every=90))
    await put(store, schedule("b", every=45), is_declared=True)
    await clock.advance(60)
    await store.schedules.resume("a")  # Resuming an active schedule skips no tick.
    due = await store.schedules.due()
    assert (list(due.names.items()), due.next_due) == ([("b", True), ("a", False)], 30)
    assert await store.schedules.overdue() == {"b": 15}
    [ticked] = await store.schedules.tick(["a", "c"])
    assert [run.meta["schedule"] for run in ticked.runs] == ["a"]


async def test_failing_schedule_is_isolated_postponed_and_reported_once(store: Store, clock: VirtualClock) -> None:
    def fail_b(run: Envelope) -> Envelope:
        if run.meta["schedule"] == "b":
            raise ValueError("Broken.")
        return run

    await put(store, *map(schedule, "abc"))
    await clock.advance(60)
    results = await store.schedules.tick(["a", "b", "c"], fail_b)
    assert [run.meta["schedule"] for result in results for run in result.runs] == ["a", "c"]
    assert [result.errors for result in results if result.errors] == [{"b": "ValueError: Broken."}]
    delay = ERROR_DELAY.total_seconds()
    assert await store.schedules.due() == DueSchedules(names={}, next_due=delay)
    await clock.advance(delay)
    assert [result.errors for result in await store.schedules.tick(["b"], fail_b)] == [{}]
    assert await store.schedules.overdue() == {"b": delay}
    assert (await store.schedules.get("b")).last_error == "ValueError: Broken."
    await clock.advance(delay)
    assert len((await tick(store)).runs) == 1
    assert (await store.schedules.get("b")).last_error is None


async def test_outage_is_not_blamed_on_a_schedule(store: Store, clock: VirtualClock) -> None:
    def fail(run: Envelope) -> Envelope:
        raise StoreUnavailable("The store is unavailable.")

    await put(store, schedule())
    await clock.advance(60)
    with pytest.raises(StoreUnavailable):
        await store.schedules.tick(["a"], fail)
    assert len((await tick(store)).runs) == 1


async def test_held_and_rejected_ticks_are_tried_again_later(store: Store, clock: VirtualClock) -> None:
    await put(store, schedule(overlap="queue"), schedule("b", job=envelope(queue="q" * 101)))
    await store.schedules.record_run("a", *await insert_runs(store, envelope()))
    await clock.advance(60)
    assert not (await tick(store)).runs
    assert await store.schedules.due() == DueSchedules(names={}, next_due=HOLD_INTERVAL.total_seconds())
    await store.schedules.delete("a")
    assert await store.schedules.due() == DueSchedules(names={}, next_due=ERROR_DELAY.total_seconds())


async def test_only_a_tick_that_creates_a_run_cancels_the_last_run(store: Store, clock: VirtualClock) -> None:
    await put(store, schedule(every=3600, misfire="skip", overlap="cancel_running"))
    [last_id] = await insert_runs(store, envelope())
    await store.schedules.record_run("a", last_id)
    await clock.advance(5400)
    assert (await tick(store)).missed == {"a": 1}
    assert (await store.runs.get(last_id)).state == RunState.QUEUED
    await clock.advance(1800)
    assert len((await tick(store)).runs) == 1
    assert (await store.runs.get(last_id)).state == RunState.CANCELED


async def test_last_run_is_replaced_once_it_has_finished_or_by_its_replay(store: Store) -> None:
    await put(store, schedule(overlap="skip"))
    done, dead = [await create_run_in(store, state) for state in (RunState.SUCCEEDED, RunState.DEAD_LETTERED)]
    for run in (done, dead):
        await store.schedules.record_run("a", run.id)
    [replay] = await insert_runs(store, envelope(replay_of=dead.id))
    await store.schedules.record_run("a", done.id)
    assert (await store.schedules.get("a")).last_run == replay
