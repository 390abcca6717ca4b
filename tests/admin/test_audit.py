"""The audit trail of changes by code."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.support.waiting import becomes

ADDRESS = "ada@example.org"


@aj.job("audit:mail", queue="mails", limits=[aj.Concurrency(5, by="email")])
async def mail(email: str) -> None: ...


async def trail(runtime: aj.Runtime) -> list[tuple[str, str]]:
    return [(entry.action, entry.target) async for entry in runtime.audit.export()]


async def test_each_change_by_code_is_on_record_once(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[mail]).client() as runtime:
        runs, later = runtime.runs, datetime(2100, 1, 1, tzinfo=UTC)
        run = await mail.options(tenant="acme").dispatch(ADDRESS)
        await runs.send(run.id, "routine")
        assert await trail(runtime) == []
        with aj.acting_as("code"):
            await runs.send(run.id, "go", ADDRESS)
        await runs.reschedule(run.id, later)
        await run.cancel(reason="a mistake")
        await run.cancel()  # changes nothing
        await runs.retry(run.id, by="bob")
        with pytest.raises(aj.RunStateConflict):
            await runs.retry(run.id)
        with aj.acting_as("ann"):
            new = await runs.replay(run.id)
        await runs.delete(run.id)
        await runtime.queues.pause("mails")
        await runtime.queues.resume("mails")
        await runtime.queues.scale("mails", 3)
        await runtime.limits.pause("tenant=acme")
        await runtime.limits.resume("tenant=acme")
        await runtime.limits.clear("tenant=acme")
        await runtime.schedules.put(aj.Schedule("daily", job=mail.envelope(ADDRESS), cron="@daily"))
        await runtime.schedules.pause("daily")
        await runtime.schedules.resume("daily")
        now = await runtime.schedules.run_now("daily")
        await runtime.schedules.delete("daily")
        it = f"run {run.id} of audit:mail"
        assert await trail(runtime) == [
            ("send", f"message go to run {run.id}"),
            ("reschedule", f"{it} to 2100-01-01T00:00:00+00:00"),
            ("cancel", it),
            ("retry", it),
            ("replay", f"{it}, as run {new.id}"),
            ("delete", it),
            ("pause", "queue mails"),
            ("resume", "queue mails"),
            ("scale", "queue mails to 3"),
            *((act, "limit tenant=acme") for act in ("pause", "resume", "clear")),
            *((act, "schedule daily") for act in ("put", "pause", "resume")),
            ("run now", f"schedule daily, as run {now.id}"),
            ("delete", "schedule daily"),
        ]
        [canceled] = await runtime.audit.list(action="cancel")
        assert (canceled.principal, canceled.via, canceled.reason, canceled.tenant) == (
            "code",
            "code",
            "a mistake",
            "acme",
        )
        assert [[one.action for one in await runtime.audit.list(principal=by)] for by in ("ann", "bob")] == [
            ["replay"],
            ["retry"],
        ]
        assert await runtime.audit.list(since=later) == []


async def test_many_runs_and_batches_have_no_entry_for_each_run(make_runtime: MakeRuntime) -> None:
    async with make_runtime(mail).client() as runtime:
        runs = runtime.runs
        async with runtime.batch("mails") as batch:
            await batch.dispatch_many([mail.envelope(ADDRESS) for _ in range(3)])
        await runtime.batches.cancel(batch.id)
        await runtime.batches.retry(batch.id)
        await runs.cancel_many(queue="mails", dry_run=True)
        await runs.cancel_many(queue="mails")
        await runs.replay_many(state="canceled")
        await runs.reschedule_many(state="queued", run_at=datetime.now(UTC) + timedelta(hours=1))
        await runs.delete_many(state="scheduled")
        entries = [(one.action, one.runs) async for one in runtime.audit.export()]
        many = ("cancel", "replay", "reschedule", "delete")
        assert entries == [
            ("cancel", None),
            ("retry", None),
            *(entry for act in many for entry in ((act, None), (f"{act} ended", 3))),
        ]


async def test_a_change_that_is_interrupted_says_how_far_it_came(make_runtime: MakeRuntime) -> None:
    async with make_runtime(mail).client() as runtime:
        await runtime.dispatch_many([mail.envelope(ADDRESS) for _ in range(3)])
        has_begun = asyncio.Event()
        slowly = runtime.runs.cancel_many(queue="mails", rate=0.01, on_progress=lambda *_: has_begun.set())
        work = asyncio.create_task(slowly)
        await has_begun.wait()
        assert [one.action for one in await runtime.audit.list()] == ["cancel"]
        work.cancel()
        await asyncio.wait({work})
        [ended] = await runtime.audit.list(action="cancel ended")
        assert (ended.runs, ended.reason) == (1, "it ended early")


async def test_no_entry_has_data_of_a_payload(make_runtime: MakeRuntime) -> None:
    async with make_runtime(mail).client() as runtime:
        run = await mail.options(idempotency_key=ADDRESS, tags=[ADDRESS]).dispatch(ADDRESS)
        await runtime.limits.set(f"email={ADDRESS}", concurrency=1)
        with aj.acting_as("ann"):
            await runtime.runs.send(run.id, "go", ADDRESS)
        await runtime.runs.cancel_many(payload={"email": ADDRESS}, search=ADDRESS, tag=ADDRESS, idempotency_key=ADDRESS)
        assert [one async for one in runtime.runs.export(search=ADDRESS)]
        told = await trail(runtime)
        assert [act for act, _ in told] == ["set", "send", "cancel", "cancel ended", "export"]
        assert "payload.email:…" in told[2][1]
        assert "ada" not in str(await runtime.audit.list())


async def test_the_work_of_handlers_is_not_on_record(make_runtime: MakeRuntime) -> None:
    @aj.job("audit:busy")
    async def busy() -> None:
        child = await mail.options(delay=3600).dispatch(ADDRESS)
        await runtime.runs.send(child.id, "go")
        await child.cancel()
        await runtime.queues.pause("mails")  # this is no daily work

    async with make_runtime(mail, busy) as runtime:
        with aj.acting_as("ann"):
            run = await busy.dispatch()
        await run.result(timeout=60)
        assert [(one.principal, one.action) for one in await runtime.audit.list()] == [("code", "pause")]


async def test_a_message_in_a_transaction_is_on_record_with_its_commit(
    make_runtime: MakeRuntime, runs_url: str
) -> None:
    async with make_runtime(mail).client() as runtime:
        run = await mail.dispatch(ADDRESS)
        async with AsyncSession(runtime.store.engine) as session:
            with aj.acting_as("bob"):
                await runtime.runs.send(run.id, "lost", tx=session)
                await session.rollback()
                await runtime.runs.send(run.id, "kept", tx=session)
            await session.commit()

        def send() -> None:
            engine = create_engine(runs_url)
            with aj.acting_as("ann"), engine.begin() as connection:
                runtime.runs.send_sync(run.id, "sync", tx=connection)
            engine.dispose()

        await asyncio.to_thread(send)
        assert [(one.principal, one.target.split()[1]) for one in await runtime.audit.list()] == [
            ("ann", "sync"),
            ("bob", "kept"),
        ]


async def test_when_the_trail_cannot_be_written(make_runtime: MakeRuntime, caplog: pytest.LogCaptureFixture) -> None:
    async with make_runtime(mail).client() as runtime:
        run = await mail.dispatch(ADDRESS)
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("DROP TABLE actorjobs_audit_log"))
        with pytest.raises(aj.StoreUnavailable):
            await runtime.runs.cancel_many(queue="mails")
        assert (await run.run()).state is aj.RunState.QUEUED
        assert (await runtime.runs.cancel(run.id)).state is aj.RunState.CANCELED
        assert f"not in the audit trail: 'code' did cancel 'run {run.id}" in caplog.text


async def test_the_policy_guards_the_trail(make_runtime: MakeRuntime) -> None:
    class OwnOnly:
        def allows(self, access: aj.Access) -> bool:
            return access.caller in (None, access.tenant)

    async with make_runtime(policy=OwnOnly()).client() as runtime:
        assert await runtime.audit.list() == []
        with aj.tenant("acme"):
            for asking in (runtime.audit.list(), trail(runtime), runtime.audit.purge(datetime.now(UTC))):
                with pytest.raises(aj.PolicyDenied):
                    await asking


async def test_workers_delete_entries_after_a_year(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(clock=clock).client() as runtime:
        await asyncio.gather(*(runtime.audit.record("old", str(number)) for number in range(1100)))
        assert len(await trail(runtime)) == 1100
        await clock.advance(days=300)
        await runtime.audit.record("new", "it")
        await clock.advance(days=66)

        async def is_over() -> bool:
            return not (await runtime.store.retention.purge({}, 10)).has_more

        await becomes(is_over)
        assert await trail(runtime) == [("new", "it")]
