"""Cancellations and deleted schedules commit or roll back with the application's transaction."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.store.databases import admin_engine
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

pytestmark = pytest.mark.quick_everywhere

SYNC_DRIVERS = {"sqlite": "sqlite", "postgresql": "postgresql+psycopg", "mariadb": "mariadb+pymysql"}
STARTED: list[int] = []


@aj.job("timers:renew", delay=3600)
async def renew(subscription: int) -> None:
    STARTED.append(subscription)


@aj.job("timers:expire", unique=aj.Unique("subscription", on_conflict="replace"))
async def expire(subscription: int, plan: str = "basic") -> None: ...


@aj.job("timers:hang")
async def hang() -> None:
    STARTED.append(0)
    await asyncio.Event().wait()


@pytest.fixture(autouse=True)
def reset() -> None:
    STARTED.clear()


@pytest.fixture
async def sessions(every_url: str) -> AsyncIterator[async_sessionmaker]:
    if every_url.startswith("sqlite"):
        engine = create_async_engine(every_url.replace("sqlite", "sqlite+aiosqlite", 1))
    else:
        engine = admin_engine(every_url)
    yield async_sessionmaker(engine)
    await engine.dispose()


@pytest.fixture
def runtime(every_url: str) -> aj.Runtime:
    return aj.Runtime(store=every_url, jobs=[renew, expire, hang], grace=0)


async def list_states(runtime: aj.Runtime) -> list[str]:
    return [run.state.value for run in await runtime.runs.list()][::-1]


async def list_actions(runtime: aj.Runtime) -> list[str]:
    return [entry.action for entry in await runtime.audit.list()][::-1]


async def test_changes_and_audit_entries_follow_the_transaction(runtime, sessions) -> None:
    async with runtime.client():
        named = await renew.dispatch(1)
        await renew.options(tags=["sub:2"]).dispatch(2)
        await renew.options(tags=["sub:22"]).dispatch(22)
        await runtime.schedules.put(aj.Schedule("monthly", job=renew.envelope(3), cron="@monthly"))
        for end in ("rollback", "commit"):
            assert await list_states(runtime) == ["scheduled"] * 3
            assert await list_actions(runtime) == ["put"]
            async with sessions() as session:
                assert (await runtime.runs.cancel(named.id, tx=session)).state == "canceled"
                assert (await runtime.runs.cancel_many(job=renew, tag="sub:2", tx=session)).done == 1
                await runtime.schedules.delete("monthly", tx=session)
                assert await list_states(runtime) == ["scheduled"] * 3
                assert len(await runtime.schedules.list()) == 1
                await getattr(session, end)()
        assert await list_states(runtime) == ["canceled", "canceled", "scheduled"]
        assert await list_actions(runtime) == ["put", "cancel", "cancel", "cancel finished", "delete"]
        assert await runtime.schedules.list() == []


async def test_transaction_sees_its_own_dispatches(runtime, sessions) -> None:
    async with runtime.client():
        async with sessions.begin() as session:
            named = await renew.options(tx=session).dispatch(1)
            await renew.options(tx=session).dispatch(2)
            await runtime.schedules.put(aj.Schedule("monthly", job=renew.envelope(3), cron="@monthly"), tx=session)
            await runtime.runs.cancel(named.id, tx=session)
            assert (await runtime.runs.cancel_many(payload={"subscription": 2}, tx=session)).done == 1
            await runtime.schedules.delete("monthly", tx=session)
            await renew.options(tx=session).dispatch(2)
        assert await list_states(runtime) == ["canceled", "canceled", "scheduled"]
        assert await runtime.schedules.list() == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("selection", ["id", "new payload", "job"])
async def test_timer_that_the_transaction_has_moved_is_canceled_as_one_run(runtime, sessions, selection) -> None:
    async with runtime.client():
        await expire.options(delay=60).dispatch(1)
        async with sessions.begin() as session:
            moved = await expire.options(delay=600, tx=session).dispatch(1, "pro")
            if selection == "id":
                await runtime.runs.cancel(moved.id, tx=session)
            else:
                where = {"job": expire} if selection == "job" else {"payload": {"plan": "pro"}}
                assert (await runtime.runs.cancel_many(**where, tx=session)).done == 1
        assert await list_states(runtime) == ["canceled"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("policy", [None, aj.TenantIsolation()], ids=["default", "policy"])
async def test_tenant_cancels_only_its_own_runs(every_url, sessions, policy) -> None:
    async with aj.Runtime(store=every_url, jobs=[renew], policy=policy).client() as runtime:
        await renew.options(tenant="acme", tags=["sub:1"]).dispatch(1)
        other = await renew.options(tenant="globex", tags=["sub:1"]).dispatch(1)
        with aj.tenant("acme"):
            async with sessions.begin() as session:
                with pytest.raises(aj.PolicyDenied):
                    await runtime.runs.cancel(other.id, tx=session)
                await runtime.runs.cancel_many(tag="sub:1", tx=session)
        assert await list_states(runtime) == ["canceled", "scheduled"]


async def test_sync_form_asks_the_policy_on_the_event_loop(every_url) -> None:
    threads = set()

    class SpareTwo:
        async def allows(self, access):
            await asyncio.sleep(0)
            threads.add(threading.current_thread())
            return access.action != "cancel" or access.run.payload["subscription"] != 2

    url = make_url(every_url)
    engine = create_engine(
        url.set(drivername=SYNC_DRIVERS.get(url.get_backend_name(), "mysql+pymysql")), poolclass=NullPool
    )

    def cancel(end: str) -> int:
        with Session(engine) as session:
            renew.options(tx=session).dispatch_sync(3)
            result = runtime.runs.cancel_many_sync(job=renew, tx=session)
            getattr(session, end)()
        return result.done

    async with aj.Runtime(store=every_url, jobs=[renew], policy=SpareTwo()).client() as runtime:
        await runtime.dispatch_many([renew.envelope(1), renew.envelope(2)])
        assert await asyncio.to_thread(cancel, "rollback") == 2
        assert await list_states(runtime) == ["scheduled", "scheduled"]
        assert await asyncio.to_thread(cancel, "commit") == 2
        assert await list_states(runtime) == ["canceled", "scheduled", "canceled"]
        await renew.dispatch(4)
        assert (await asyncio.to_thread(runtime.runs.cancel_many_sync, job=renew)).done == 1
    assert threads == {threading.main_thread()}


@pytest.mark.slow
async def test_handler_and_dependents_are_reached_only_by_the_commit(every_url, sessions) -> None:
    events = []
    runtime = aj.Runtime(store=every_url, jobs=[renew, hang], observers=[lambda change: events.append(change.event)])
    async with runtime:
        running = await hang.dispatch()
        dependent = await renew.options(after=running).dispatch(1)
        await until(lambda: STARTED)
        for end in ("rollback", "commit"):
            async with sessions() as session:
                await runtime.runs.cancel(running.id, tx=session)
                assert await list_states(runtime) == ["running", "scheduled"]
                assert "cancel_requested" not in events
                await getattr(session, end)()
        assert (await runtime.runs.wait(running.id, TIMEOUT_SECONDS)).state == "canceled"

        async def is_canceled() -> bool:
            return (await dependent.run()).state == "canceled"

        await becomes(is_canceled)
    assert events.count("cancel_requested") == 1


@pytest.mark.slow
@pytest.mark.parametrize(("end", "started"), [("commit", [2]), ("rollback", [1, 2])])
async def test_worker_cannot_claim_a_run_that_a_transaction_has_canceled(every_url, sessions, end, started) -> None:
    async with JobHarness(renew, store=every_url) as harness:
        await harness.runtime.dispatch_many([renew.envelope(1), renew.envelope(2)])
        async with sessions() as session:
            await harness.runtime.runs.cancel_many(payload={"subscription": 1}, tx=session)
            advancing = asyncio.create_task(harness.advance(hours=2))
            if not every_url.startswith("sqlite"):  # There, the claim waits for the transaction.
                await until(lambda: STARTED)
                assert STARTED == [2]
            await getattr(session, end)()
        await advancing
        await harness.advance(minutes=1)
    assert sorted(STARTED) == started


@pytest.mark.slow
async def test_run_that_a_worker_claims_during_the_transaction_is_interrupted_or_reported(runtime, sessions) -> None:
    async with runtime:
        finishing = await renew.dispatch(1)
        hanging = await hang.options(delay=3600).dispatch()
        async with sessions.begin() as session:
            await session.execute(text("SELECT count(*) FROM actorjobs_runs"))  # MySQL takes its snapshot now.
            for run in (finishing, hanging):
                await runtime.runs.reschedule(run.id, datetime.now(UTC) - timedelta(seconds=1))
            await finishing.result(TIMEOUT_SECONDS)
            await until(lambda: len(STARTED) == 2)
            assert (await runtime.runs.cancel(finishing.id, tx=session)).state == "succeeded"
            assert (await runtime.runs.cancel_many(job=hang, tx=session)).done == 1
        assert (await runtime.runs.wait(hanging.id, TIMEOUT_SECONDS)).state == "canceled"


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("selection", "state"), [("new", "canceled"), ("old", "scheduled"), ("added", "canceled"), ("id", "canceled")]
)
async def test_change_that_is_newer_than_the_snapshot_is_not_missed(
    runtime, sessions, every_url, selection, state
) -> None:
    async def cancel(session) -> None:
        if selection == "id":
            await runtime.runs.cancel(added.id, tx=session)
        else:
            await runtime.runs.cancel_many(tag=selection, tx=session)

    async with runtime.client():
        moved = await expire.options(delay=60, tags=["old"]).dispatch(1)
        async with sessions.begin() as session:
            await session.execute(text("SELECT count(*) FROM actorjobs_runs"))
            await expire.options(delay=60, tags=["new"]).dispatch(1)
            added = await renew.options(tags=["added"]).dispatch(1)
            await runtime.schedules.put(aj.Schedule("monthly", job=renew.envelope(3), cron="@monthly"))
            await runtime.schedules.delete("monthly", tx=session)
            if every_url.startswith(("mariadb", "mysql")):
                with pytest.raises(aj.StoreUnavailable, match="Retry the transaction"):
                    await cancel(session)
                return
            await cancel(session)
        assert (await (moved if selection in ("new", "old") else added).run()).state == state


async def test_options_that_need_more_transactions_are_refused(runtime, sessions) -> None:
    async with runtime.client():
        run = await renew.dispatch(1)
        async with sessions.begin() as session:
            for name, call in (
                ("children", runtime.runs.cancel(run.id, children=True, tx=session)),
                ("force", runtime.runs.cancel(run.id, force=True, tx=session)),
                ("force", runtime.runs.cancel_many(job=renew, force=True, tx=session)),
                ("rate", runtime.runs.cancel_many(job=renew, rate=1, tx=session)),
                ("force", runtime.schedules.delete("monthly", force=True, tx=session)),
            ):
                with pytest.raises(aj.InvalidOption, match=f"tx= cannot be combined with {name}="):
                    await call
        assert await list_states(runtime) == ["scheduled"]
