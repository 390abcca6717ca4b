"""A PATCH model arrives by every route, although a validator rejects its default and a serializer omits a null."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, model_serializer
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs.testing import InlineDispatcher
from tests.conftest import MakeRuntime


class Contact(BaseModel):
    id: int
    email: Annotated[str | None, AfterValidator(str.lower)] = None
    phone: str | None = None

    @model_serializer(mode="wrap")
    def write(self, write: Any) -> dict[str, Any]:
        return {name: value for name, value in write(self).items() if name != "phone" or value}


PATCH = Contact(id=7, phone=None)


@aj.job("patch:echo", retries=0, limits=aj.Concurrency(1, by=lambda patch: str(patch.id), key="contacts"))
async def echo(patch: Contact) -> Contact:
    return patch


@aj.job("patch:unique", retries=0, unique=aj.Unique(["id"]))
async def echo_unique(patch: Contact) -> Contact:
    return patch


@aj.job("patch:first", retries=0)
def take_first(patches: list[Contact], note: str = "") -> Contact:
    return patches[0]


@aj.job("patch:chunk", retries=0, chunk=aj.Chunk(10))
async def echo_chunk(patches: list[Contact]) -> list[Contact]:
    return patches


@aj.job("patch:isolated", retries=0, isolation="process")
async def echo_isolated(patch: Contact) -> Contact:
    return patch


@aj.job("patch:durable", retries=0, messages={"patch": Contact})
async def collect(ctx: aj.DurableContext) -> list[Contact]:
    async def load() -> Contact:
        return PATCH

    child = await ctx.dispatch("child", echo, PATCH)
    patches = [await ctx.step("load", load), await ctx.wait_for("patch"), await ctx.wait_for(child)]
    await ctx.sleep("replay", 0.01)
    return patches


@pytest.fixture(params=["plaintext", pytest.param("encrypted", marks=pytest.mark.slow)])
async def runtime(every_url: str, request: pytest.FixtureRequest) -> AsyncGenerator[aj.Runtime]:
    keys = aj.Keys(aj.Keys.generate()) if request.param == "encrypted" else None
    async with aj.Runtime(
        store=every_url, jobs=[echo, echo_unique, take_first, echo_chunk, collect], encryption=keys
    ) as runtime:
        yield runtime


async def check_as_sent(*handles: aj.RunHandle[Any]) -> None:
    for handle in handles:
        assert (await echo.handle(handle.id).result()).model_fields_set == {"id", "phone"}


@pytest.mark.quick_everywhere
async def test_payloads_and_results(runtime: aj.Runtime) -> None:
    copied = aj.Envelope.model_validate_json(echo.envelope(PATCH).model_dump_json())
    await check_as_sent(
        await echo.options(tenant="acme").dispatch(PATCH),
        await take_first.options(tenant="globex").dispatch([PATCH]),
        await runtime.dispatch(copied),
        await runtime.dispatch(runtime.envelope("patch:first", {"patches": [PATCH]})),
        await aj.chain(take_first.step([PATCH]), echo.step(), echo_unique.step()).dispatch(),
        *await runtime.dispatch_many(echo_chunk.envelopes([PATCH, PATCH])),
    )
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        in_transaction = await echo.dispatch(PATCH, tx=session)
    await check_as_sent(in_transaction)


async def test_steps_children_and_messages(runtime: aj.Runtime) -> None:
    run = await collect.dispatch()
    await runtime.runs.send(run.id, "patch", PATCH)
    assert [patch.model_fields_set for patch in await run.result()] == [{"id", "phone"}] * 3


async def test_replays_and_edits(runtime: aj.Runtime) -> None:
    run = await echo.dispatch(PATCH)
    await run.result()
    replay = await runtime.runs.replay(run.id, again=True)
    await check_as_sent(replay)
    await check_as_sent(await runtime.runs.replay(replay.id, payload=(await run.run()).payload, again=True))
    other = await echo.dispatch(PATCH)
    await other.result()
    edited = await runtime.runs.replay(other.id, payload=(await other.run()).payload | {"id": 8}, again=True)
    assert (await edited.result()).model_fields_set == {"id"}


@pytest.mark.slow
async def test_isolated_handler(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo_isolated):
        await check_as_sent(await echo_isolated.dispatch(PATCH))


async def test_inline_dispatcher() -> None:
    with InlineDispatcher():
        await check_as_sent(await take_first.dispatch([PATCH]))
