"""Steps that log their effects, and helpers that run durable handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import actorjobs as aj
from actorjobs._jobs.dispatch.routing import find_dispatcher
from actorjobs._jobs.durable.context import get_journal
from actorjobs._jobs.handler.context import Signal
from actorjobs._support.clock import Clock
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import until

DAY = timedelta(days=1)
ONCE = aj.Retry(attempts=1)
THREE_TRIES = aj.Retry(attempts=3, backoff=aj.Fixed(10))

done: list[str] = []
"""The effects of the current test, in order."""


class Declined(Exception):
    pass


@dataclass
class Report:
    """A run, its journal by name, and the outcomes of its attempts."""

    run: aj.types.Run
    steps: dict[str, aj.types.StepRecord]
    outcomes: list[str]

    @property
    def states(self) -> dict[str, str]:
        return {name: step.state for name, step in self.steps.items()}

    @property
    def error(self) -> aj.types.ErrorInfo:
        return self.run.errors[-1]


def current_runtime() -> aj.Runtime:
    runtime = find_dispatcher("durable:job")
    assert isinstance(runtime, aj.Runtime)
    return runtime


def current_clock() -> Clock:
    return current_runtime()._options.clock  # pyright: ignore[reportPrivateUsage]


def define(handler: Callable[..., Any], **options: Any) -> Any:
    return aj.job("durable:job", **{"retry": THREE_TRIES} | options)(handler)


async def report(run_id: str) -> Report:
    runs = current_runtime().runs
    steps = {step.name: step for step in await runs.steps(run_id)}
    return Report(await runs.get(run_id), steps, [str(attempt.outcome) for attempt in await runs.attempts(run_id)])


async def run_to_completion(url: str, handler: Callable[..., Any], *others: Any, **options: Any) -> Report:
    """Run the handler as a job and advance the clock by five days."""
    job = define(handler, **options)
    async with JobHarness(job, *others, store=url, namespace="default", start=aj.VirtualClock().now()) as harness:
        handle = await job.dispatch()
        await harness.advance(days=5)
        return await report(handle.id)


def do_sync(name: str, error: BaseException | None = None) -> str:
    done.append(name)
    if error is not None:
        raise error
    return name


async def do(name: str, error: BaseException | None = None) -> str:
    return do_sync(name, error)


async def flaky(name: str, failures: int = 1) -> str:
    return do_sync(name, OSError("down") if done.count(name) < failures else None)


async def do_slowly(name: str, seconds: float = 2) -> str:
    """Have an effect after some time on the runtime's clock."""
    await current_clock().sleep(seconds)
    return do_sync(name)


async def hang(name: str) -> None:
    do_sync(name)
    await asyncio.Event().wait()


async def hang_once(name: str) -> None:
    await (do if name in done else hang)(name)


async def until_draining(ctx: aj.DurableContext) -> None:
    """Return once the worker is shutting down, or immediately after the first attempt."""
    await until(lambda: ctx.attempt > 1 or Signal.DRAIN in get_journal(ctx).signals)


@aj.job("durable:note")
async def note(text: str) -> str:
    return do_sync(text)
