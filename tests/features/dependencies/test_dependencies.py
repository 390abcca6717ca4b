"""Dependencies between runs through the public API."""

from __future__ import annotations

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._model.run import new_id
from actorjobs._runtime.internals import get_session, get_store
from tests.conftest import MakeRuntime


class Work(BaseModel):
    n: int = 0


@aj.job("test:add", queue="adding", retry=aj.Retry(attempts=1))
async def add(payload: Work) -> int:
    if payload.n < 0:
        raise ValueError("too little")
    return payload.n + 1


async def test_run_starts_after_its_dependencies(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.dependencies.SWEEP_INTERVAL", 1000.0)  # Rule out the sweep.
    async with make_runtime(add) as runtime:
        first = await add.dispatch(Work(n=1), delay=0.2)
        second = await add.dispatch(Work(n=2), after=first)
        async with AsyncSession(runtime.store.engine) as session:
            third = await add.dispatch(Work(n=3), after=[first, second.id], tx=session)
            await session.commit()
        assert await third.result(timeout=60) == 4
        finish_times = [(await handle.run()).finished_at for handle in (first, second, third)]
        assert finish_times == sorted(finish_times)  # type: ignore[type-var]
        late = await add.dispatch(Work(n=4), after=third)
        assert await late.result(timeout=60) == 5


@pytest.mark.slow
async def test_blocked_run_reports_its_dependency(make_runtime: MakeRuntime) -> None:
    async with make_runtime(add) as runtime:
        bad = await add.dispatch(Work(n=-1))
        later = await add.dispatch(Work(n=1), after=bad)
        last = await add.dispatch(Work(n=1), after=later)
        for handle in (later, last):
            with pytest.raises(
                aj.RunFailed, match=f"Run {bad.id} of 'test:add' was dead-lettered: ValueError: too little"
            ):
                await handle.result(timeout=60)
        reason = " ".join((await runtime.runs.explain(later.id)).reasons[:2])
        assert f"run {bad.id} (test:add), which was dead-lettered. Recover it as" in reason
        explanation = await runtime.runs.explain(last.id)
        assert (explanation.status, later.id in explanation.reasons[0]) == ("blocked", True)
        assert (await runtime.check_pending()).incompatible == ()
        await later.cancel("not any more")
        assert (await runtime.runs.wait(last.id, timeout=60)).reason == f"it waited for {later.id}, which was canceled"


async def test_rejects_invalid_dependencies(make_runtime: MakeRuntime) -> None:
    async with make_runtime(add).client():
        with pytest.raises(aj.RunNotFound, match=r"refers to run or batch .*, which does not exist"):
            await add.dispatch(Work(), after="0199c6f0-0000-7000-8000-000000000000")
        with pytest.raises(aj.InvalidOption, match="after must contain run handles"):
            await add.dispatch(Work(), after="nonsense")
        with pytest.raises(aj.InvalidOption, match="after= cannot be combined with delay="):
            await add.dispatch(Work(), after=await add.dispatch(Work()), delay=1)


@pytest.mark.slow
async def test_virtual_clock_does_not_wait_for_blocked_runs(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(add, clock=clock):
        first = await add.dispatch(Work(n=1), delay=3600)
        second = await add.dispatch(Work(n=2), after=first)
        third = await add.dispatch(Work(n=3), after=second)
        await clock.advance(minutes=59)
        assert (await second.run()).state is aj.RunState.SCHEDULED
        await clock.advance(minutes=2)
        assert (await third.run()).state is aj.RunState.SUCCEEDED


@pytest.mark.slow_variants
@pytest.mark.parametrize(("page_size", "repeats"), [(1, True), (2, False)])
async def test_sweep_repeats_at_once_only_after_a_full_page(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, page_size: int, repeats: bool
) -> None:
    monkeypatch.setattr("actorjobs._store.transitions.unblock.BATCH_SIZE", page_size)
    monkeypatch.setattr("actorjobs._worker.maintenance.task.MAX_THROTTLE_SECONDS", 0)
    async with make_runtime(add).client() as runtime:
        batches = get_store(runtime).batches
        batch_id = await batches.open(new_id(), "empty")
        await batches.seal(batch_id)
        assert await get_session(runtime)._resolver.sweep_task.run() is repeats
        assert (await batches.get(batch_id)).ended_at is not None
