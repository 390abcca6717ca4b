"""Tests for what the pages show once a run has been replayed, has recovered, or was started by hand."""

from __future__ import annotations

import re
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._store.schema.tables import runs
from actorjobs.web import Dashboard
from actorjobs.web._auth.permissions import local_user
from actorjobs.web._render.formatting import format_slot_usage
from tests.store.databases import engine_of
from tests.support.waiting import becomes
from tests.web.conftest import Order, Shop, approve, make_browser, order


@pytest.mark.slow
async def test_replayed_dead_letter_is_marked_and_not_counted(shop: Shop) -> None:
    replayed = await shop.finished_run(-1, tenant="acme")
    await shop.finished_run(-2, tenant="globex")
    await (await shop.runtime.runs.replay(replayed.id, payload=Order(id=1))).result()
    overview = await shop.text("/")
    assert '<span class="many bad">1</span>' in overview
    assert re.findall(r"q=state%3Adead_lettered\+replayed%3Ano.*?<b>(\d+)</b>", overview, re.DOTALL) == ["1"]
    listing = await shop.text("/runs", q="state:dead_lettered")
    assert listing.count(">replayed<") == 1
    assert "(1 replayed)" in listing
    assert "in no group" not in await shop.text("/errors")
    shop.as_user("cat")
    assert "No failing runs" in await shop.text("/errors")


@pytest.mark.slow_variants
@pytest.mark.parametrize("user", ["ann", "cat"])
async def test_dead_letter_without_an_error_group_is_on_the_errors_page(shop: Shop, user: str) -> None:
    await shop.finished_run(-1, tenant="acme")
    async with engine_of(shop.runtime.store).begin() as connection:  # A run can fail without an attempt.
        await connection.execute(runs.update().values(error_group=None))
    shop.as_user(user)
    page = await shop.text("/errors")
    assert "1 dead letter is in no group" in page
    assert "No failing runs" not in page


async def test_error_group_stays_live_after_its_runs_have_recovered(shop: Shop) -> None:
    failed = await shop.finished_run(-1)
    [group] = await shop.runtime.errors.list()
    await shop.runtime.runs.replay(failed.id, payload=Order(id=1))
    page = await shop.text(f"/errors/{group.id}")
    assert "No failing runs" in page
    assert "hx-get" in page


@pytest.mark.slow
async def test_run_that_failed_once_and_succeeded_shows_the_traceback(sqlite_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("flaky")
    async def flaky(ctx: aj.JobContext) -> None:
        if ctx.attempt == 1:
            raise ConnectionError("The line is busy.")

    async with aj.Runtime(store=sqlite_url, jobs=[flaky], clock=clock) as runtime:
        run = await flaky.dispatch()
        await clock.advance(minutes=5)
        assert (await run.run()).state is aj.RunState.SUCCEEDED
        page = await make_browser(Dashboard(runtime, authorize=local_user)).get(f"http://localhost/runs/{run.id}")
    assert "Traceback (most recent call last)" in page.text


@pytest.mark.slow
async def test_button_replaces_the_command_that_sends_a_message(shop: Shop) -> None:
    run = await approve.dispatch()

    async def is_waiting() -> bool:
        return (await shop.runtime.runs.explain(run.id)).status == "awaiting message"

    await becomes(is_waiting)
    assert "Send the message with `runs send`." in (await shop.runtime.runs.explain(run.id)).reasons
    page = await shop.text(f"/runs/{run.id}")
    assert "It has been waiting for the message" in page
    assert "runs send" not in page


@pytest.mark.parametrize("overlap", ["allow", "skip"])
async def test_run_now_is_the_last_run_of_its_schedule(runs_url: str, clock: aj.VirtualClock, overlap: Any) -> None:
    async with aj.Runtime(store=runs_url, jobs=[order], clock=clock).client() as runtime:
        await runtime.schedules.put(aj.Schedule("a", job=order, payload=Order(id=1), every=3600, overlap=overlap))
        unfinished = await runtime.schedules.run_now("a")
        first_at = clock.now()
        await clock.advance(minutes=7)
        latest = await runtime.schedules.run_now("a")
        schedule = await runtime.schedules.get("a")
    expected = (latest.id, clock.now()) if overlap == "allow" else (unfinished.id, first_at)
    assert (schedule.last_run, schedule.last_tick_at) == expected


def test_runs_that_outlast_their_slots_are_not_a_fraction() -> None:
    assert format_slot_usage(2, 2) == "2 of 2"
    assert format_slot_usage(9, 2) == "9 running, 2 slots"
