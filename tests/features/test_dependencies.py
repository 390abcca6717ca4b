"""Runs that wait for others, as an application uses them."""

from __future__ import annotations

import pytest
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from tests.conftest import MakeRuntime


class Work(BaseModel):
    n: int = 0


@aj.job("test:add", queue="adding", retry=aj.Retry(attempts=1))
async def add(payload: Work) -> int:
    if payload.n < 0:
        raise ValueError("too little")
    return payload.n + 1


async def test_a_run_follows_those_it_waits_for(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.dependencies.SWEEP_INTERVAL", 1000.0)  # no sweep comes to the rescue
    async with make_runtime(add) as runtime:
        first = await add.dispatch(Work(n=1), delay=0.2)
        second = await add.dispatch(Work(n=2), after=first)
        async with AsyncSession(runtime.store.engine) as session:
            third = await add.dispatch(Work(n=3), after=[first, second.id], tx=session)
            await session.commit()
        assert await third.result(timeout=60) == 4
        ends = [(await one.run()).finished_at for one in (first, second, third)]
        assert ends == sorted(ends)  # type: ignore[type-var]
        late = await add.dispatch(Work(n=4), after=third)
        assert await late.result(timeout=60) == 5


async def test_a_run_says_what_it_waits_for(make_runtime: MakeRuntime) -> None:
    async with make_runtime(add) as runtime:
        bad = await add.dispatch(Work(n=-1))
        later = await add.dispatch(Work(n=1), after=bad)
        last = await add.dispatch(Work(n=1), after=later)
        for one in (later, last):
            with pytest.raises(
                aj.RunFailed, match=f"run {bad.id} of 'test:add' is dead_lettered: ValueError: too little"
            ):
                await one.result(timeout=60)
        [reason] = (await runtime.runs.explain(later.id)).reasons
        assert f"run {bad.id} (test:add), which is dead_lettered: retry that one" in reason
        explained = await runtime.runs.explain(last.id)
        assert (explained.status, later.id in explained.reasons[0]) == ("blocked", True)
        assert (await runtime.check_pending()).incompatible == ()
        await later.cancel("not any more")
        assert (await runtime.runs.wait(last.id, timeout=60)).reason == f"it waited for {later.id}, which was canceled"


async def test_what_cannot_be_waited_for_is_refused(make_runtime: MakeRuntime) -> None:
    async with make_runtime(add).client():
        with pytest.raises(aj.RunNotFound, match="there is no such run or batch"):
            await add.dispatch(Work(), after="0199c6f0-0000-7000-8000-000000000000")
        with pytest.raises(aj.InvalidOption, match="after takes run handles"):
            await add.dispatch(Work(), after="nonsense")
        with pytest.raises(aj.InvalidOption, match="leave out delay="):
            await add.dispatch(Work(), after=await add.dispatch(Work()), delay=1)


async def test_a_virtual_clock_does_not_wait_for_runs_that_wait(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(add, clock=clock):
        first = await add.dispatch(Work(n=1), delay=3600)
        second = await add.dispatch(Work(n=2), after=first)
        third = await add.dispatch(Work(n=3), after=second)
        await clock.advance(minutes=59)
        assert (await second.run()).state is aj.RunState.SCHEDULED
        await clock.advance(minutes=2)
        assert (await third.run()).state is aj.RunState.SUCCEEDED
