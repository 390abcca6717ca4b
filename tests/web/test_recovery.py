"""The dashboard recommends only the recoveries that work, and applies the rules for children."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from html import unescape
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.admin import ErrorGroup
from tests.support.dead_letters import JOBS, Failures, create_failures, invoice
from tests.support.waiting import TIMEOUT_SECONDS, polling
from tests.web.auth.test_permissions import Users

pytestmark = pytest.mark.slow


@pytest.fixture
async def failures(every_url: str) -> Failures:
    return await create_failures(store=every_url)


@pytest.fixture
async def users(every_url: str, failures: Failures) -> AsyncGenerator[Users]:
    """Yield a dashboard without a worker, so that retried runs stay queued."""
    runtime = aj.Runtime(store=every_url, jobs=JOBS)
    async with runtime.client():
        yield Users(runtime)


async def read(users: Users, path: str, status: int = 200, **query: Any) -> str:
    """Return a page's text without its markup."""
    html = await users.shop.text(path, status, **query)
    return " ".join(unescape(re.sub(r"<[^>]+>", " ", html)).split())


async def read_buttons(users: Users, run_id: str) -> list[str]:
    """Return the recovery buttons of a run's page. The primary button has an asterisk."""
    [actions] = re.findall(r'<div class="actions">(.*?)</div>', await users.shop.text(f"/runs/{run_id}"), re.S)[:1]
    buttons = re.findall(r"<(?:button|a) ([^>]*)>(?:<svg.*?</svg>)?\s*([^<]+)<", actions, re.S)
    return [label + "*" * ("primary" in attributes) for attributes, label in buttons if label != "Delete"]


async def apply(users: Users, action: str, **form: Any) -> dict[str, Any]:
    """Run a bulk operation, and return its result."""
    response = await users.shop.confirm("/runs/bulk", action=action, **form)
    operation_id = response.headers["location"].rpartition("/")[2]
    async for _ in polling():
        operation: dict[str, Any] = (await users.request("GET", f"/api/v1/operations/{operation_id}")).json()
        if operation["is_finished"]:
            assert operation["error"] is None
            return operation
    raise AssertionError("Polling ends only with an exception.")


async def list_requeued(users: Users) -> set[str]:
    return {run.id for run in await users.shop.runtime.runs.list(state=["queued", "scheduled"])}


async def find_group(users: Users, job: str) -> ErrorGroup:
    [group] = await users.shop.runtime.errors.list(job=job)
    return group


async def test_run_page_offers_only_accepted_actions(users: Users, failures: Failures) -> None:
    assert await read_buttons(users, failures.charge) == ["Retry*", "Replay", "Cancel", "Edit and replay"]
    assert await read_buttons(users, failures.invalid) == ["Retry*", "Replay", "Cancel", "Edit and replay"]
    assert await read_buttons(users, failures.invoice) == ["Retry*", "Cancel"]
    assert await read_buttons(users, failures.saga) == ["Replay*", "Cancel", "Edit and replay"]
    assert await read_buttons(users, failures.quote) == ["Cancel"]
    assert await read_buttons(users, failures.dunning) == ["Run again", "Edit and run again"]
    assert "runs retry --from-step price" in await read(users, f"/runs/{failures.quote}")


async def test_run_page_offers_only_overrides_for_an_obsolete_run(users: Users, failures: Failures) -> None:
    forced = ["Cancel", "Force retry", "Force replay", "Edit and force replay"]
    reason = f"its parent, run {failures.dunning}, stopped waiting"
    assert await read_buttons(users, failures.abandoned) == forced
    assert reason in await read(users, f"/runs/{failures.abandoned}")
    assert reason in await read(users, f"/runs/{failures.abandoned}/edit", force="true")
    await read(users, f"/runs/{failures.abandoned}/edit", 409)
    assert "obsolete" not in await read(users, f"/runs/{failures.charge}")

    await users.request("POST", f"/runs/{failures.invalid}/edit", {"field.amount": "10"})
    assert await read_buttons(users, failures.invalid) == []
    [replay_id] = await list_requeued(users)
    await users.shop.runtime.runs.delete(replay_id)
    assert await read_buttons(users, failures.invalid) == forced
    assert "it had a successor" in await read(users, f"/runs/{failures.invalid}")


async def test_successor_decides_whether_a_run_can_be_replayed(runs_url: str) -> None:
    async with aj.Runtime(store=runs_url, jobs=JOBS) as runtime:
        run = await invoice.options(delay=3600).dispatch()
        await run.cancel()
        replay = await runtime.runs.wait((await run.replay(delay=0)).id, TIMEOUT_SECONDS)
        users = Users(runtime)
        assert await read_buttons(users, run.id) == []
        assert f"run {replay.id} has superseded it" in await read(users, f"/runs/{run.id}/edit", 409)


