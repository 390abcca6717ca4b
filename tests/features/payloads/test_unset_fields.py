"""A handler's payload has the same set fields as the payload that was dispatched."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import pytest
from pydantic import BaseModel, Field, Json
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._jobs.payloads import ModelPayload
from actorjobs.testing import InlineDispatcher, RecordingDispatcher
from actorjobs.types import DispatchNext
from tests.conftest import MakeRuntime
from tests.features.payloads.updating_jobs import (
    Update,
    UpdateJob,
    continue_isolated,
    continue_once,
    dump,
    update,
    update_chunk,
    update_isolated,
    update_user,
)
from tests.support.waiting import until

RENAME = Update(id=1, name="new")
CLEAR = Update(id=1, email=None)
FULL = Update(id=1, name=None, email=None, is_active=True)
UPDATES = [RENAME, FULL, CLEAR]

seen: list[dict[str, Any]] = []


@aj.job("unset:record")
async def record(changes: Update) -> None:
    seen.append(dump(changes))


@aj.job("unset:latest", unique=aj.Unique(["id"], while_="queued", on_conflict="replace"))
async def update_latest(changes: Update) -> dict[str, Any]:
    return dump(changes)


class Profile(BaseModel):
    id: int
    full_name: str = Field("anonymous", alias="fullName")


@aj.job("unset:aliases")
async def rename(profile: Profile) -> dict[str, Any]:
    return profile.model_dump(exclude_unset=True)


@aj.job("unset:source")
async def source() -> dict[str, Any]:
    return {"id": 1, "reason": "import", "attempt": 2}


@aj.job("unset:report")
async def report(failure: aj.Failure) -> None:
    if failure.job == fail.name:
        seen.append(dump(await failure.payload(fail)))
    else:
        seen.append(dump((await failure.payload(fail_with_parameters))["changes"][0]))


@aj.job("unset:fail", on_failure=report)
async def fail(changes: Update) -> None:
    raise aj.Fail("The user does not exist.")


@aj.job("unset:fail-parameters", on_failure=report)
async def fail_with_parameters(changes: list[Update], reason: str = "") -> None:
    raise aj.Fail("The user does not exist.")


JOBS = [update, update_user, UpdateJob, update_chunk, continue_once, record, update_latest, source]
JOBS += [report, fail, fail_with_parameters]


@pytest.fixture(autouse=True)
def clear_seen() -> None:
    seen.clear()


@pytest.fixture
async def runtime(every_url: str) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=every_url, jobs=JOBS) as runtime:
        yield runtime


async def get_results(runs: Any) -> list[Any]:
    return [await run.result() for run in runs]


async def test_every_kind_of_dispatch_keeps_the_set_fields(runtime: aj.Runtime) -> None:
    reference = aj.JobRef("unset:update", Update, dict[str, Any])
    runs = [
        await update.dispatch(RENAME),
        await update_user.dispatch([RENAME], "import"),
        await UpdateJob.dispatch(RENAME),
        await reference.dispatch(RENAME),
        await asyncio.to_thread(update.dispatch_sync, RENAME),
        await runtime.dispatch(runtime.envelope("unset:update", dump(RENAME))),
    ]
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        runs.append(await update.dispatch(RENAME, tx=session))
    assert await get_results(runs) == [dump(RENAME)] * len(runs)
    assert await runtime.perform_envelope(update.envelope(RENAME)) == dump(RENAME)
    assert (await runs[0].run()).payload == RENAME.model_dump()


@pytest.mark.slow
async def test_each_run_of_a_bulk_dispatch_has_its_own_set_fields(runtime: aj.Runtime) -> None:
    calls = [{"changes": [changes], "reason": ""} for changes in UPDATES]
    in_bulk = [update.envelopes(UPDATES), update_user.envelopes(calls), update_chunk.envelopes(UPDATES)]
    for envelopes in (*in_bulk, list(update.envelopes(UPDATES))):
        assert await get_results(await runtime.dispatch_many(envelopes)) == list(map(dump, UPDATES))


@pytest.mark.slow
async def test_replay_keeps_or_replaces_the_set_fields(runtime: aj.Runtime) -> None:
    replays = []
    for edit in (None, CLEAR, FULL, RENAME.model_dump() | {"is_active": False}, {"id": 2}):
        run = await update.dispatch(RENAME)
        await run.result()
        replays.append(await (await runtime.runs.replay(run.id, payload=edit, again=True)).result())
    assert replays == [dump(RENAME), dump(CLEAR), dump(FULL), dump(RENAME) | {"is_active": False}, {"id": 2}]


@pytest.mark.slow
async def test_model_in_the_arguments_of_a_replay_brings_its_set_fields(runtime: aj.Runtime) -> None:
    for changes, expected in ((CLEAR, dump(CLEAR)), (RENAME.model_dump() | {"id": 2}, {"id": 2, "name": "new"})):
        run = await update_user.dispatch([RENAME], "import")
        await run.result()
        replay = await runtime.runs.replay(run.id, payload={"changes": [changes], "reason": "fix"}, again=True)
        assert await replay.result() == expected


@pytest.mark.slow
@pytest.mark.parametrize("replacement", [CLEAR, FULL])
async def test_replacement_brings_its_set_fields(runtime: aj.Runtime, replacement: Update) -> None:
    run = await update_latest.dispatch(RENAME, delay=600)
    await update_latest.dispatch(replacement)
    assert await run.result() == dump(replacement)
    run = await update_latest.dispatch(RENAME, delay=600)
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        await update_latest.dispatch(replacement, tx=session)
    assert await run.result() == dump(replacement)


@pytest.mark.slow
async def test_chain_link_keeps_the_set_fields_of_its_own_arguments(runtime: aj.Runtime) -> None:
    assert await (await aj.chain(source.step(), update_user.step([RENAME])).dispatch()).result() == dump(RENAME)
    assert await (await aj.chain(source.step(), update.step(email=None)).dispatch()).result() == dump(CLEAR)
    replaced = await update_latest.dispatch(RENAME, delay=600)
    await aj.chain(source.step(), update_latest.step(email=None)).dispatch()
    assert await replaced.result() == dump(CLEAR)


@pytest.mark.slow
async def test_next_generation_has_its_own_set_fields(runtime: aj.Runtime) -> None:
    assert await (await continue_once.dispatch(RENAME)).result() == dump(CLEAR)


@pytest.mark.slow
async def test_callbacks_see_the_set_fields(runtime: aj.Runtime) -> None:
    await fail.dispatch(RENAME)
    await fail_with_parameters.dispatch([RENAME])
    async with runtime.batch("import", then=record.envelope(RENAME)) as batch:
        await batch.dispatch(source)
    await until(lambda: len(seen) == 3)
    assert seen == [dump(RENAME)] * 3


@pytest.mark.slow
async def test_schedules_keep_the_set_fields(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    declared = aj.Schedule("declared", job=record, payload=RENAME, every=60)
    async with make_runtime(record, schedules=[declared], clock=clock) as runtime:
        await runtime.schedules.put(aj.Schedule("stored", job=record, payload=RENAME, every=60))
        await clock.advance(61)
    assert len(seen) >= 2
    assert all(changes == dump(RENAME) for changes in seen)


@pytest.mark.slow
async def test_isolated_handler_receives_and_sends_the_set_fields(make_runtime: MakeRuntime) -> None:
    async with make_runtime(update, update_isolated, continue_isolated):
        assert await (await update_isolated.dispatch(RENAME)).result() == dump(RENAME)
        assert await (await continue_isolated.dispatch(RENAME)).result() == dump(CLEAR)


@pytest.mark.slow
async def test_encrypted_payload_keeps_the_set_fields(make_runtime: MakeRuntime) -> None:
    async with make_runtime(update, encryption=aj.Keys(aj.Keys.generate())) as runtime:
        runs = await runtime.dispatch_many(update.envelopes(UPDATES))
        assert await get_results(runs) == list(map(dump, UPDATES))
        assert await (await runtime.runs.replay(runs[0].id, again=True)).result() == dump(RENAME)


async def copy_with_email(envelope: aj.Envelope, call_next: DispatchNext) -> Any:
    return await call_next(envelope.model_copy(update={"payload": envelope.payload | {"a": 1, "email": "x"}}))


async def set_email_in_place(envelope: aj.Envelope, call_next: DispatchNext) -> Any:
    envelope.payload.update(a=1, email="x")
    return await call_next(envelope)


@pytest.mark.slow
@pytest.mark.parametrize("middleware", [copy_with_email, set_email_in_place])
async def test_field_that_middleware_changes_is_set(make_runtime: MakeRuntime, middleware: Any) -> None:
    async with make_runtime(update, dispatch_middleware=[middleware]) as runtime:
        runs = [await update.dispatch(RENAME), *await runtime.dispatch_many(update.envelopes([RENAME] * 2))]
        assert await get_results(runs) == [dump(RENAME) | {"email": "x"}] * 3


class OldUpdate(BaseModel):
    id: int
    active: bool = True
    mail: str | None = None
    name: str | None = None


def upcast(payload: dict[str, Any], version: int) -> dict[str, Any]:
    mail = payload.pop("mail")
    payload["is_active"] = payload.pop("active")
    return payload if mail is None else {**payload, "email": mail}


@aj.job("unset:versioned", version=2, upcast=upcast)
async def update_upcast(changes: Update) -> dict[str, Any]:
    return dump(changes)


async def test_upcast_keeps_only_absent_and_unchanged_fields_unset(make_runtime: MakeRuntime) -> None:
    old = aj.JobRef("unset:versioned", OldUpdate, dict[str, Any])
    async with make_runtime(update_upcast) as runtime:
        assert await runtime.perform_envelope(old.envelope(OldUpdate(id=1))) == {"id": 1, "is_active": True}


@pytest.mark.slow
async def test_older_release_ignores_a_new_parameter_but_not_the_set_fields(make_runtime: MakeRuntime) -> None:
    @aj.job("unset:parameters")
    def newer(changes: list[Update], reason: str, channel: str = "") -> dict[str, Any]:
        raise NotImplementedError

    async with make_runtime(newer).client():
        run = await newer.dispatch([RENAME], "import")
    async with make_runtime(update_user):
        assert await update_user.handle(run.id).result() == dump(RENAME)


async def test_doubles_keep_the_set_fields() -> None:
    with InlineDispatcher():
        runs = [await update.dispatch(RENAME), await aj.chain(source.step(), update_user.step([RENAME])).dispatch()]
        assert await get_results(runs) == [dump(RENAME)] * 2
    with InlineDispatcher(on_error=lambda *_: None):
        await fail.dispatch(RENAME)
    assert seen == [dump(RENAME)]
    with RecordingDispatcher() as recorded:
        await update.dispatch(RENAME)
    assert recorded.assert_dispatched(update, RENAME).envelope.unset_fields == update.envelope(RENAME).unset_fields


@pytest.mark.slow
async def test_edit_of_a_stored_payload_keeps_aliased_fields(make_runtime: MakeRuntime) -> None:
    async with make_runtime(rename) as runtime:
        stored = await (await rename.dispatch(Profile(id=1, fullName="Ann"))).run()
        for payload in ({**stored.payload, "id": 2}, {"id": 2, "fullName": "Ann"}):
            run = await rename.dispatch(Profile(id=1, fullName="Ann"))
            await run.result()
            replay = await runtime.runs.replay(run.id, payload=payload, again=True)
            assert await replay.result() == {"id": 2, "full_name": "Ann"}


async def test_hand_built_envelope_cannot_lose_unset_fields() -> None:
    with pytest.raises(aj.PayloadInvalid, match=r"job\.envelope\(payload\)"):
        await RecordingDispatcher().dispatch(aj.Envelope(job=update.name, queue="default", payload=RENAME))


def test_model_in_a_json_field_arrives_with_every_field_set() -> None:
    class Inner(BaseModel):
        name: str | None = None

    class Outer(BaseModel):
        inner: Json[Inner]

    schema = ModelPayload(Outer)
    encoded = schema.encode({"inner": "{}"})
    assert encoded.details is None
    assert schema.codec.decode(encoded).inner.model_fields_set == {"name"}
