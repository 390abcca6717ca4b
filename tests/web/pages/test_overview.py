"""Tests for the overview during incidents."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import actorjobs as aj
from actorjobs._store.records import AttemptStats, WorkerMetadata
from actorjobs._store.reports import WorkerInfo
from actorjobs._store.schedules import build_declaration
from actorjobs._store.schema.tables import DURATION_BUCKETS
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.liveness.lock_file import new_worker
from actorjobs.web import Dashboard
from actorjobs.web._auth.permissions import local_user
from actorjobs.web._live_updates import ChangeFeed
from actorjobs.web._render.charts import sparkline
from tests.store.databases import write_schedule
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import becomes
from tests.web.conftest import Order, Shop, make_browser, order, slow


async def render(runtime: aj.Runtime, path: str = "/") -> str:
    """Render a page with an empty cache."""
    response = await make_browser(Dashboard(runtime, authorize=local_user)).get(f"http://localhost{path}")
    assert response.status_code == 200
    return response.text


def list_issues(page: str) -> list[str]:
    """Return the titles of the issues, except those that depend on the test machine."""
    titles = re.findall(r"<strong><a [^>]+>([^<]+)", page)
    return [title for title in titles if title not in ("Clock", "Disk")]


@pytest.mark.slow
@pytest.mark.parametrize("has_survivor", [False, True])
async def test_stopped_worker_is_one_issue(tmp_path: Path, has_survivor: bool) -> None:
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[order, slow]).client() as runtime:
        workers = runtime.store.workers
        (tmp_path / "killed.lock").touch()  # No process holds the lock.
        await workers.register(new_worker(tmp_path / "killed.lock"))
        metadata = WorkerMetadata(queues={"orders": 1, "slow": 1}, schedules=("first", "second"))
        await workers.update_metadata("killed", metadata)
        if has_survivor:
            await workers.register(WorkerInfo(id="survivor", host="other", boot_id="other", pid=1))
        schedules = [aj.Schedule(name, job=slow, every=60) for name in ("first", "second")]
        await runtime.store.schedules.declare(build_declaration(schedules))
        for schedule in schedules:
            await write_schedule(runtime.store, schedule.name, due_at=datetime.now(UTC) - timedelta(hours=1))
        await order.dispatch(Order(id=1))
        await slow.dispatch()
        page = await render(runtime)
        assert list_issues(page) == ["No worker is consuming queues orders, slow"]
        assert "second is overdue" in page
        await runtime.queues.pause("slow")
        assert list_issues(await render(runtime)) == ["No worker is consuming queue orders", "Queue slow is paused"]


@pytest.mark.slow
async def test_ended_schedule_is_listed_but_is_not_an_issue(tmp_path: Path) -> None:
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[slow]).client() as runtime:
        await runtime.schedules.put(aj.Schedule("sale", job=slow, every=60, end_at=datetime(2020, 1, 1, tzinfo=UTC)))
        await runtime.schedules.pause("sale")
        assert list_issues(await render(runtime)) == ["No active workers"]
        page = await render(runtime, "/schedules")
        assert "<span>ended</span>" in page
        assert 'until <time datetime="2020-01-01T00:00:00+00:00"' in page
        assert "Resume" not in page


@pytest.mark.slow
async def test_error_of_several_workers_is_one_issue(tmp_path: Path) -> None:
    errors = {"broker consume": "Too many connections", "broker publish": "Too many connections", "retention": "Denied"}
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", clock=VirtualClock()).client() as runtime:
        for name in ("first", "second"):
            await runtime.store.workers.register(WorkerInfo(id=name, host=name, boot_id=name, pid=1))
            await runtime.store.workers.update_metadata(name, WorkerMetadata(errors=errors))
        assert list_issues(await render(runtime)) == ["Broker", "Retention"]


@pytest.mark.long
async def test_rabbitmq_outage_is_one_issue(tmp_path: Path, rabbitmq_server: str) -> None:
    async with Proxy(rabbitmq_server) as proxy:
        proxy.refuse()
        store = f"sqlite:///{tmp_path}/runs.db"
        first, second = (aj.Runtime(store=store, broker=proxy.url, jobs=[order, slow]) for _ in range(2))
        async with first, second:
            assert list_issues(await render(first)) == ["Broker"]


async def test_database_outage_refreshes_open_pages(postgres_url: str) -> None:
    async with Proxy(postgres_url) as proxy, aj.Runtime(store=proxy.url).client() as runtime:
        events = ChangeFeed(runtime, list).stream()
        await anext(events)
        proxy.refuse()
        proxy.reset()
        assert b"event: changed" in await anext(events)
        await events.aclose()


@pytest.mark.slow
async def test_minutes_without_a_sample_are_unknown(tmp_path: Path) -> None:
    clock = VirtualClock()
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[slow], clock=clock).client() as runtime:
        await slow.dispatch()
        for waiting in ({"slow": 3}, {"other": 2}):
            await runtime.store.statistics.record_backlog(waiting)
            await clock.advance(120)
        assert "unknown 3 unknown 2 unknown " in await render(runtime)
        page = await render(runtime, "/?queue=slow")
    assert "unknown 3 unknown 0 unknown " in page
    assert "unknown for 57 minutes" in page
    assert page.count("url(#hatch)") == 3
    assert 'class="tip"' not in page


def test_sparkline_is_green_only_where_attempts_succeeded() -> None:
    assert 'class="cap" d="M0 2h1M2 2h1"' in sparkline([1, 0, 1], [0, 0, 0], "")


@pytest.mark.slow
async def test_due_runs_are_counted_in_the_same_state_as_on_the_runs_page(tmp_path: Path) -> None:
    clock = VirtualClock()
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[slow], clock=clock).client() as runtime:
        await slow.dispatch()
        for delay in (10, 10, 3600):
            await slow.options(delay=delay).dispatch()
        await clock.advance(60)
        for path in ("/", "/runs"):
            text = " ".join(re.sub(r"<[^>]+>", " ", await render(runtime, path)).split())
            assert " queued 1 " in text
            assert " scheduled 3 " in text


@pytest.mark.slow
async def test_queue_without_a_worker_has_no_time_to_drain(sqlite_url: str, clock: VirtualClock) -> None:
    runtime = aj.Runtime(store=sqlite_url, jobs=[order], clock=clock)
    async with runtime:
        await order.dispatch(Order(id=1))
        await clock.settle()
    async with runtime.client():
        await runtime.dispatch_many([order.envelope(Order(id=number)) for number in range(4)])
        page = await render(runtime)
    assert "6/min" in page
    assert not re.search(r"[>\s]40 s", page)  # The clock warning can end in ".40 s".


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True])
async def test_unknown_job_leads_the_issue_of_a_late_queue(sqlite_url: str, clock: VirtualClock, is_busy: bool) -> None:
    @aj.job("overview:sleep", queue="orders")
    async def sleep() -> None:
        await clock.sleep(3600)

    async with aj.Runtime(store=sqlite_url, jobs=[order], clock=clock).client():
        await order.dispatch(Order(id=1))
    async with aj.Runtime(store=sqlite_url, jobs=[sleep], clock=clock, grace=0) as runtime:
        if is_busy:
            await sleep.dispatch()
        success = AttemptStats(succeeded=1, within=[0] * (len(DURATION_BUCKETS) + 1))
        await runtime.store.statistics.add({("orders", sleep.name): success})
        await clock.advance(minutes=3)
        page = await render(runtime)
    assert list_issues(page) == ["Queue orders"]
    assert f"has the job {order.name}" in re.sub(r"<details.*?</details>", "", page, flags=re.DOTALL)
    assert ("Queue orders is behind" in page) is is_busy
    assert bool(re.search(r'drain">\s*\d', page)) is is_busy


async def test_retry_button_has_the_retry_icon(shop: Shop) -> None:
    await shop.finished_run(-1)
    assert re.findall(r'#i-(\w+)"[^#]*Retry 1 run', await shop.text("/")) == ["retrying"]


@pytest.mark.slow
async def test_retrying_runs_are_not_a_cause_of_dead_letters(sqlite_url: str) -> None:
    @aj.job("shop:sync", retry=aj.Retry(backoff=aj.Fixed(3600)))
    async def sync() -> None:
        raise ConnectionError

    async with aj.Runtime(store=sqlite_url, jobs=[order, sync]) as runtime:
        await sync.dispatch()
        await order.dispatch(Order(id=-1))

        async def have_both_failed() -> bool:
            return len(await runtime.errors.list()) == 2

        await becomes(have_both_failed)
        assert "(1 cause)" in await render(runtime)