async def test_error_pages_offer_a_bulk_retry_only_where_it_works(users: Users, failures: Failures) -> None:
    async def list_retried_jobs(path: str) -> set[str]:
        jobs = {group.id: group.job for group in await users.shop.runtime.errors.list()}
        html = await users.shop.text(path)
        assert "action=replay" not in html
        return {jobs[group_id] for group_id in re.findall(r"action=retry[^\"]*q=error%3A(\w+)", html)}

    for path in ("/", "/errors"):
        assert await list_retried_jobs(path) == {"billing:charge", "billing:invoice", "billing:refund"}
    await users.shop.post(f"/runs/{failures.invoice}/retry")
    for path in ("/", "/errors"):
        assert await list_retried_jobs(path) == {"billing:refund"}

    for job, advice, can_retry in [
        ("billing:charge", "would skip or refuse these runs", False),
        ("billing:quote", "would skip or refuse these runs", False),
        ("billing:saga", "open its run and replay it", False),
        ("billing:refund", "To correct a wrong payload", True),
    ]:
        path = f"/errors/{(await find_group(users, job)).id}"
        assert advice in await read(users, path)
        assert bool(await list_retried_jobs(path)) == can_retry


async def test_overview_ends_an_error_message_with_one_period(users: Users) -> None:
    assert re.search(r"The provider is down \((at|from) [^)]+\)\.", await read(users, "/"))


async def test_refused_replay_is_a_conflict(users: Users, failures: Failures) -> None:
    path = f"/runs/{failures.invoice}"
    requests: list[tuple[str, str, dict[str, Any] | None]] = [
        ("GET", f"{path}/edit", None),
        ("POST", f"{path}/edit", {}),
        ("POST", f"{path}/replay", {}),
        ("POST", f"/api/v1{path}/replay", {}),
        ("POST", f"/api/v1{path}/replay", {"payload": {}}),
    ]
    for method, url, body in requests:
        response = await users.request(method, url, body)
        assert response.status_code == 409, url
        assert ("problem+json" in response.headers["content-type"]) == url.startswith("/api")
        assert "runs retry" in response.text
        assert "a new idempotency key" in response.text
    assert await list_requeued(users) == set()


async def test_retry_of_all_matching_runs_selects_dead_letters(users: Users, failures: Failures) -> None:
    page = await read(users, "/runs/bulk", action="retry", scope="all", q="job:billing:refund")
    assert "Retry 1 run? This applies only to the dead letters" in page
    await apply(users, "retry", scope="all", q="job:billing:refund")
    assert await list_requeued(users) == {failures.invalid}

    assert "only to the dead letters" not in await read(
        users, "/runs/bulk", action="retry", scope="all", q="state:canceled"
    )
    await apply(users, "retry", scope="all", q="state:canceled")
    assert await list_requeued(users) == {failures.invalid, failures.canceled}


@pytest.mark.parametrize("action", ["retry", "replay"])
@pytest.mark.parametrize("all_matching", [False, True])
async def test_bulk_action_skips_and_reports_an_abandoned_child(
    users: Users, failures: Failures, action: str, all_matching: bool
) -> None:
    selection = (
        {"scope": "all", "q": "queue:payments"} if all_matching else {"id": [failures.abandoned, failures.charge]}
    )
    operation = await apply(users, action, **selection)
    assert (operation["runs"], list(operation["failed"])) == (1, [failures.abandoned])
    page = await read(users, f"/operations/{operation['id']}")
    assert "Done: 1 of 2 runs." in page
    assert f"is obsolete, because its parent, run {failures.dunning}, stopped waiting" in page
    run = await users.shop.runtime.runs.get(failures.abandoned)
    assert (run.state, run.replayed_as) == ("dead_lettered", None)


async def test_retry_of_selected_runs_reports_a_replayed_run(users: Users, failures: Failures) -> None:
    replay = await users.shop.runtime.runs.replay(failures.invalid, payload={"amount": 10})
    await users.shop.runtime.runs.delete(replay.id)  # Retention deletes a success before a dead letter.
    operation = await apply(users, "retry", id=[failures.invalid, failures.charge])
    assert await list_requeued(users) == {failures.charge}
    assert (operation["runs"], list(operation["failed"])) == (1, [failures.invalid])


@pytest.mark.parametrize("all_matching", [False, True])
async def test_only_a_forced_bulk_retry_revives_an_abandoned_child(
    users: Users, failures: Failures, all_matching: bool
) -> None:
    search = {"scope": "all", "q": f"parent:{failures.dunning}"}
    selection: dict[str, Any] = search if all_matching else {"id": failures.abandoned}
    await apply(users, "retry", **selection)
    assert await list_requeued(users) == set()
    assert "Force retry 1 run?" in await read(users, "/runs/bulk", action="retry", force="true", **selection)
    await apply(users, "retry", force="true", **selection)
    assert await list_requeued(users) == {failures.abandoned}
    assert (await users.shop.runtime.audit.list())[0].target.endswith(" by force")


