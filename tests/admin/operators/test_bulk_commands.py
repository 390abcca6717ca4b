"""A confirmation applies an action to the runs that its preview counted."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncGenerator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin.bulk import BulkResult, describe_newer_runs
from actorjobs._admin.operators.bulk_commands import BulkCommand
from actorjobs._cli import confirm
from actorjobs._cli.selection import Selection
from actorjobs._runtime.runtime import get_admin
from tests.support.waiting import becomes


@aj.job("mail:send")
async def send() -> None: ...


@aj.job("mail:remind")
async def remind(ctx: aj.DurableContext) -> None:
    await ctx.wait_for("approval", bool)


@pytest.fixture
async def runtime(sqlite_url: str) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=sqlite_url, jobs=[send, remind]).client() as runtime:
        yield runtime


async def add_runs(runtime: aj.Runtime, count: int, *, canceled: bool = False) -> list[str]:
    run_ids = [(await send.dispatch()).id for _ in range(count)]
    for run_id in run_ids if canceled else ():
        await runtime.runs.cancel(run_id)
    return run_ids


def make_command(runtime: aj.Runtime, action: str, **selection: Any) -> BulkCommand:
    options: dict[str, Any] = {"reason": "ticket 7"}
    if action == "reschedule":
        options["run_at"] = datetime.now(UTC) + timedelta(hours=1)
    return BulkCommand.for_filter(runtime.runs, action, selection, options)


@pytest.mark.slow_variants
@pytest.mark.parametrize("action", ["cancel", "retry", "replay", "reschedule", "delete"])
async def test_newer_matches_are_left_and_reported(runtime: aj.Runtime, action: str) -> None:
    canceled = action in ("retry", "replay")
    previewed = await add_runs(runtime, 2, canceled=canceled)
    command = make_command(runtime, action, state="canceled" if canceled else "queued")
    preview = await command.preview()
    assert (preview.ids, preview.matched) == (previewed, 2)
    newer = [await runtime.runs.get(run_id) for run_id in await add_runs(runtime, 3, canceled=canceled)]
    with aj.acting_as("ann"):
        result = await command.confirm(preview.ids)
    assert (result.matched, result.done, result.notes[-1:]) == (2, 2, describe_newer_runs(3))
    assert [await runtime.runs.get(run.id) for run in newer] == newer
    [entry] = await runtime.audit.list(action=f"{action} details")
    assert (entry.principal, entry.target, entry.reason) == ("ann", f"runs {', '.join(previewed)}", "ticket 7")
    assert [entry.action for entry in await runtime.audit.list(principal="ann")] == [f"{action} finished", action]


async def test_older_run_that_comes_to_match_is_left_and_changed_run_is_skipped(runtime: aj.Runtime) -> None:
    [older] = await add_runs(runtime, 1)
    retried, _ = await add_runs(runtime, 2, canceled=True)
    command = make_command(runtime, "delete", state="canceled")
    preview = await command.preview()
    await runtime.runs.cancel(older)
    await runtime.runs.retry(retried)
    assert await command.confirm(preview.ids) == BulkResult(matched=2, done=1, skipped=1, notes=describe_newer_runs(1))
    assert {run.id for run in await runtime.runs.list()} == {older, retried}


async def test_run_that_gains_a_journal_is_spared(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[remind], grace=0) as runtime:
        handle = await remind.options(delay=3600).dispatch()
        command = make_command(runtime, "delete", state="scheduled", has_journal=False)
        preview = await command.preview()
        await runtime.runs.reschedule(handle.id, datetime.now(UTC))

        async def is_waiting() -> bool:
            return bool(await runtime.runs.list(state="scheduled", has_journal=True))

        await becomes(is_waiting)
        assert await command.confirm(preview.ids) == BulkResult(matched=1, skipped=1)


async def test_limit_selects_the_oldest_runs(runtime: aj.Runtime) -> None:
    run_ids = await add_runs(runtime, 3)
    command = make_command(runtime, "cancel", state="queued", limit=2)
    assert await command.confirm((await command.preview()).ids) == BulkResult(matched=2, done=2)
    assert [run.id for run in await runtime.runs.list(state="queued")] == run_ids[2:]


async def test_too_many_matches_are_refused(runtime: aj.Runtime) -> None:
    await add_runs(runtime, 3)
    command = make_command(runtime, "cancel", state="queued")
    assert (await command.preview(max_runs=3)).matched == 3
    with pytest.raises(aj.errors.InvalidOption, match="More than 2 runs match"):
        await command.preview(max_runs=2)


async def test_listed_runs_in_other_states_are_not_previewed(runtime: aj.Runtime) -> None:
    with aj.tenant("acme"):
        queued, unlisted = await add_runs(runtime, 2)
        scheduled = (await send.options(delay=3600).dispatch()).id
    listed = [queued, scheduled, queued]
    command = await BulkCommand.for_ids(runtime.runs, "cancel", listed, [aj.RunState.QUEUED], {"reason": None})
    assert await command.confirm((await command.preview()).ids) == BulkResult(matched=1, done=1)
    states = [(await runtime.runs.get(run_id)).state for run_id in (queued, scheduled, unlisted)]
    assert states == ["canceled", "scheduled", "queued"]
    [entry] = await runtime.audit.list(action="cancel")
    assert (entry.target, entry.tenant) == ("2 selected runs", "acme")


async def test_prompt_covers_only_the_runs_that_it_counted(
    runtime: aj.Runtime, sqlite_url: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answer(prompt: str) -> bool:
        assert prompt == "Cancel 2 runs?"
        with closing(sqlite3.connect(sqlite_url.removeprefix("sqlite:///"))) as connection, connection:
            connection.execute("UPDATE actorjobs_runs SET job = 'mail:send'")
        return True

    await add_runs(runtime, 2)
    await remind.dispatch()
    monkeypatch.setattr(confirm, "confirm", answer)
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    await confirm.change(runtime, "cancel", Selection(job="mail:send"), False, reason=None)
    assert len(await runtime.runs.list(state="queued")) == 1
    assert "Left 1 newer matching run" in capsys.readouterr().err


async def test_tenant_purge_deletes_only_what_was_shown(runtime: aj.Runtime) -> None:
    tenants = get_admin(runtime).tenants
    with aj.tenant("acme"):
        await send.dispatch()
    shown = await tenants.find("acme")
    with aj.tenant("acme"):
        newer = await send.dispatch()
    assert (await tenants.purge("acme", None, shown)).done == 1
    assert [run.id for run in await runtime.runs.list()] == [newer.id]
    with aj.tenant("acme"):
        async with runtime.batch("import"):
            await send.dispatch()
    with pytest.raises(aj.errors.RunStateConflict, match="nothing was deleted"):
        await tenants.purge("acme", None, shown)


async def test_single_deletion_and_rescheduling_record_a_reason(runtime: aj.Runtime) -> None:
    [run_id] = await add_runs(runtime, 1)
    await runtime.runs.reschedule(run_id, datetime.now(UTC) + timedelta(hours=1), reason="outage")
    assert "outage" in (await runtime.runs.history(run_id))[-1].detail["reason"]
    await runtime.runs.delete(run_id, reason="duplicate")
    assert [entry.reason for entry in await runtime.audit.list()] == ["duplicate", "outage"]
