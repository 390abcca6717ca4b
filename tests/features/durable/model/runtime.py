"""Run a program through a real runtime and store, under the virtual clock.

The points for an interruption are the end of each try, and each tick of the clock.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from typing import Any

import actorjobs as aj
from actorjobs.types import StepState
from tests.features.durable.model.programs import (
    EARLY,
    RETRY,
    AsyncOperations,
    Block,
    Reference,
    Sleep,
    Step,
    Wait,
    child,
    interpret,
    run_blocking,
    walk,
)
from tests.features.durable.model.simulation import Interruption
from tests.support.streams import apply_resets

TICK_SECONDS = 5
MAX_TICKS = 500


@aj.job("model:async", retry=RETRY)
async def async_handler(ctx: aj.DurableContext[Trial]) -> list[Any]:
    return await interpret(ctx.app.program, _AsyncOperations(ctx))


@aj.job("model:sync", retry=RETRY)
def sync_handler(ctx: aj.DurableContext[Trial]) -> list[Any]:
    return run_blocking(interpret(ctx.app.program, _SyncOperations(ctx)))


class _AsyncOperations(AsyncOperations):
    async def work(self, step: Step) -> str:
        trial: Any = self.ctx.app
        for value in (step.name, self.ctx.step_failures):
            await self.ctx.write_stream(value)
        if step.dispatches:
            await self.ctx.dispatch(child, step.name)
        if trial.perform(step, self.ctx):
            while not trial.resumed.is_set():
                await asyncio.sleep(0.002)
        return _finish(step, self.ctx)


class _SyncOperations:
    def __init__(self, ctx: aj.DurableContext[Trial]) -> None:
        self._ctx = ctx

    def _work(self, step: Step) -> str:
        ctx = self._ctx
        for value in (step.name, ctx.step_failures):
            ctx.write_stream_sync(value)
        if step.dispatches:
            ctx.dispatch_sync(child, step.name)
        if ctx.app.perform(step, ctx):
            while not ctx.app.resumed.wait(0.002):
                ctx.check_canceled()
        return _finish(step, ctx)

    async def step(self, step: Step) -> str:
        if step.compensates:
            return self._ctx.compensate_sync(step.name, self._work, step)
        return self._ctx.step_sync(step.name, self._work, step)

    async def sleep(self, sleep: Sleep) -> None:
        self._ctx.sleep_sync(sleep.name, sleep.seconds)

    async def wait(self, wait: Wait) -> str | None:
        message: str | None = self._ctx.wait_for_sync(wait.name, str, wait.timeout)
        return message

    async def gather(self, blocks: Sequence[Block]) -> list[Any]:
        raise AssertionError("A def handler has no branches.")


def _finish(step: Step, ctx: aj.DurableContext[Any]) -> str:
    if ctx.step_failures < step.failures:
        raise ConnectionError(f"Step {step.name!r} failed.")
    return step.name


class Trial:
    """One run of a program, which is shut down or canceled at one point."""

    def __init__(self, url: str, program: Block, *, is_async: bool, at: int = 0, how: Interruption | None = None):
        self.program = program
        self.resumed = threading.Event()
        self._url = url
        self._job = async_handler if is_async else sync_handler
        self._at = at
        self._how = how
        self._points = 0
        self._clock = aj.VirtualClock()
        self._loop = asyncio.get_running_loop()
        self._reached = self._loop.create_future()
        self._effects = Counter[str]()
        self._streamed: dict[str, list[Any]] = {}
        self._unsent = {node.name: node for node in walk(program) if isinstance(node, Wait) and node.delay is not None}

    def perform(self, step: Step, ctx: aj.DurableContext[Any]) -> bool:
        """Count a try's effect, and return `True` if it must wait for the interruption."""
        self._streamed[step.name] = [step.name, ctx.step_failures]
        if ctx.step_failures >= step.failures:
            self._effects[step.name] += 1
        return self._pass_point()

    def _pass_point(self) -> bool:
        self._points += 1
        if self._points == self._at:
            self._loop.call_soon_threadsafe(self._reached.set_result, None)
        return self._points == self._at

    def _runtime(self) -> aj.Runtime:
        jobs = [self._job, child]
        return aj.Runtime(store=self._url, jobs=jobs, clock=self._clock, context=lambda: nullcontext(self))

    async def run(self) -> int:
        """Run the program, compare it with the reference, and return the number of points."""
        async with self._runtime().client() as runtime:
            run_id = (await runtime.dispatch(self._job.envelope())).id
            for wait in [wait for wait in self._unsent.values() if wait.delay == EARLY]:
                await runtime.runs.send(run_id, wait.name, self._unsent.pop(wait.name).name)
        async with self._runtime() as runtime:
            await self._advance(runtime, run_id, self._reached)
            if self._how is not Interruption.SHUTDOWN:
                if self._reached.done():
                    with suppress(aj.RunStateConflict):  # The run has just finished.
                        await runtime.runs.cancel(run_id)
                    self.resumed.set()
                await self._complete(runtime, run_id, cut_off=set())
                return self._points
            recorded = {step.name for step in await runtime.runs.steps(run_id) if step.state is StepState.DONE}
            runtime.force_stop()  # The grace period would never end under the virtual clock.
        cut_off = self._effects.keys() - recorded
        async with self._runtime() as runtime:
            await self._complete(runtime, run_id, cut_off)
        return self._points

    async def _advance(self, runtime: aj.Runtime, run_id: str, stop: asyncio.Future[None]) -> None:
        """Advance the clock and send the messages, until the run ends or `stop` is set."""
        for tick in range(MAX_TICKS):
            # The clock waits for running steps, including one that waits for the interruption.
            advance = asyncio.create_task(self._clock.advance(TICK_SECONDS if tick else 0))
            await asyncio.wait({advance, stop}, return_when=asyncio.FIRST_COMPLETED)
            advance.cancel()
            with suppress(asyncio.CancelledError):
                await advance
            if stop.done() or (await runtime.runs.get(run_id)).finished_at is not None:
                return
            for step in await runtime.runs.steps(run_id):
                for wait in filter(None, map(self._unsent.get, step.awaited_messages)):
                    assert step.started_at is not None
                    if self._clock.now() >= step.started_at + timedelta(seconds=wait.delay or 0):
                        await runtime.runs.send(run_id, wait.name, self._unsent.pop(wait.name).name)
            if self._pass_point():
                await stop
                return
        raise AssertionError(f"The run never ends: {self}")

    async def _complete(self, runtime: aj.Runtime, run_id: str, cut_off: set[str]) -> None:
        """Let the run end, and compare it with the reference."""
        await self._advance(runtime, run_id, self._loop.create_future())
        run = await runtime.runs.get(run_id)
        canceled = {step.name for step in await runtime.runs.steps(run_id) if step.state is StepState.CANCELED}
        reference = Reference(self.program, canceled)
        state, detail = reference.ending
        if self._how is Interruption.CANCEL and reference.may_end_canceled() and run.state is aj.RunState.CANCELED:
            state, detail = run.state, None
        assert self._how is Interruption.CANCEL or not canceled, self
        assert run.state is state, (self, run.errors)
        if state is aj.RunState.DEAD_LETTERED:
            assert (run.errors[-1].name, repr(detail) in run.errors[-1].message) == ("StepFailed", True), self
        else:
            assert run.result == detail, self
        assert not reference.canceled_again, self
        assert self._effects.keys() == reference.effects, self
        assert all(times <= 1 + (name in cut_off) for name, times in self._effects.items()), (self, self._effects)
        shown = apply_resets([entry async for entry in runtime.runs.read_stream(run_id, after=0)])
        streamed = {step: [entry.value for entry in shown if entry.step == step] for step in self._streamed}
        assert streamed == self._streamed, self
        runs = await runtime.runs.list(job=child.name, limit=1000)
        children = [run.payload["name"] for run in runs if run.parent == run_id]
        assert sorted(name for name in children if name not in canceled) == sorted(reference.children), self

    def __repr__(self) -> str:
        return f"<{self._job.name} with {self._how} at point {self._at} of {self.program}>"