@pytest.mark.parametrize("selected", ["invoice", "invoice charge", "charge invoice", ""])
async def test_included_child_counts_once(users: Users, failures: Failures, selected: str) -> None:
    ids = [getattr(failures, name) for name in selected.split()]
    selection: dict[str, Any] = {"id": ids} if ids else {"scope": "all", "q": "job:billing:invoice"}
    assert "Retry 2 runs?" in await read(users, "/runs/bulk", action="retry", **selection)
    operation = await apply(users, "retry", **selection)
    assert (operation["runs"], operation["total"], operation["skipped"], operation["failed"]) == (2, 2, 0, {})
    assert await list_requeued(users) == {failures.invoice, failures.charge}


@pytest.mark.parametrize("scope", [{"queues": ["default"]}, {"jobs": ["billing:invoice"]}, {"tenants": ["acme"]}])
async def test_child_outside_the_scope_is_not_retried_through_its_parent(
    users: Users, failures: Failures, scope: dict[str, Any]
) -> None:
    users.switch(**scope)
    for prefix in ("", "/api/v1"):
        assert (await users.request("POST", f"{prefix}/runs/{failures.invoice}/retry", {})).status_code == 409
    selections: list[dict[str, Any]] = [{"id": failures.invoice}, {"scope": "all", "q": "job:billing:invoice"}]
    for selection in selections:
        assert "Retry 1 run?" in await read(users, "/runs/bulk", action="retry", **selection)
        operation = await apply(users, "retry", **selection)
        assert (operation["runs"], list(operation["failed"])) == (0, [failures.invoice])
    assert await list_requeued(users) == set()


async def test_cancel_says_whether_a_dead_letter_may_compensate(users: Users, failures: Failures) -> None:
    assert "may be resumed to compensate" in await read(users, f"/runs/{failures.invoice}")
    assert "nothing is compensated" in await read(users, f"/runs/{failures.charge}")
    selections: list[dict[str, Any]] = [
        {"id": list(failures)},
        {"scope": "all", "q": "job:billing:"},
    ]
    for selection in selections:
        page = await read(users, "/runs/bulk", action="cancel", **selection)
        assert "Cancel 6 runs?" in page
        assert "This includes 6 dead letters. 3 durable runs among them may be resumed" in page
        assert "state:scheduled,queued,running,retrying" in page
    body = {"action": "cancel", "q": "job:billing:invoice", "dry_run": True}
    [note] = (await users.request("POST", "/api/v1/bulk", body)).json()["notes"]
    assert note.startswith("This includes 1 dead letter.")


async def test_notes_are_shown_only_on_the_page_of_their_run(users: Users, failures: Failures) -> None:
    location = (await users.shop.post(f"/runs/{failures.quote}/cancel")).headers["location"]
    notes = location.partition("?notes=")[2]
    assert "force=True" in await read(users, f"/runs/{failures.quote}", notes=notes)
    assert "force=True" not in await read(users, f"/runs/{failures.saga}", notes=notes)
    assert "Call us" not in await read(users, f"/runs/{failures.quote}", notes="Call us")


async def test_dashboard_without_the_jobs_says_what_it_could_not_check(every_url: str, failures: Failures) -> None:
    runtime = aj.Runtime(store=every_url)
    async with runtime.client():
        users = Users(runtime)
        replay = (await users.request("POST", f"/api/v1/runs/{failures.invalid}/replay", {})).json()
        [unserved] = replay["notes"]
        assert "queue 'default'" in unserved
        changed = await users.request("POST", f"/api/v1/runs/{replay['id']}/reschedule", {"at": "1h"})
        [unchecked] = changed.json()["notes"]
        assert "--app" in unchecked
        assert (await apply(users, "reschedule", id=[replay["id"]], at="2h"))["notes"][1:] == [unchecked]
        location = (await users.shop.post(f"/runs/{replay['id']}/reschedule", at="3h")).headers["location"]
        assert unchecked in await read(users, f"/runs/{replay['id']}", notes=location.partition("?notes=")[2])


@pytest.mark.parametrize("action", ["replay", "edit"])
async def test_page_of_a_replay_names_a_queue_without_a_worker(users: Users, failures: Failures, action: str) -> None:
    form = {"field.amount": "10"}
    location = (await users.shop.post(f"/runs/{failures.invalid}/{action}", **form)).headers["location"]
    path, _, notes = location.removeprefix("/ops/jobs").partition("?notes=")
    assert "so its runs will wait" in await read(users, path, notes=notes)


async def test_dashboard_reports_runs_that_are_out_of_order(sqlite_url: str) -> None:
    @aj.job("ordered:apply", limits=aj.Ordered(), retries=0)
    async def post(fails: bool) -> None:
        if fails:
            raise ConnectionError

    async with aj.Runtime(store=sqlite_url, jobs=[post]) as runtime:
        dead, _, last = [await post.dispatch(fails) for fails in (True, True, False)]
        await last.result(timeout=TIMEOUT_SECONDS)
        users = Users(runtime)
        assert "This applies it late. To drop it instead, cancel it." in await read(users, f"/runs/{dead.id}")
        operation = await apply(users, "retry", scope="all", q="job:ordered:apply")
        page = await read(users, f"/operations/{operation['id']}")
        assert "Left 2 runs unchanged" in page
        assert "It is out of order" in page
