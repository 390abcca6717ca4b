"""An override takes its own form or flag, and selected rows follow the rules of bulk actions."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from typing import Any

import pytest

import actorjobs as aj
from tests.support.waiting import TIMEOUT_SECONDS, becomes
from tests.web.auth.test_permissions import Users
from tests.web.test_recovery import apply, list_requeued, read, read_buttons

pytestmark = pytest.mark.slow

sent: list[str] = []
outages: set[str] = set()


@aj.job("mail:send", queue="mail")
async def send(to: str) -> None:
    if to in outages:
        raise aj.Fail("The server is down.")
    sent.append(to)


@aj.job("mail:campaign")
async def campaign(ctx: aj.DurableContext, delay: float) -> None:
    await ctx.wait_for(await ctx.dispatch("send", send.options(delay=delay), "all"))


@pytest.fixture
async def users(runs_url: str) -> AsyncGenerator[Users]:
    sent.clear()
    outages.clear()
    outages.add("bob")
    async with aj.Runtime(store=runs_url, jobs=[send, campaign], grace=0) as runtime:
        yield Users(runtime)


async def finish(users: Users, run_id: str) -> aj.types.Run:
    return await users.shop.runtime.runs.wait(run_id, TIMEOUT_SECONDS)


async def finish_all(users: Users) -> None:
    for run in await users.shop.runtime.runs.list():
        await finish(users, run.id)


async def read_flags(users: Users, path: str, **query: Any) -> dict[str, list[str]]:
    """Return the flags that each form of a page submits, by the form's title."""
    html = await users.shop.text(path, **query)
    dialogs = re.findall(r'<h2 id="do-[^>]+>([^<]+)</h2>(.*?)</form>', html, re.S) or [("", html)]
    return {title: re.findall(r'type="hidden" name="(again|force)"', form) for title, form in dialogs}


async def wait_for_child(users: Users, parent_id: str) -> str:
    """Wait until a campaign is suspended, and return the ID of its child."""
    runs = users.shop.runtime.runs

    async def is_waiting() -> bool:
        return (await runs.get(parent_id)).state == "scheduled"

    await becomes(is_waiting)
    [child] = await runs.list(parent=parent_id)
    return child.id


async def test_form_of_a_failed_run_never_runs_it_again(users: Users) -> None:
    run = await finish(users, (await send.dispatch("bob")).id)
    path = f"/runs/{run.id}"
    assert not any((await read_flags(users, path)).values())
    assert await read_flags(users, f"{path}/edit") == {"": []}
    await read(users, f"{path}/edit", 409, again="true")
    outages.clear()
    await users.shop.post(f"{path}/retry")
    await finish(users, run.id)

    for action in ("replay", "edit", "edit?again=true"):
        assert (await users.request("POST", f"{path}/{action}", {"field.to": "bob"})).status_code == 409
    await finish_all(users)
    assert sent == ["bob"]

    assert await read_flags(users, path) == {"Run again?": ["again"], "Delete this run?": []}
    assert await read_flags(users, f"{path}/edit", again="true") == {"": ["again"]}
    await users.shop.post(f"{path}/replay", again="true")
    await finish_all(users)
    assert sent == ["bob", "bob"]
    assert await read_buttons(users, run.id) == []


@pytest.mark.parametrize("prefix", ["", "/api/v1"])
async def test_only_force_drops_a_dependency(users: Users, prefix: str) -> None:
    first = await send.options(delay=3600).dispatch("ann")
    blocked = await send.options(after=[first]).dispatch("cat")
    assert await read_buttons(users, first.id) == ["Cancel*", "Reschedule"]
    assert await read_buttons(users, blocked.id) == ["Cancel", "Run without dependencies"]
    assert (await read_flags(users, f"/runs/{blocked.id}"))["Run without dependencies?"] == ["force"]
    path = f"{prefix}/runs/{blocked.id}/reschedule"
    assert (await users.request("POST", path, {"at": "now"})).status_code == 409
    await users.request("POST", path, {"at": "now", "force": True})
    await finish(users, blocked.id)
    assert sent == ["cat"]


