"""The steps of a handler in a child process, recorded by the worker."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime, timedelta
from functools import cache
from typing import Any, Protocol

from pydantic import TypeAdapter

from actorjobs._isolation.messages import Message
from actorjobs._jobs import JobContext
from actorjobs._jobs.steps.runner import StepBackend
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, Outcome, StepRecord
from actorjobs._model.transaction import Transaction
from actorjobs._support.clock import MAX_DURATION
from actorjobs.errors import InvalidOption


class Requests(Protocol):
    """Sends the requests of one attempt to the worker."""

    def send(self, what: str, **facts: Any) -> Future[Any]: ...

    async def request(self, what: str, **facts: Any) -> Any: ...


class PipeSteps:
    """Asks the worker to read and record the steps of one attempt."""

    def __init__(self, requests: Requests, claimed_at: datetime, *, is_cancelable: bool, is_replay: bool) -> None:
        self.is_cancelable, self.is_replay = is_cancelable, is_replay
        self.sleeps: AttemptResult | None = None
        """Set when the handler sleeps. Then it does not matter what it returns or raises."""
        self.task: asyncio.Task[Any] | None = None
        """The task of the handler."""
        self.ctx: JobContext[Any] | None = None
        self._requests = requests
        self._claimed_at, self._began = claimed_at, time.monotonic()

    async def load_steps(self) -> Mapping[str, StepRecord]:
        found = _steps().validate_python(await self._requests.request("steps"))
        return {step.name: step for step in found}

    async def save_step(self, step: StepRecord) -> bool:
        saved: bool = await self._requests.request("save_step", step=encode_step(step))
        return saved

    async def save_step_in(self, step: StepRecord, tx: Transaction) -> bool:
        raise InvalidOption("record_step_in() does not work in a child process: leave out isolation=")

    async def has_run(self, _run_id: str) -> bool:
        return True  # there is no `tx=` here, so every dispatch is committed

    def span(self, _name: str) -> AbstractContextManager[object]:
        return nullcontext()  # only the worker records spans

    def now(self) -> datetime:
        return self._claimed_at + timedelta(seconds=time.monotonic() - self._began)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def suspend(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        delay = MAX_DURATION if delay is None else delay
        self.sleeps = AttemptResult(outcome=Outcome.SUSPENDED, delay=delay, awaits=awaits)
        assert self.ctx is not None
        assert self.task is not None
        self.ctx.cancel_reason = CancelReason.SLEEPING
        if self.is_cancelable:
            self.task.cancel()

    def lost(self) -> None:
        """The worker knows, and kills this process."""


async def handle_step_request(link: StepBackend, ask: Message) -> Any:
    """Do in the worker what `PipeSteps` asks for."""
    match ask["what"]:
        case "steps":
            return [encode_step(step) for step in (await link.load_steps()).values()]
        case _:
            return await link.save_step(_step().validate_python(ask["step"]))


def encode_step(step: StepRecord) -> Any:
    """A step as JSON."""
    return _step().dump_python(step, mode="json")


@cache
def _step() -> TypeAdapter[StepRecord]:
    return TypeAdapter(StepRecord)


@cache
def _steps() -> TypeAdapter[list[StepRecord]]:
    return TypeAdapter(list[StepRecord])
