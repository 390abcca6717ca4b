"""The pages of the dashboard, as a browser without JavaScript gets them."""

from __future__ import annotations

import asyncio
import json
import re
from datetime import UTC, datetime, timedelta
from html import unescape
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._store.records import WorkerMetadata
from actorjobs._worker.lease import new_worker
from actorjobs.web import Dashboard, Tokens
from actorjobs.web import _cache as shared
from actorjobs.web._auth.permissions import local_user
from actorjobs.web._live_updates import ChangeFeed
from actorjobs.web._pages.fleet import success
from tests.store.conformance.support import envelope
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until
from tests.web.conftest import MARKUP, PAYLOAD, SECRET, TOKENS, Account, Order, Shop, approve, order, slow

PAGES = (
    "/",
    "/runs",
    "/errors",
    "/queues",
    "/limits",
    "/workers",
    "/jobs",
    "/jobs/shop:order",
    "/schedules",
    "/batches",
    "/audit",
)


async def test_what_takes_long_to_answer_is_asked_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    now, asked = [0.0], 0

    async def count() -> int:
        nonlocal asked
        now[0] += 3
        asked += 1
        return asked

    monkeypatch.setattr(shared, "time", SimpleNamespace(monotonic=lambda: now[0]))
    answers_by_name = shared.QueryCache()
    answers: list[int] = []
    for moment in (0, 3, 29, 33, 40):
        now[0] = float(moment)
        answers.append(await answers_by_name.fresh("count", count))
        await asyncio.sleep(0)  # the next answer comes while this one is shown
    assert answers == [1, 1, 1, 1, 2]  # nobody waits for the second one