@pytest.mark.parametrize("force", [False, True])
async def test_only_a_forced_deletion_continues_a_batch(users: Users, force: bool) -> None:
    async with users.shop.runtime.batch("news") as batch:
        member = await batch.dispatch(send, "bob")
    dependent = await send.options(after=[batch]).dispatch("report")
    await finish(users, member.id)
    flags = await read_flags(users, f"/runs/{member.id}")
    assert (flags["Delete this run?"], flags["Delete and continue batch?"]) == ([], ["force"])
    for prefix in ("", "/api/v1"):
        refusal = await users.request("POST", f"{prefix}/runs/{member.id}/delete", {})
        assert (refusal.status_code, f"batches cancel {batch.id}" in refusal.text) == (409, True)
    assert "can keep 1 batch from ever succeeding" in await read(users, "/runs/bulk", action="delete", id=member.id)
    if not force:
        await users.shop.confirm(f"/batches/{batch.id}/cancel")
    await users.shop.post(f"/runs/{member.id}/delete", force=force)

    async def has_finished() -> bool:
        return (await dependent.run()).finished_at is not None

    await becomes(has_finished)
    assert sent == ["report"] * force


async def test_batch_with_only_dead_letters_can_be_canceled(users: Users) -> None:
    async with users.shop.runtime.batch("news") as batch:
        member = await batch.dispatch(send, "bob")
    await finish(users, member.id)
    assert f"/batches/{batch.id}/cancel" in await users.shop.text(f"/batches/{batch.id}")
    page = await read(users, f"/batches/{batch.id}/cancel")
    assert f"This includes 1 dead letter. To spare the dead letters, select from batch:{batch.id} state:" in page
    await users.shop.confirm(f"/batches/{batch.id}/cancel")
    assert (await member.run()).state == "canceled"


@pytest.mark.parametrize("all_matching", [False, True])
async def test_only_run_again_repeats_succeeded_runs_and_each_effect_once(users: Users, all_matching: bool) -> None:
    await finish(users, (await campaign.dispatch(0)).id)
    failed = await finish(users, (await send.dispatch("bob")).id)
    ids = [run.id for run in await users.shop.runtime.runs.list()]
    selection: dict[str, Any] = {"scope": "all", "q": "job:mail"} if all_matching else {"id": ids}
    assert "Replay 1 run?" in await read(users, "/runs/bulk", action="replay", **selection)
    assert await read_flags(users, "/runs/bulk", action="replay", **selection) == {"": []}
    assert await read_flags(users, "/runs/bulk", action="replay", again="true", **selection) == {"": ["again"]}
    assert "Replay 0 runs?" in await read(users, "/runs/bulk", action="replay", scope="all", q="state:succeeded")

    operation = await apply(users, "replay", again="true", **selection)
    await finish_all(users)
    assert sent == ["all", "all"]
    assert ["dispatches it again" in note for note in operation["notes"]] == [True]
    assert operation["failed"] == {}
    assert (await finish(users, failed.id)).replayed_as is None


async def test_selected_parent_and_child_are_restored_together(users: Users) -> None:
    runs = users.shop.runtime.runs
    parent_id = (await campaign.dispatch(3600)).id
    child_id = await wait_for_child(users, parent_id)
    await users.shop.post(f"/runs/{parent_id}/cancel", children="true")
    assert (await finish(users, parent_id)).state == "canceled"
    assert list((await apply(users, "retry", id=[child_id]))["failed"]) == [child_id]
    operation = await apply(users, "retry", id=[child_id, parent_id])
    assert (operation["runs"], operation["failed"]) == (2, {})
    await users.shop.post(f"/runs/{child_id}/reschedule", at="now")
    await finish(users, parent_id)
    assert (sent, (await runs.get(parent_id)).state) == (["all"], "succeeded")


