"""`ctx.meta` refuses writes, but otherwise works like plain JSON."""

from __future__ import annotations

import copy
import json
import operator
import pickle
from collections.abc import Callable
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.handler.logs import format_record
from actorjobs.testing import fake_context
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS

META: dict[str, Any] = {"rows": 0, "parts": [{"sizes": [2, 1], "note": None}]}

DICT_WRITES: list[Callable[[Any], object]] = [
    lambda value: operator.setitem(value, "rows", 1),
    lambda value: operator.delitem(value, "rows"),
    lambda value: operator.ior(value, {"rows": 1}),
    lambda value: value.clear(),
    lambda value: value.pop("rows"),
    lambda value: value.popitem(),
    lambda value: value.setdefault("new", 1),
    lambda value: value.update(rows=1),
]
LIST_WRITES: list[Callable[[Any], object]] = [
    lambda value: operator.setitem(value, 0, 1),
    lambda value: operator.delitem(value, 0),
    lambda value: operator.iadd(value, [1]),
    lambda value: operator.imul(value, 2),
    lambda value: value.append(1),
    lambda value: value.clear(),
    lambda value: value.extend([1]),
    lambda value: value.insert(0, 1),
    lambda value: value.pop(),
    lambda value: value.remove(1),
    lambda value: value.reverse(),
    lambda value: value.sort(),
]


def check_read_only(meta: dict[str, Any]) -> None:
    [part] = meta["parts"]
    targets = [(meta, DICT_WRITES), (part, DICT_WRITES), (meta["parts"], LIST_WRITES), (part["sizes"], LIST_WRITES)]
    for target, writes in targets:
        for write in writes:
            with pytest.raises(TypeError, match=r"ctx\.progress\(\).*ctx\.checkpoint\(\)"):
                write(target)
    assert meta == META


def test_writes_are_refused_at_any_depth() -> None:
    check_read_only(fake_context(meta=META).meta)
    with pytest.raises(TypeError, match="read-only"):
        fake_context().meta["rows"] = 1


def test_copies_are_writable() -> None:
    meta = fake_context(meta=META).meta
    for shallow in (dict(meta), meta.copy(), copy.copy(meta), meta | {}, {} | meta):
        shallow["rows"] += 1
        assert shallow == META | {"rows": 1}
    for deep in (copy.deepcopy(meta), pickle.loads(pickle.dumps(meta)), json.loads(json.dumps(meta))):
        deep["parts"][0]["sizes"].append(3)
        assert deep == {"rows": 0, "parts": [{"sizes": [2, 1, 3], "note": None}]}
    assert meta == META


def test_logs_redact_secrets_in_its_lists(caplog: pytest.LogCaptureFixture) -> None:
    ctx = fake_context(meta={"accounts": [{"password": "hunter2", "name": "ada"}]})
    ctx.log.warning("Syncing", extra={"meta": ctx.meta})
    text = str(format_record(caplog.records[-1]))
    assert "ada" in text
    assert "hunter2" not in text


class Wrapper(BaseModel):
    data: dict[str, Any]


@aj.job("meta:receive")
async def receive(ctx: aj.JobContext, untyped: Any, typed: dict[str, Any], models: list[Wrapper]) -> list[Any]:
    return [ctx.meta, untyped, typed, models[0].data]


async def forward(ctx: aj.DurableContext) -> Any:
    async def echo(value: Any) -> Any:
        await ctx.checkpoint(meta=value)
        return value

    meta = ctx.meta
    check_read_only(meta)
    child = await ctx.dispatch("child", receive.options(meta=meta), meta, meta, [Wrapper(data=meta)])
    return [
        *await ctx.wait_for(child),
        await ctx.step("declared", echo, meta),
        await ctx.step("undeclared", lambda: meta),
        {"rows": 0, "parts": await ctx.step("list", lambda: meta["parts"])},
        meta,
    ]


forward_in_worker = aj.job("meta:forward", retries=0)(forward)


@aj.job("meta:forward-isolated", retries=0, isolation="process")
async def forward_in_child(ctx: aj.DurableContext) -> Any:
    return await forward(ctx)


@pytest.mark.parametrize(
    "job", [forward_in_worker, pytest.param(forward_in_child, marks=pytest.mark.slow)], ids=["async", "isolated"]
)
async def test_it_can_be_returned_and_forwarded(make_runtime: MakeRuntime, job: Any) -> None:
    async with make_runtime(job, receive):
        run = await job.options(meta=META).dispatch()
        assert await run.result(TIMEOUT_SECONDS) == [META] * 8


async def test_it_can_be_sent_as_a_message(make_runtime: MakeRuntime) -> None:
    @aj.job("meta:listen", retries=0)
    async def listen(ctx: aj.DurableContext) -> Any:
        return await ctx.wait_for("meta", dict[str, Any])

    async with make_runtime(listen) as runtime:
        run = await listen.dispatch()
        await runtime.runs.send(run.id, "meta", fake_context(meta=META).meta)
        assert await run.result(TIMEOUT_SECONDS) == META


async def test_members_of_a_chunk_have_read_only_meta(make_runtime: MakeRuntime) -> None:
    @aj.job("meta:chunk", chunk=aj.Chunk(size=1), retries=0)
    async def save_all(payloads: list[Wrapper], ctx: aj.JobContext) -> None:
        for member in ctx.chunk:
            check_read_only(member.meta)
            seen.append(member.meta)

    seen: list[Any] = []
    async with make_runtime(save_all):
        run = await save_all.options(meta=META).dispatch(Wrapper(data={}))
        await run.result(TIMEOUT_SECONDS)
    assert seen == [META]
