"""Durable steps for a handler in a child process, recorded by the worker."""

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
    """A channel for sending one attempt's requests to the worker."""

    def send(self, method: str, **params: Any) -> Future[Any]: ...

    async def request(self, method: str, **params: Any) -> Any: ...


class PipeSteps:
    """The step backend in a child process, which delegates storage to the worker."""

    def __init__(self, requests: Requests, claimed_at: datetime, *, is_cancelable: bool, is_replay: bool) -> None:
        self.is_cancelable = is_cancelable
        self.is_replay = is_replay
        self.suspension: AttemptResult | None = None
        """The result set by `suspend`, which overrides the handler's own result."""
        self.task: asyncio.Task[Any] | None = None
        """The task of the handler."""
        self.ctx: JobContext[Any] | None = None
        self._requests = requests
        self._claimed_at = claimed_at
        self._started_at = time.monotonic()

    async def load_steps(self) -> Mapping[str, StepRecord]:
        steps = _step_list_adapter().validate_python(await self._requests.request("load_steps"))
        return {step.name: step for step in steps}

    async def save_step(self, step: StepRecord) -> bool:
        saved: bool = await self._requests.request("save_step", step=encode_step(step))
        return saved

    async def save_step_in(self, step: StepRecord, tx: Transaction) -> bool:
        raise InvalidOption("record_step_in() is not supported in a child process. Remove isolation= from the job.")

    async def has_run(self, _run_id: str) -> bool:
        return True  # A child process cannot use `tx=`, so every dispatch is already committed.

    def span(self, _name: str) -> AbstractContextManager[object]:
        return nullcontext()  # Only the worker records step spans.

    def now(self) -> datetime:
        return self._claimed_at + timedelta(seconds=time.monotonic() - self._started_at)

    async def pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def suspend(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        delay = MAX_DURATION if delay is None else delay
        self.suspension = AttemptResult(outcome=Outcome.SUSPENDED, delay=delay, awaits=awaits)
        assert self.ctx is not None
        assert self.task is not None
        self.ctx.cancel_reason = CancelReason.SUSPENDED
        if self.is_cancelable:
            self.task.cancel()

    def lost(self) -> None:
        """Do nothing. The worker detects the lost claim and kills this process."""


async def handle_step_request(backend: StepBackend, request: Message) -> Any:
    """Handle a request from `PipeSteps` in the worker."""
    match request["method"]:
        case "load_steps":
            return [encode_step(step) for step in (await backend.load_steps()).values()]
        case _:
            return await backend.save_step(_step_adapter().validate_python(request["step"]))


def encode_step(step: StepRecord) -> Any:
    """Serialize a step as a JSON value."""
    return _step_adapter().dump_python(step, mode="json")


@cache
def _step_adapter() -> TypeAdapter[StepRecord]:
    return TypeAdapter(StepRecord)


@cache
def _step_list_adapter() -> TypeAdapter[list[StepRecord]]:
    return TypeAdapter(list[StepRecord])
