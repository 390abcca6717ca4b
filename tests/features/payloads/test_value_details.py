"""Payloads, results, step results, and messages keep their time zones and unset fields."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from datetime import UTC, datetime
from typing import Any

import pytest
from sqlalchemy import select, update
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._codec.encryption import is_encrypted
from actorjobs._codec.redaction import Redactor
from actorjobs._model.unset_fields import UnsetFields
from actorjobs._store.schema.tables import messages, runs, steps
from actorjobs.testing import InlineDispatcher
from tests.conftest import MakeRuntime
from tests.features.payloads.zoned_jobs import (
    AS_SENT,
    JOBS,
    MEETING,
    EchoJob,
    Meeting,
    continue_once,
    describe,
    describe_all,
    durable,
    durable_isolated,
    echo,
    echo_chunk,
    echo_isolated,
    echo_latest,
    echo_sync,
    echo_untyped,
    to_list,
)

OLD = aj.Keys.generate()
NEW = aj.Keys.generate()


@pytest.fixture(params=["plaintext", pytest.param("encrypted", marks=pytest.mark.slow)])
async def runtime(every_url: str, request: pytest.FixtureRequest) -> AsyncGenerator[aj.Runtime]:
    keys = aj.Keys(OLD) if request.param == "encrypted" else None
    async with aj.Runtime(store=every_url, jobs=JOBS, encryption=keys) as runtime:
        yield runtime


async def check_as_sent(*handles: aj.RunHandle[Any]) -> None:
    assert [describe(await handle.result()) for handle in handles] == [AS_SENT] * len(handles)


async def check_nothing_is_readable(runtime: aj.Runtime) -> None:
    async with AsyncSession(runtime.store.engine) as session:
        for column in (runs.c.result_details, steps.c.result_details, messages.c.value_details):
            assert all(map(is_encrypted, await session.scalars(select(column).where(column.is_not(None)))))
        payload = MEETING.model_dump(mode="json")
        for record in await session.scalars(select(runs.c.unset_fields).where(runs.c.unset_fields.is_not(None))):
            assert UnsetFields.bind(record, MEETING.model_dump_json()).read_marks(payload) == {}


@pytest.mark.quick_everywhere
async def test_payloads_and_results_arrive_as_sent(runtime: aj.Runtime) -> None:
    handles = [await job.dispatch(MEETING) for job in (echo, echo_sync, EchoJob)]
    handles += await runtime.dispatch_many(echo_chunk.envelopes([MEETING, MEETING]))
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        handles.append(await echo.dispatch(MEETING, tx=session))
    await check_as_sent(*handles)
    run = await handles[0].run()
    assert run.payload == run.result == {"at": "2027-03-27T09:00:00+01:00", "room": None}
    assert describe(await runtime.perform_envelope(echo.envelope(MEETING))) == AS_SENT


async def test_value_without_details_stores_none(runtime: aj.Runtime) -> None:
    meeting = Meeting(at=datetime(2027, 1, 1, tzinfo=UTC), room=None)
    handle = await echo.dispatch(meeting)
    assert describe(await handle.result()) == "2027-01-01T00:00:00+00:00 fixed at room"
    run = await handle.run()
    assert (run.unset_fields, run.result_details) == (None, None)


@pytest.mark.quick_everywhere
async def test_steps_children_and_messages_arrive_as_sent(runtime: aj.Runtime) -> None:
    run = await durable.dispatch(MEETING)
    await runtime.runs.send(run.id, "moved", MEETING)
    assert await run.result() == [AS_SENT] * 4


async def test_chain_input_arrives_as_sent(runtime: aj.Runtime) -> None:
    chain = aj.chain(echo.step(MEETING), echo_sync.step(), echo_untyped.step(), echo.step())
    await check_as_sent(await chain.dispatch())
    with_own_argument = await aj.chain(to_list.step(MEETING), describe_all.step(own=MEETING.at)).dispatch()
    assert await with_own_argument.result() == [AS_SENT] * 2


@pytest.mark.slow
async def test_replacements_replays_and_generations_arrive_as_sent(runtime: aj.Runtime) -> None:
    other = Meeting(at=datetime(2027, 1, 1, tzinfo=UTC), room=None)
    replaced = await echo_latest.dispatch(other, delay=600)
    await echo_latest.dispatch(MEETING)
    await check_as_sent(replaced)
    replaced = await echo_latest.dispatch(other, delay=600)
    await aj.chain(echo.step(MEETING), echo_latest.step()).dispatch()
    await check_as_sent(replaced, await continue_once.dispatch(Meeting(at=MEETING.at, room="first")))
    await check_as_sent(await runtime.runs.replay(replaced.id, again=True))


@pytest.mark.slow
async def test_edit_keeps_only_the_zone_of_an_unchanged_datetime(runtime: aj.Runtime) -> None:
    for at, zone in ((MEETING.at.isoformat(), "Europe/Berlin"), ("2027-03-27T10:00:00+01:00", "fixed")):
        run = await echo.dispatch(MEETING)
        await run.result()
        replay = await runtime.runs.replay(run.id, payload={"at": at, "room": "B"}, again=True)
        assert describe(await replay.result()) == f"{at} {zone} at room"


@pytest.mark.slow
async def test_result_of_complete_in_arrives_as_sent(every_url: str) -> None:
    @aj.job("zones:complete")
    async def complete(ctx: aj.JobContext) -> Meeting:
        async with AsyncSession(runtime.store.engine) as session, session.begin():
            await ctx.complete_in(session, MEETING)
        return MEETING

    async with aj.Runtime(store=every_url, jobs=[complete]) as runtime:
        await check_as_sent(await complete.dispatch())


@pytest.mark.slow
async def test_isolated_handlers_exchange_values_as_sent(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, echo_isolated, durable_isolated) as runtime:
        await check_as_sent(await echo_isolated.dispatch(MEETING))
        run = await durable_isolated.dispatch(MEETING)
        await runtime.runs.send(run.id, "moved", MEETING)
        assert await run.result() == [AS_SENT] * 4


async def test_inline_dispatcher_passes_values_as_sent() -> None:
    with InlineDispatcher():
        await check_as_sent(await aj.chain(echo.step(MEETING), echo_sync.step(), echo.step()).dispatch())


async def test_details_of_a_rewritten_result_are_ignored(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo) as runtime:
        run = await echo.dispatch(MEETING)
        await run.result()
        async with AsyncSession(runtime.store.engine) as session, session.begin():
            await session.execute(update(runs).values(result='{"at":"2027-03-27T09:00:00+01:00","room":"B"}'))
        assert describe(await run.result()) == "2027-03-27T09:00:00+01:00 fixed at room"


async def test_redacted_run_has_no_zones(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo):
        handle = await echo.dispatch(MEETING)
        await handle.result()
        run = Redactor(frozenset({"at"})).run(await handle.run())
    record = UnsetFields.bind(run.unset_fields or "", MEETING.model_dump_json())
    assert (record.read_marks(MEETING.model_dump(mode="json")), run.result_details) == ({}, None)


@pytest.mark.slow
async def test_zones_are_encrypted_and_rotated(make_runtime: MakeRuntime) -> None:
    async with make_runtime(*JOBS, encryption=aj.Keys(OLD)) as runtime:
        finished = [await aj.chain(echo.step(MEETING), echo.step()).dispatch()]
        finished.append(await continue_once.dispatch(Meeting(at=MEETING.at, room="first")))
        await check_as_sent(*finished)
    async with make_runtime(*JOBS, encryption=aj.Keys(OLD)).client() as runtime:
        waiting = await durable.dispatch(MEETING)
        await runtime.runs.send(waiting.id, "moved", MEETING)
        await check_nothing_is_readable(runtime)
    async with make_runtime(*JOBS, encryption=aj.Keys(NEW, OLD)).client() as runtime:
        assert (await runtime.rotate_keys()).changed
        assert not (await runtime.rotate_keys()).changed
    async with make_runtime(*JOBS, encryption=aj.Keys(NEW)) as runtime:
        assert await durable.handle(waiting.id).result() == [AS_SENT] * 4
        await check_as_sent(*(echo.handle(run.id) for run in finished))
        await check_nothing_is_readable(runtime)