async def done(shop: Shop, answer: str) -> str:
    """The page of an operation once it is over."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            text = await shop.text(answer.removeprefix("/ops/jobs"))
            if "Done:" in text or "has ended early" in text:
                return text
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("path", PAGES)
async def test_every_page_is_there_with_and_without_runs(shop: Shop, path: str) -> None:
    await shop.text(path)
    await shop.over(1)
    await shop.over(-1)
    text = await shop.text(path)
    assert MARKUP not in text
    assert SECRET not in text
    # Every address is below the place where the dashboard is mounted.
    links = re.findall(r'(?:href|src|action|hx-get)="(/[^"]*)"', text)
    assert [link for link in links if not link.startswith("/ops/jobs/")] == []


def test_a_job_that_has_failed_does_not_always_succeed() -> None:
    assert [success(*one) for one in ((9999, 1), (3, 1), (5, 0), (0, 0))] == [0.999, 0.75, 1, None]


async def test_a_run_with_many_attempts_begins_with_the_last_ones(shop: Shop) -> None:
    @aj.job("shop:stubborn", queue="orders", retry=aj.Retry(attempts=15, backoff=aj.Fixed(0)))
    async def stubborn(ctx: aj.JobContext) -> None:
        raise ValueError(f"attempt {ctx.attempt}")

    async with aj.Runtime(store=shop.runtime.store.url, jobs=[stubborn], grace=0) as runtime:
        run = await runtime.runs.wait((await stubborn.dispatch()).id, 60)
    text = await shop.text(f"/runs/{run.id}")
    assert "4 more errors" in text
    assert "11 more events" in text
    assert all(f'id="attempt-{number}"' in text for number in range(1, 15))


async def test_a_small_batch_is_drawn_small(shop: Shop) -> None:
    async with shop.runtime.batch("letters") as batch:
        await batch.dispatch(order, Order(id=1))
    assert 'viewBox="0 0 357 9"' in await shop.text(f"/batches/{batch.id}")


async def test_batches_in_a_batch_are_shown_and_lead_to_each_other(shop: Shop) -> None:
    async with shop.runtime.batch("letters") as outer:
        await outer.dispatch(order, Order(id=1))
        async with outer.batch("parcels") as inner:
            failed = await inner.dispatch(order, Order(id=-1))
    await shop.runtime.runs.wait(failed.id, 60)
    text = await shop.text(f"/batches/{outer.id}")
    assert f'href="/ops/jobs/batches/{inner.id}"' in text
    assert re.search("1 . shop:order", text)
    assert f'href="/ops/jobs/batches/{outer.id}">letters</a>' in await shop.text(f"/batches/{inner.id}")


async def test_a_run_shows_what_it_waits_for(shop: Shop) -> None:
    run = await approve.dispatch()
    await becomes(lambda: is_asleep(run))
    page = await shop.text(f"/runs/{run.id}")
    assert "Waits for approval" in page
    assert "Its handler waits for the message" in page
    assert "Send approval" in page
    await shop.post(f"/runs/{run.id}/messages", name="approval", value="true")
    await run.result(timeout=60)
    assert "Send approval" not in await shop.text(f"/runs/{run.id}")
    assert "message approval to run" in await shop.text("/audit")


async def is_asleep(run: aj.RunHandle[None]) -> bool:
    return (await run.run()).state == "scheduled"


async def test_a_run_shows_what_happened_and_no_secret(shop: Shop) -> None:
    run = await shop.over(-7, tags=["two words", MARKUP], tenant="acme")
    text = await shop.text(f"/runs/{run.id}")
    assert "q=tag%3A%22two+words%22" in text
    assert "ValueError" in text
    assert "order -7 &lt;script&gt;" in text
    assert f"https://traces.test/{run.trace_id}" in text
    assert (MARKUP in text, SECRET in text) == (False, False)


async def test_lists_say_why_runs_do_not_start(shop: Shop) -> None:
    await shop.runtime.queues.pause("slow")
    run = await slow.dispatch()
    assert '<span class="why queued">paused</span>' in await shop.text("/runs")
    assert json.loads(await shop.text("/api/v1/runs"))["statuses"] == {run.id: "paused"}


async def test_no_secret_leaves_the_server(shop: Shop) -> None:
    runs = [await shop.runtime.dispatch(shop.runtime.envelope("shop:order", PAYLOAD | {"id": n})) for n in (1, -1)]
    ended = [await shop.runtime.runs.wait(run.id, 60) for run in runs]
    assert SECRET in str(ended[0].result)
    assert "with pin" in ended[1].errors[0].message
    [group] = await shop.runtime.errors.list()
    paths = [f"/runs/{run.id}{more}" for run in runs for more in ("", "/edit")]
    paths += ["/runs", "/errors", f"/errors/{group.id}", "/", "/api/v1/runs", "/api/v1/errors"]
    paths += [f"/api/v1/runs/{run.id}{more}" for run in runs for more in ("", "/history", "/explain")]
    for path in paths:
        assert SECRET not in await shop.text(path), path
    assert runs[0].id not in await shop.text("/runs", q=SECRET[:7])  # nobody can guess it letter by letter
    for search, says in ((SECRET[:7], "words alone"), ('payload.accounts:"[1]"', "single values")):
        assert says in await shop.text("/runs/bulk", 422, verb="replay", scope="all", q=search)


async def test_no_search_tells_whether_a_secret_matches(shop: Shop) -> None:
    """Neither by what it finds nor by its cursor. Otherwise a secret could be guessed, letter by letter."""
    shown = [await order.dispatch(Order(id=n, email="ann@shop.test"), delay=60) for n in range(2)]
    for _ in range(3):
        await order.dispatch(Order(id=7, email=f"amqp://ann:{SECRET}@host/", pin=SECRET), delay=60)
    for guess in (
        SECRET[:7],
        f"ann {SECRET[:7]}",
        "nothing",
        "•",
        f"pin:{SECRET}",
        f'payload.email:"amqp://ann:{SECRET}@host/"',
        "payload.email:x",
    ):
        answer = (await shop.browser.get("/ops/jobs/api/v1/runs", params={"q": guess, "limit": "1"})).json()
        del answer["notes"]
        assert answer == {"runs": [], "statuses": {}, "cursor": None}, guess
    found: list[str] = []
    cursor: str | None = ""
    while cursor is not None:
        query = {"q": "ann", "limit": "1", "cursor": cursor}
        answer = (await shop.browser.get("/ops/jobs/api/v1/runs", params=query)).json()
        found += [run["id"] for run in answer["runs"] if run["payload"]["id"] != 7]
        cursor = answer["cursor"]
    assert found == [run.id for run in reversed(shown)]


async def test_an_unchanged_form_replays_the_same_payload(shop: Shop) -> None:
    run = await shop.runtime.dispatch(shop.runtime.envelope("shop:order", PAYLOAD))
    payload = (await shop.runtime.runs.wait(run.id, 60)).payload
    page = await shop.text(f"/runs/{run.id}/edit")
    fields = {name: unescape(text) for name, text in re.findall(r'<textarea name="([^"]+)"[^>]*>([^<]*)<', page)}
    fields |= {name: unescape(text) for name, text in re.findall(r'<input name="(field[^"]+)" value="([^"]*)"', page)}
    fields |= {"field.json.express": "false"}
    given: dict[str, Any] = fields
    new = (await shop.post(f"/runs/{run.id}/edit", **given)).headers["location"].rpartition("/")[2]
    assert (await shop.runtime.runs.get(new)).payload == payload


async def test_runs_are_found(shop: Shop) -> None:
    paid, failed = await shop.over(1042), await shop.over(-3)
    for search, found in {
        "state:succeeded": paid,
        "state:dead_lettered queue:orders": failed,
        "payload.id:1042": paid,
        "error:ValueError": failed,
        "since:1h until:now state:dead_lettered": failed,
        "SHOP 1042": paid,
        "order #1042": paid,
        "\u201cshop:order\u201d 1042": paid,
        "id:1042 job:shop": paid,
        "valueerror job:shop:order": failed,
        'order -3 job:"shop:order"': failed,
        "state:succeeded,canceled": paid,
    }.items():
        text = await shop.text("/runs", q=search)
        other = failed if found is paid else paid
        assert (found.id in text, other.id in text) == (True, False), search
    answer = await shop.browser.get("/ops/jobs/runs", params={"q": f" id:{paid.id}"})
    assert answer.headers["location"] == f"/ops/jobs/runs/{paid.id}"


async def test_runs_found_by_words_are_counted_where_all_are_shown(shop: Shop) -> None:
    for number in (1042, 1043, -1042):
        await shop.over(number)
    text = await shop.text("/runs", q="order 1042")
    states = re.sub(r"<[^>]+>| ", "", text[text.index('<ul class="states"') :].partition("</ul>")[0])
    assert states == "All2deadletter1succeeded1"


@pytest.mark.parametrize(
    ("query", "says"),
    [
        ({"q": "state:lost"}, "a state is one of"),
        ({"q": "tag:a tag:b"}, "tag is there twice"),
        ({"q": "job:*"}, "job is &#39;*&#39;"),
        ({"q": " ".join("abcdefghijklmnopqrstuvwxyz")}, "at most 20 words"),
        ({"q": "payload.pin:hunter2"}, "is secret"),
        ({"q": "payload.accounts.0.password:hunter2"}, "is secret"),
        ({"q": "batch:\0"}, "NUL"),
        ({"q": "since:soon"}, "takes a time"),
        ({"q": "replayed:maybe"}, "yes or no"),
        ({"cursor": "nonsense"}, "the cursor is not one"),
    ],
)
async def test_what_cannot_be_meant_is_said(shop: Shop, query: dict[str, str], says: str) -> None:
    assert says in await shop.text("/runs", 422, **query)


async def test_a_search_that_finds_nothing_says_how_it_was_understood(shop: Shop) -> None:
    await shop.over(1)
    for search, note in {
        "jbo:mail": "no filter is called jbo, so it was looked for as a field of payloads. Did you mean job:mail?",
        "colour:red": "no filter is called colour, so it was looked for as a field of payloads",
        "order.id:7": "no filter is called order.id, so order.id:7 was looked for as text. A field within others is "
        "written payload.order.id:7",
    }.items():
        assert json.loads(await shop.text("/api/v1/runs", q=search))["notes"] == [note]
    assert json.loads(await shop.text("/api/v1/runs", q="colour:red job:x"))["notes"]
    assert json.loads(await shop.text("/api/v1/runs", q="id:1"))["notes"] == []


async def test_a_field_chooses_the_runs_to_change_where_it_is_seen(shop: Shop) -> None:
    """Elsewhere in payloads there may be secrets, and the number of runs would tell of them."""
    await shop.runtime.store.dispatches.insert([envelope(payload={"card": {"digits": 1234}})])  # of an unknown job
    for name in ("ann", "bob"):
        await order.dispatch(Order(id=7, email="x", accounts=[Account(name=name, password="1234")]), delay=60)
    for search, number in {
        "name:ann": 1,
        "id:7": 2,
        "id:7 name:bob": 1,
        "id:8": 0,
        "job:shop id:7": 2,
        "digits:1234": 0,
    }.items():
        asked = {"verb": "cancel", "q": search, "dry_run": True}
        assert (await shop.browser.post("/ops/jobs/api/v1/bulk", json=asked)).json() == {"matched": number}, search
    await order.dispatch(Order(id=7, accounts=[Account(name="eve", password=""), Account(name="ann", password="")]))
    for search, says in {
        "name:ann": "payload.accounts.0.name:ann or payload.accounts.1.name:ann",
        "shop:order": "write job:shop:order",
        "pin:1234": "payload.pin is secret",
        "id:7 ann": "words alone",
    }.items():
        assert says in await shop.text("/runs/bulk", 422, verb="cancel", scope="all", q=search), search


async def test_pages_of_runs_follow_each_other(shop: Shop) -> None:
    await shop.runtime.dispatch_many([order.envelope(Order(id=n), delay=60) for n in range(60)])
    first = await shop.text("/runs")
    cursor = re.search(r"cursor=([0-9a-f-]+)", first)
    assert cursor is not None
    second = await shop.text("/runs", cursor=cursor[1])
    assert (first.count("<tr id="), second.count("<tr id=")) == (50, 10)


async def test_one_run_can_be_changed(shop: Shop) -> None:
    waiting = await order.dispatch(Order(id=5), delay=3600)
    await shop.post(f"/runs/{waiting.id}/reschedule", at="2h")
    due = (await waiting.run()).available_at
    assert abs(due - datetime.now(UTC) - timedelta(hours=2)) < timedelta(minutes=1)
    await shop.post(f"/runs/{waiting.id}/cancel", reason="a mistake")
    run = await waiting.run()
    assert (run.state, run.reason) == (aj.RunState.CANCELED, "a mistake")
    await shop.post(f"/runs/{waiting.id}/cancel", reason="again")  # two tabs: nothing happens twice
    await shop.post(f"/runs/{waiting.id}/retry")
    assert (await waiting.result(60)).total == 5
    assert (
        "the run is succeeded; this is only possible when it is canceled or dead_lettered or expired"
        in (await shop.post(f"/runs/{waiting.id}/retry", 409)).text
    )
    replayed = (await shop.post(f"/runs/{waiting.id}/replay")).headers["location"].rpartition("/")[2]
    assert (await shop.runtime.runs.get(replayed)).replay_of == waiting.id
    await shop.post(f"/runs/{waiting.id}/delete")
    await shop.text(f"/runs/{waiting.id}", 404)
    log = await shop.text("/audit")
    assert log.count("<td>ann</td>") == 5
    assert "a mistake" in log


async def test_a_dead_letter_is_replayed_with_a_corrected_payload(shop: Shop) -> None:
    run = await shop.over(-4)
    page = await shop.text(f"/runs/{run.id}/edit")
    assert "The number of the order" in page
    assert SECRET not in page
    fields: dict[str, Any] = {"field.json.id": "four", "field.text.email": "ann@example.org", "reason": "a typo"}
    fields |= {"field.maybe.pin": "••••••", "field.maybe.day": "2026-12-24"}
    again = (await shop.post(f"/runs/{run.id}/edit", 422, **fields)).text
    lost = [word for word in ("not JSON", "four", "ann@example.org", "2026-12-24", "a typo") if word not in again]
    assert lost == []
    assert "Input should be" in (await shop.post(f"/runs/{run.id}/edit", 422, **fields | {"field.json.id": '"x"'})).text
    new_id = (await shop.post(f"/runs/{run.id}/edit", **fields | {"field.json.id": "4"})).headers["location"]
    new = await shop.runtime.runs.wait(new_id.rpartition("/")[2], 60)
    assert (new.state, new.replay_of) == (aj.RunState.SUCCEEDED, run.id)
    assert (new.payload["id"], new.payload["email"], new.payload["pin"]) == (4, "ann@example.org", SECRET)


async def test_selected_runs_and_all_that_match(shop: Shop) -> None:
    failed = [await shop.over(-number) for number in (1, 2, 3)]
    asked = await shop.text("/runs/bulk", verb="retry", scope="all", q="state:dead_lettered")
    assert "Retry 3 runs?" in asked
    form: dict[str, Any] = {"verb": "retry", "scope": "all", "q": "state:dead_lettered", "reason": "mended"}
    assert "3 of 3 runs" in await done(shop, (await shop.post("/runs/bulk", **form)).headers["location"])
    for run in failed:
        await shop.runtime.runs.wait(run.id, 60)
        assert (await shop.runtime.runs.get(run.id)).attempt == 2
    some: dict[str, Any] = {"verb": "delete", "id": [run.id for run in failed[:2]]}
    assert "2 of 2 runs" in await done(shop, (await shop.post("/runs/bulk", **some)).headers["location"])
    waiting = [await order.dispatch(Order(id=n), delay=60) for n in (1, 2)]
    later: dict[str, Any] = {"verb": "reschedule", "scope": "all", "q": "queue:orders", "at": "3h"}
    assert "2 of 2 runs" in await done(shop, (await shop.post("/runs/bulk", **later)).headers["location"])
    assert {(await one.run()).available_at > datetime.now(UTC) + timedelta(hours=2) for one in waiting} == {True}
    assert "no run was selected" in await shop.text("/runs/bulk", 422, verb="delete")
    assert "there is nothing called" in await shop.text("/runs/bulk", 422, verb="paint", scope="all")


async def test_large_payloads_and_odd_searches_take_no_time(shop: Shop) -> None:
    """What took hours when patterns read a text again from each of its characters."""
    digits = "0123456789abcdef" * 12_000
    run = await shop.over(-1, tags=["large"])
    large = await order.dispatch(Order(id=1, email=digits), delay=60)
    assert digits[:30] in await shop.text("/runs")
    assert digits in await shop.text(f"/runs/{large.id}")
    assert run.id in await shop.text("/runs", q=" " * 3000)
    assert "at most 4,000 characters" in await shop.text("/runs", 422, q="token" * 1000)


async def test_a_second_click_replays_nothing_twice(shop: Shop) -> None:
    run = await shop.over(-1)
    await shop.post(f"/runs/{run.id}/replay", replayed="")
    assert "replayed meanwhile" in (await shop.post(f"/runs/{run.id}/replay", 409, replayed="")).text
    assert "replayed meanwhile" in (await shop.post(f"/runs/{run.id}/edit", 409, replayed="")).text
    form: dict[str, Any] = {"verb": "replay", "id": run.id}
    assert "0 of 0 runs" in await done(shop, (await shop.post("/runs/bulk", **form)).headers["location"])
    again = (await shop.runtime.runs.get(run.id)).replayed_as
    await shop.post(f"/runs/{run.id}/replay", replayed=again)  # after a look at the new page


async def test_an_operation_can_be_stopped_and_is_on_record_from_its_start(shop: Shop) -> None:
    for number in range(9):
        await order.dispatch(Order(id=number), delay=60)
    form: dict[str, Any] = {"verb": "cancel", "scope": "all", "q": "queue:orders", "rate": "1/s", "reason": "a strike"}
    place = (await shop.post("/runs/bulk", **form)).headers["location"].removeprefix("/ops/jobs")
    await becomes(shop.runtime.audit.list)
    assert "a strike" in await shop.text("/audit")
    app = Starlette()
    app.mount("/ops/jobs", Dashboard(shop.runtime, authorize=Tokens(TOKENS)))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as browser:
        other = Shop(shop.runtime, browser)  # the dashboard of another process
        other.as_user("cat")
        await other.text(place, 404)  # she sees what people of her tenant do
        await other.post(f"{place}/stop", 404)
        other.as_user("ann")
        assert "queue:orders" in await other.text(place)
        await other.post(f"{place}/stop")
    assert re.search(r"stopped by ann after \d of \d runs", await done(shop, place))
    assert (await shop.runtime.runs.count_by_state())[aj.RunState.SCHEDULED] > 0


async def test_a_group_of_errors_is_replayed(shop: Shop) -> None:
    for number in (-10, -11):
        await shop.over(number)
    [group] = await shop.runtime.errors.list()
    assert (group.dead_lettered, group.job) == (2, "shop:order")
    assert (group.location or "").startswith("tests/web/conftest.py:")
    assert "raise ValueError(" in group.error.frames[-1].code[2]
    page = await shop.text(f"/errors/{group.id}")
    assert "2 dead letters" in page
    form: dict[str, Any] = {
        "verb": "replay",
        "scope": "all",
        "q": f"error:{group.id} state:dead_lettered",
        "rate": "100",
    }
    assert "2 of 2 runs" in await done(shop, (await shop.post("/runs/bulk", **form)).headers["location"])
    while len(await shop.runtime.runs.list(state="dead_lettered", replayed=False)) < 2:
        await asyncio.sleep(0.02)
    assert (await shop.runtime.errors.get(group.id)).dead_lettered == 2  # what was replayed counts no more
    assert "no run fails" in await shop.text("/errors/0123456789abcdef", 404)


async def test_limits_are_set_and_set_back(shop: Shop) -> None:
    await shop.post("/limits/set", key="job=shop:order", concurrency="0", reason="the bank is closed")
    assert "the bank is closed" in await shop.text("/limits")
    await until(lambda: shop.runtime.store.limits.partitions.settings)
    held = await order.dispatch(Order(id=1))
    assert "job=shop:order is paused by an operator: the bank is closed" in await shop.text(f"/runs/{held.id}")
    await shop.post("/limits/set", 422, key="job=shop:order", concurrency="many")
    await shop.post("/limits/set", key="job=shop:order")
    assert (await held.result(60)).total == 1


async def test_queues_are_paused_resumed_and_scaled(shop: Shop) -> None:
    await shop.post("/queues/orders/pause", reason="the bank is closed")
    assert "the bank is closed" in await shop.text("/queues")
    held = await order.dispatch(Order(id=1))
    assert "paused" in await shop.text(f"/runs/{held.id}")
    await shop.post("/queues/orders/scale", concurrency="3")
    await shop.post("/queues/orders/scale", 422, concurrency="many")
    await shop.post("/queues/orders/resume")
    [queue] = [one for one in await shop.runtime.queues.list() if one.name == "orders"]
    assert (queue.is_paused, queue.concurrency) == (False, 3)
    assert (await held.result(60)).total == 1
    assert "there is no queue" in (await shop.post("/queues/nowhere/pause", 404)).text


async def test_a_run_is_dispatched_by_its_form(shop: Shop) -> None:
    fields: dict[str, Any] = {"field.json.id": "9", "field.text.email": "x"}
    assert "id" in (await shop.post("/jobs/shop:order", 422)).text
    made = await shop.post("/jobs/shop:order", **fields)
    run = await shop.runtime.runs.wait(made.headers["location"].rpartition("/")[2], 60)
    assert run.result["total"] == 9


async def test_schedules_are_paused_and_run(shop: Shop) -> None:
    daily = aj.Schedule("orders:daily", job=order, payload=Order(id=8), cron="0 7 * * *")
    await shop.runtime.schedules.put(daily)
    assert "orders:daily" in await shop.text("/schedules")
    await shop.post("/schedules/orders:daily/pause", reason="holidays")
    assert (await shop.runtime.schedules.get("orders:daily")).is_paused
    await shop.post("/schedules/orders:daily/resume")
    run = (await shop.post("/schedules/orders:daily/run")).headers["location"].rpartition("/")[2]
    assert (await shop.runtime.runs.wait(run, 60)).result["total"] == 8


async def test_workers_show_what_they_do(shop: Shop) -> None:
    run = await slow.dispatch()
    while (await run.run()).state is not aj.RunState.RUNNING:
        await asyncio.sleep(0.02)
    page = await shop.text("/workers")
    assert f"run {run.id}" in page
    assert re.search(r"event loop late by \d+ ms at most", page)


async def test_a_dead_worker_is_none_though_nobody_is_left_to_declare_it(tmp_path: Path) -> None:
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[slow])
    site = httpx.ASGITransport(Dashboard(runtime, authorize=local_user))
    async with runtime.client(), httpx.AsyncClient(transport=site, base_url="http://localhost") as browser:
        lock = tmp_path / "killed.lock"
        lock.touch()  # no process holds it
        await runtime.store.workers.register(new_worker(lock))
        await runtime.store.workers.update_metadata("killed", WorkerMetadata(queues={"slow": 1}))
        await slow.dispatch()
        assert "No worker is alive" in (await browser.get("/workers")).text
        assert "No worker serves queue slow" in (await browser.get("/")).text


async def test_open_pages_are_told_of_changes(shop: Shop) -> None:
    events = ChangeFeed(shop.runtime, list).stream()  # a test client would wait for the end of the response
    assert b"connected" in await anext(events)
    assert b"changed" not in await anext(events)
    await order.dispatch(Order(id=1))
    assert b"event: changed" in await anext(events)
    await events.aclose()
