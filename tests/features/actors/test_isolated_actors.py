"""Actors that live in child processes, and the options that come with them."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine import handler_call, supervision
from actorjobs._isolation.parent import actor, process
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.features.chunks import chunked_jobs as jobs
from tests.features.chunks.chunked_jobs import Item, KeptModel, Model, generate, generate_async
from tests.support.processes import is_alive
from tests.support.waiting import becomes, until


@pytest.fixture(autouse=True)
def event_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "events").touch()
    monkeypatch.setenv("ACTOR_EVENTS", str(tmp_path / "events"))
    monkeypatch.setattr(process, "CANCEL_TIMEOUT", 60)
    monkeypatch.setattr(handler_call, "CANCEL_GRACE_SECONDS", 90)
    monkeypatch.setattr(actor, "EXIT_TIMEOUT", 60)


def events(*kinds: str) -> list[tuple[str, int, int]]:
    lines = map(str.split, Path(os.environ["ACTOR_EVENTS"]).read_text().splitlines())
    return [(kind, int(index), int(pid)) for kind, index, pid in lines if kind in kinds]


def isolated(kind: type[aj.Actor] = Model, concurrency: int = 1, isolation: Any = "process") -> dict[str, aj.Queue]:
    return {"models": aj.Queue(concurrency, actor=kind, isolation=isolation)}


async def call(action: str = "", job: Any = generate) -> int:
    return await (await job.dispatch(action)).result(timeout=90)


@pytest.mark.slow
async def test_each_actor_starts_once_in_its_own_process(every_url: str) -> None:
    served = [generate, generate_async, jobs.InClass]
    async with aj.Runtime(store=every_url, jobs=served, queues=isolated(concurrency=2)):
        await until(lambda: len(events("start")) == 2)
        pids = {await call(job=job) for job in (generate, generate_async) * 3}
        pids.add((await (await jobs.InClass.dispatch_to("models", Item(n=1))).result(timeout=90)).pid)
    assert sorted(index for _, index, _ in events("start")) == [0, 1]
    assert pids <= {pid for *_, pid in events("start")} - {os.getpid()}
    assert len(events("stop")) == 2
    assert not any(map(is_alive, pids))


@pytest.mark.slow
async def test_a_crash_costs_one_attempt_and_one_start(make_runtime: MakeRuntime) -> None:
    async with make_runtime(generate, queues=isolated()):
        handle = await generate.dispatch("crash")
        pid = await handle.result(timeout=90)
        assert [error.name for error in (await handle.run()).errors] == ["ProcessDied"]
        assert [index for _, index, _ in events("start")] == [0, 0]

        os.kill(pid, signal.SIGKILL)
        await until(lambda: not is_alive(pid))
        handle = await generate.dispatch()
        await handle.result(timeout=90)
        assert (await handle.run()).failures == 0
        assert len(events("start")) == 3


@pytest.mark.slow
async def test_a_model_does_not_count_as_leaked_memory(make_runtime: MakeRuntime) -> None:
    async with make_runtime(generate, queues=isolated(jobs.LargeModel, isolation=aj.Process(memory=8 * 1024**3))):
        assert await call() == await call()


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["process", None])
@pytest.mark.parametrize(("kind", "starts"), [(Model, 2), (KeptModel, 1)])
async def test_restart_on_cancel(make_runtime: MakeRuntime, kind: Any, starts: int, isolation: Any) -> None:
    for job in (generate, generate_async):
        os.truncate(os.environ["ACTOR_EVENTS"], 0)
        async with make_runtime(job, queues=isolated(kind, isolation=isolation)) as runtime:
            handle = await job.dispatch("wait")
            await until(lambda: events("running"))
            await handle.cancel()
            assert (await runtime.runs.wait(handle.id, 90)).state == "canceled"
            await call(job=job)
        assert len(events("start")) == starts


@pytest.mark.slow
async def test_a_handler_that_ignores_cancellation_is_killed(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "CANCEL_TIMEOUT", 0.05)
    async with make_runtime(generate, queues=isolated(KeptModel)) as runtime:
        handle = await generate.dispatch("ignore")
        await until(lambda: events("running"))
        await handle.cancel()
        assert (await runtime.runs.wait(handle.id, 90)).state == "canceled"
        assert not is_alive(events("running")[0][2])
        await call()


@pytest.mark.slow
async def test_replacements_start_after_their_predecessors_have_stopped(make_runtime: MakeRuntime) -> None:
    async with make_runtime(generate, queues=isolated(concurrency=2)) as runtime:
        await until(lambda: runtime._session.worker.pools[0].load.ready == 2)
        handle = await generate.dispatch("restart")
        await handle.result(timeout=90)
        assert (await handle.run()).failures == 0
        await until(lambda: len(events("start")) == 4)
        for position in (0, 1):
            assert [kind for kind, index, _ in events("start", "stop") if index == position] == [
                "start",
                "stop",
                "start",
            ]


@pytest.mark.slow
async def test_health_checks_and_recycling_replace_the_child(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervision, "FRESH_SECONDS", 0)
    async with make_runtime(generate, queues=isolated(isolation=aj.Process(recycle_after=2))):
        pids = [await call(action) for action in ("spoil", "", "", "")]
    assert [pids.index(pid) for pid in pids] == [0, 1, 1, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "reason"),
    [(jobs.BrokenModel, "FileNotFoundError: weights.onnx"), (jobs.SlowModel, "Increase SlowModel.start_timeout")],
)
async def test_a_failed_start_is_reported_and_uses_no_attempt(sqlite_url: str, kind: Any, reason: str) -> None:
    async with JobHarness(generate, store=sqlite_url, queues=isolated(kind)) as harness:
        handle = await generate.dispatch()
        await harness.drain()
        assert reason in harness.runtime.statistics()["models"].unavailable_reason
        assert (await handle.run()).attempt == 0


@pytest.mark.slow
async def test_a_suspension_keeps_the_actor(sqlite_url: str) -> None:
    async with JobHarness(jobs.Summarize, store=sqlite_url, queues=isolated()) as harness:
        handle = await jobs.Summarize.dispatch(Item(n=1))

        async def has_finished() -> object:
            await harness.advance(hours=1)
            return (await handle.run()).finished_at

        await becomes(has_finished)
        assert len(set(await handle.result())) == 1
    assert len(events("start")) == 1


def test_unsupported_combinations_are_rejected() -> None:
    class Local(aj.Actor): ...

    @aj.job("models:local", queue="models")
    def local() -> None: ...

    limited = aj.job("models:limited", queue="models", isolation=aj.Process(cpu=1))(generate.__wrapped__)
    with pytest.raises(aj.InvalidOption, match="actor class at the top level"):
        isolated(Local)
    for job, queues, message in (
        (local, isolated(), "must be at the top level"),
        (limited, isolated(), "different isolation= settings"),
        (limited, isolated(isolation=None), r"Use Queue\(actor=Model, isolation='process'\)"),
    ):
        with pytest.raises(aj.InvalidOption, match=message):
            aj.Runtime(jobs=[job], queues=queues)
