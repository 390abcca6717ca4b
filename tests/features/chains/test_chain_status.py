"""The state of a chain, and the cause of its wait, as its handle and the diagnostics report them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._admin.diagnostics import doctor
from actorjobs._runtime.runtime import get_admin
from actorjobs.testing import InlineDispatcher, RecordingDispatcher
from actorjobs.testing.harness import JobHarness
from actorjobs.web import Dashboard, User
from tests.conftest import MakeRuntime
from tests.features.isolated_jobs import read_current_in_child
from tests.web.conftest import make_browser
from tests.web.pages.test_overview import list_issues, render

SECRET = "hunter2-hunter2"


class Scan(BaseModel):
    error: str = ""
    pin: Annotated[str, Field(repr=False)] = ""


@aj.job("status:extract", queue="ocr")
async def extract(scan: Scan) -> None:
    if scan.error:
        raise aj.Fail(f"{scan.error} {scan.pin}")


@aj.job("status:embed", queue="index")
async def embed() -> None: ...


@aj.job("status:publish")
async def publish() -> None: ...


async def start(error: str = "", pin: str = "") -> aj.RunHandle[Any]:
    return await aj.chain(extract.step(Scan(error=error, pin=pin)), embed.step(), publish.step()).dispatch()


async def read_status(handle: aj.RunHandle[Any]) -> tuple[str, str]:
    run = await handle.current()
    return run.job.removeprefix("status:"), run.state


async def list_causes(runtime: aj.Runtime) -> list[str]:
    return [finding.message for finding in await runtime.diagnose() if "dead-lettered" in finding.message]


@pytest.fixture
async def harness() -> AsyncIterator[JobHarness]:
    async with JobHarness(extract, embed, publish, store="sqlite://") as harness:
        yield harness


async def test_current_link_advances_with_the_chain(harness: JobHarness) -> None:
    runtime = harness.runtime
    await runtime.queues.pause("ocr")
    await runtime.queues.pause("index")
    handle = await start()
    assert await read_status(handle) == ("extract", "queued")
    await runtime.queues.resume("ocr")
    await harness.advance(2)
    assert await read_status(handle) == ("embed", "scheduled")
    await runtime.queues.resume("index")
    await harness.advance(2)
    assert await read_status(handle) == ("publish", "succeeded")


async def test_failed_chain_is_dead_lettered_until_its_link_is_replayed(harness: JobHarness) -> None:
    runtime = harness.runtime
    handle = await start("Rejected")
    await harness.advance(2)
    failed = await runtime.runs.current(handle.id)
    assert (failed.job, failed.state) == ("status:extract", "dead_lettered")
    assert (await handle.run()).state == "scheduled"
    await runtime.queues.pause("ocr")
    await runtime.runs.replay(failed.id, payload={})
    assert (await handle.current()).replay_of == failed.id
    assert (await runtime.runs.current(failed.id)).replay_of == failed.id
    await runtime.queues.resume("ocr")
    await harness.advance(2)
    assert await read_status(handle) == ("publish", "succeeded")


async def test_expired_link_is_current(harness: JobHarness) -> None:
    await harness.runtime.queues.pause("ocr")
    first = await extract.dispatch(Scan(), expires_in=1)
    handle = await publish.options(after=first).dispatch()
    await harness.advance(120)
    assert (await handle.run()).state == "canceled"
    assert await read_status(handle) == ("extract", "expired")


async def test_link_that_succeeds_during_the_search_is_skipped(
    harness: JobHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = harness.runtime
    await runtime.queues.pause("ocr")
    await runtime.queues.pause("index")
    handle = await start()
    find_current = runtime.store.graph.find_current

    async def find_and_advance(run_id: str) -> str:
        link_id = await find_current(run_id)
        await runtime.queues.resume("ocr")
        await harness.advance(2)
        return link_id

    monkeypatch.setattr(runtime.store.graph, "find_current", find_and_advance)
    assert await read_status(handle) == ("embed", "scheduled")


@pytest.mark.parametrize("double", [None, RecordingDispatcher])
async def test_waiting_and_canceled_runs(make_runtime: MakeRuntime, double: Callable[[], Any] | None) -> None:
    async def check() -> None:
        handle = await start()
        assert await read_status(handle) == ("extract", "queued")
        first = extract.handle((await handle.current()).id)
        assert await read_status(first) == ("extract", "queued")
        join = await publish.options(after=[first, await embed.dispatch()]).dispatch()
        assert await read_status(join) == ("publish", "scheduled")
        dependent = await publish.options(after=first).dispatch()
        await dependent.cancel()
        assert await read_status(dependent) == ("publish", "canceled")
        await first.cancel()
        assert await read_status(handle) == ("extract", "canceled")

    if double is None:
        async with make_runtime(extract, embed, publish).client():
            await check()
    else:
        with double():
            await check()


async def test_inline_chain_ends_at_its_last_link() -> None:
    with InlineDispatcher():
        assert await read_status(await start()) == ("publish", "succeeded")


@pytest.mark.slow
async def test_current_in_an_isolated_handler_and_in_sync_code(make_runtime: MakeRuntime) -> None:
    async with make_runtime(extract, embed, publish, read_current_in_child) as runtime:
        await runtime.queues.pause("ocr")
        handle = await start()
        assert await (await read_current_in_child.dispatch(handle.id)).result(timeout=60) == "status:extract"
        assert (await asyncio.to_thread(runtime.run_sync, handle.current)).job == "status:extract"


@pytest.mark.parametrize("policy", [None, aj.TenantIsolation()])
async def test_dependency_of_another_tenant_is_not_revealed(make_runtime: MakeRuntime, policy: Any) -> None:
    async with make_runtime(extract, embed, publish, policy=policy).client() as runtime:
        with aj.tenant("globex"):
            foreign = await extract.dispatch(Scan())
        with aj.tenant("acme"):
            own = await start()
        handle = await publish.options(after=foreign, tenant="acme").dispatch()
        with aj.tenant("acme"):
            assert await read_status(own) == ("extract", "queued")
            assert "status:extract" in " ".join((await runtime.runs.explain(own.id)).reasons)
            assert (await handle.current()).id == handle.id
            assert (await runtime.runs.current(handle.id)).id == handle.id
            assert "status:extract" not in " ".join((await runtime.runs.explain(handle.id)).reasons)
        assert (await runtime.runs.current(handle.id)).id == foreign.id


async def test_explain_follows_a_chain_to_its_paused_queue(harness: JobHarness) -> None:
    runtime = harness.runtime
    await runtime.queues.pause("ocr", reason="maintenance")
    handle = await start()
    explanation = await runtime.runs.explain(handle.id)
    assert (explanation.run.id, explanation.status) == (handle.id, "blocked")
    assert "status:extract: Queue ocr is paused: maintenance." in explanation.reasons
    scoped = await runtime.runs.explain(handle.id, only=lambda run: run.queue != "ocr")
    assert "ocr" not in " ".join(scoped.reasons)


async def test_cause_is_redacted_with_its_own_secrets(harness: JobHarness) -> None:
    handle = await start("Rejected", SECRET)
    await harness.advance(2)
    reports = get_admin(harness.runtime).reports
    run = await handle.run()
    reasons = " ".join((await reports.explain(run, await reports.load_redactor(run))).reasons)
    assert "Rejected" in reasons
    assert SECRET not in reasons


@pytest.mark.slow
@pytest.mark.parametrize(("queues", "is_shown"), [(["default", "ocr"], True), (["default"], False)])
async def test_dashboard_shows_a_cause_in_scope(harness: JobHarness, queues: list[str], is_shown: bool) -> None:
    handle = await start("Rejected", SECRET)
    await harness.advance(2)
    browser = make_browser(
        Dashboard(harness.runtime, authorize=lambda _: User(name="ann", role="operator", queues=queues))
    )
    response = await browser.get(f"/runs/{handle.id}")
    assert response.status_code == 200
    assert ("Rejected" in response.text) is is_shown
    assert SECRET not in response.text


async def test_doctor_reports_each_cause_once(harness: JobHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    for error in ("Rejected", "Rejected", "Rejected", "Unreadable"):
        await start(error)
    await harness.advance(2)
    assert await list_causes(harness.runtime) == [
        "3 dead-lettered runs of status:extract (Fail), blocking 6 other runs",
        "1 dead-lettered run of status:extract (Fail), blocking 2 other runs",
    ]
    monkeypatch.setattr(doctor, "MAX_RUNS", 3)
    monkeypatch.setattr(doctor, "DAY", -doctor.DAY)  # An old cause is reported for as long as it blocks runs.
    assert await list_causes(harness.runtime) == [
        "3 dead-lettered runs of status:extract (Fail), blocking at least 3 other runs",
        "1 dead-lettered run of status:extract (Fail), blocking 2 other runs",
    ]


async def test_doctor_reports_the_keys_that_one_cause_holds_once() -> None:
    @aj.job("status:post", limits=aj.Ordered(by="account", on_dead_letter="hold"))
    async def post(account: int, error: str) -> None:
        raise aj.Fail(error)

    async with JobHarness(post, store="sqlite://") as harness:
        for account, error in enumerate(["Rejected", "Rejected", "Rejected", "Unreadable"]):
            await post.dispatch(account, error)
        await harness.advance(2)
        messages = [finding.message for finding in await harness.runtime.diagnose() if finding.check == "ordered keys"]
    assert sorted(message.partition("; ")[2] for message in messages) == ["", "the same error holds 2 other keys"]


@pytest.mark.slow
async def test_overview_reports_each_cause_once(harness: JobHarness) -> None:
    for error in ("Rejected", "Rejected", "Unreadable"):
        await start(error)
    await harness.advance(2)
    page = await render(harness.runtime)
    assert list_issues(page) == ["2 runs of status:extract failed", "1 run of status:extract failed"]
    assert "This blocks 4 other runs." in page
    assert "This blocks 2 other runs." in page
