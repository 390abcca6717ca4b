"""`JobHarness(actors=)` replaces a queue's actor, and runs it in the test's process."""

from __future__ import annotations

import os
from enum import StrEnum
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._runtime.runtime import get_definitions
from tests.support.waiting import TIMEOUT_SECONDS


class Model(aj.Actor):
    def predict(self, text: str) -> str:
        return f"real {text}"


class FakeModel(Model):
    def predict(self, text: str) -> str:
        return f"fake {text}"


class Text(BaseModel):
    text: str


ISOLATED = aj.Queue(1, actor=Model, isolation="process")


@aj.job("model:predict", queue="model")
async def predict(ctx: aj.JobContext, text: str) -> tuple[str, int]:
    return ctx.actor(Model).predict(text), os.getpid()


@aj.job("model:predict_isolated", queue="model", isolation="process")
def predict_isolated(ctx: aj.JobContext, text: str) -> None:
    ctx.actor(Model).predict(text)


@aj.job("model:predict_chunk", queue="model", chunk=aj.Chunk(2))
async def predict_chunk(payloads: list[Text], ctx: aj.JobContext) -> None:
    ctx.actor(Model).predict(" ".join(payload.text for payload in payloads))


@aj.job("model:predict_durable", queue="model")
async def predict_durable(ctx: aj.DurableContext, text: str) -> None:
    await ctx.sleep("pause", 30)
    await ctx.step("predict", lambda: aj.current_context().actor(Model).predict(text))


@aj.job("model:report", queue="model")
async def report(failure: aj.Failure, ctx: aj.JobContext) -> None:
    ctx.actor(Model).predict("callback")


@aj.job("model:fail", queue="model", on_failure=report)
async def fail() -> None:
    raise aj.Fail


@aj.job("other:predict", queue="other")
async def predict_other(ctx: aj.JobContext, text: str) -> tuple[str, int]:
    return ctx.actor(Model).predict(text), os.getpid()


@pytest.mark.slow_variants
@pytest.mark.parametrize("form", ["runtime", "jobs"])
async def test_every_kind_of_job_uses_the_replacement(job_harness: Any, form: str) -> None:
    class LocalModel(Model):
        def predict(self, text: str) -> str:
            self.app.append(text)
            return text

    texts: list[str] = []
    jobs: list[Any] = [predict, predict_isolated, predict_chunk, predict_durable, fail]
    options = {"actors": {"model": LocalModel}, "app": texts}
    if form == "runtime":
        harness = job_harness(aj.Runtime(jobs=jobs, queues={"model": ISOLATED}), **options)
    else:
        harness = job_harness(*jobs, queues={"model": ISOLATED}, **options)
    async with harness:
        await predict.dispatch("plain")
        await predict_isolated.dispatch("isolated")
        await predict_chunk.dispatch(Text(text="chunk"))
        await predict_durable.dispatch("durable")
        await fail.dispatch()
        await harness.advance(minutes=1)
    assert sorted(texts) == ["callback", "chunk", "durable", "isolated", "plain"]


async def test_actor_is_replaced_only_inside_the_harness(job_harness: Any) -> None:
    class Queues(StrEnum):
        MODEL = "model"

    runtime = aj.Runtime(jobs=[predict], queues={"model": aj.Queue(1, actor=Model)})
    for actors, expected in [({Queues.MODEL: FakeModel}, "fake text"), (None, "real text")]:
        async with job_harness(runtime, actors=actors) as harness:
            handle = await predict.dispatch("text")
            await harness.drain()
            assert await handle.result() == (expected, os.getpid())


@pytest.mark.slow
@pytest.mark.parametrize("registered", ["before", "after construction", "while entered"])
async def test_job_is_isolated_again_after_the_harness(job_harness: Any, sqlite_url: str, registered: str) -> None:
    runtime = aj.Runtime(store=sqlite_url, queues={"model": ISOLATED})
    if registered == "before":
        runtime.register(predict)
    harness = job_harness(runtime, actors={"model": FakeModel})
    if registered == "after construction":
        runtime.register(predict)
    async with harness:
        if registered == "while entered":
            await runtime.close()
            runtime.register(predict)
            await runtime.open()
        handle = await predict.dispatch("text")
        await harness.drain()
        assert await handle.result() == ("fake text", os.getpid())
    assert get_definitions(runtime)["model:predict"].isolation == aj.Process()
    async with runtime:
        text, pid = await (await predict.dispatch("text")).result(timeout=TIMEOUT_SECONDS)
    assert text == "real text"
    assert pid != os.getpid()


@pytest.mark.slow
async def test_other_queues_stay_isolated(job_harness: Any) -> None:
    queues = {"model": ISOLATED, "other": ISOLATED}
    async with job_harness(predict, predict_other, queues=queues, actors={"model": FakeModel}):
        replaced = await predict.dispatch("text")
        other = await predict_other.dispatch("text")
        assert await replaced.result() == ("fake text", os.getpid())
        text, pid = await other.result()
    assert text == "real text"
    assert pid != os.getpid()


def test_app_is_rejected_while_another_queue_is_isolated(job_harness: Any) -> None:
    queues = {"model": ISOLATED, "other": ISOLATED}
    with pytest.raises(aj.InvalidOption, match="Job other:predict is isolated"):
        job_harness(predict, predict_other, queues=queues, actors={"model": FakeModel}, app=[])


async def test_actor_is_restored_if_entering_fails(job_harness: Any) -> None:
    def connect() -> Any:
        raise ConnectionError

    runtime = aj.Runtime(jobs=[predict], queues={"model": ISOLATED})
    with pytest.raises(ConnectionError):
        await job_harness(runtime, actors={"model": FakeModel}, context=connect).__aenter__()
    assert runtime.declared_queues["model"] == ISOLATED
    assert get_definitions(runtime)["model:predict"].isolation == aj.Process()


async def test_rejected_second_harness_keeps_the_replacement(job_harness: Any) -> None:
    runtime = aj.Runtime(jobs=[predict], queues={"model": ISOLATED})
    async with job_harness(runtime, actors={"model": FakeModel}):
        with pytest.raises(aj.InvalidOption, match="already open"):
            await job_harness(runtime, actors={"model": Model}).__aenter__()
        assert runtime.declared_queues["model"].actor is FakeModel


@pytest.mark.parametrize(
    ("actors", "message"),
    [
        ([FakeModel], r"map queue names to actor classes, got a value of type list\. Pass actors=\{"),
        ([], "map queue names to actor classes, got a value of type list"),
        ({Model: FakeModel}, r"each key of actors= to be a queue name, got the class Model\. Pass actors=\{"),
        ({"modle": FakeModel}, r"got the unknown queue 'modle'\. Did you mean 'model'\? Declare"),
        ({"plain": FakeModel}, r"got 'plain', which has no actor\. Declare it with Queue\(actor="),
        ({"other": FakeModel}, "got 'other', which has no actor"),
        ({"model": FakeModel()}, r"subclass of Model, got an instance of FakeModel\. Pass the class"),
        ({"model": aj.Actor}, r"subclass of Model, got the class Actor\. Derive it from Model"),
        ({"model": None}, "subclass of Model, got a value of type NoneType"),
    ],
)
def test_invalid_replacement_is_rejected(job_harness: Any, actors: Any, message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        job_harness(predict, predict_other, queues={"model": ISOLATED, "plain": 1}, actors=actors)