@pytest.mark.parametrize("action", ["retry", "replay"])
async def test_only_the_oldest_selected_tick_is_recovered(users: Users, action: str) -> None:
    runtime = users.shop.runtime
    await runtime.schedules.put(aj.Schedule("digest", job=send, payload={"to": "bob"}, cron="@yearly", overlap="skip"))
    ids = [(await finish(users, (await runtime.schedules.run_now("digest")).id)).id for _ in range(3)]
    await runtime.queues.pause("mail")
    operation = await apply(users, action, id=ids[::-1])
    [requeued] = await list_requeued(users)
    assert ids[0] in (requeued, (await runtime.runs.get(requeued)).replay_of)
    page = await read(users, f"/operations/{operation['id']}")
    assert ("Left 2 runs unchanged" in page, page.count("does not allow overlap")) == (True, 1)
    assert await read_buttons(users, ids[1]) == ["Cancel"]


async def test_cancel_follows_a_successor_only_within_the_scope(users: Users, runs_url: str) -> None:
    @aj.job("mail:campaign", queue="retired")
    async def earlier_campaign(delay: float) -> None:
        raise aj.Fail("The template is missing.")

    runs = users.shop.runtime.runs
    async with aj.Runtime(store=runs_url, jobs=[earlier_campaign]) as earlier:
        original = await finish(users, (await earlier.dispatch(earlier_campaign, 3600)).id)
    successor = await runs.replay(original.id)
    child_id = await wait_for_child(users, successor.id)
    path = f"/api/v1/runs/{original.id}/cancel"
    for queues, children in ((["retired"], False), (["retired", "default"], True)):
        users.switch(queues=queues)
        assert (await users.request("POST", path, {"children": children})).status_code == 403
    assert (await successor.run()).cancel_requested_at is None

    canceled = (await users.request("POST", path, {})).json()
    assert (canceled["id"], "has been superseded" in canceled["notes"][0]) == (successor.id, True)
    assert (await finish(users, successor.id)).state == "canceled"
    assert (await runs.get(child_id)).state == "scheduled"


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/runs/{}/retry", {"children": True}),
        ("/runs/{}/retry", {"again": True}),
        ("/bulk", {"action": "retry", "q": "job:mail", "again": True}),
        ("/bulk", {"action": "delete", "q": "job:mail", "force": True}),
        ("/bulk", {"action": "reschedule", "q": "job:mail", "at": "now", "force": True, "dry_run": True}),
    ],
)
async def test_api_rejects_a_flag_that_does_not_apply(users: Users, path: str, body: dict[str, Any]) -> None:
    run = await finish(users, (await send.dispatch("bob")).id)
    response = await users.request("POST", "/api/v1" + path.format(run.id), body)
    assert (response.status_code, bool(re.search("again|children|force", response.text))) == (422, True)


async def test_support_role_cannot_run_anything_again(users: Users) -> None:
    done = await finish(users, (await send.dispatch("ann")).id)
    await finish(users, (await send.dispatch("bob")).id)
    selection = {"action": "replay", "q": "job:mail:send", "scope": "all"}
    users.switch(role="support")
    assert await read_flags(users, f"/runs/{done.id}") == {"": []}
    assert re.findall(r'<button name="(\w+)"', await users.shop.text("/runs/bulk", **selection)) == ["force"]
    await read(users, "/runs/bulk", 403, again="true", **selection)
    for path, body in (
        (f"/runs/{done.id}/replay", {"again": "true"}),
        (f"/api/v1/runs/{done.id}/replay", {"again": True}),
        ("/runs/bulk", {"again": "true", **selection}),
        ("/runs/bulk", {"again": "true", "action": "replay", "id": done.id}),
        ("/api/v1/bulk", {"again": True, "action": "replay", "q": "job:mail:send"}),
    ):
        response = await users.request("POST", path, body)
        assert (response.status_code, "dispatch" in response.text) == (403, True), path
    outages.clear()
    await apply(users, **selection)
    await finish_all(users)
    assert sent == ["ann", "bob"]

    users.switch(permissions=["view", "retry", "dispatch"])
    await users.shop.post(f"/runs/{done.id}/replay", again="true")
    await finish_all(users)
    assert sent == ["ann", "bob", "ann"]
