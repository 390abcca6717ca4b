"""Tells the application's observers what happens, in order. Each has a task of its own, so that a slow one does not
delay the others."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections import deque
from collections.abc import Awaitable, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Final

from actorjobs._engine.events import Dispatched, Subscriber
from actorjobs._engine.framework_hooks import call_with_hooks
from actorjobs._jobs.middleware import Observer
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.run import Envelope, Observation, RunState
from actorjobs._support.clock import Clock
from actorjobs._tasks import start_task

logger = logging.getLogger("actorjobs.observers")

MOST_WAITING: Final = 10_000
"""Observations that may wait for a slow observer. Beyond that the oldest are dropped and counted."""

ANSWER_SECONDS: Final = 5.0
CANCEL_SECONDS: Final = 2.0
"""How long a canceled call may take to end."""
CLOSE_SECONDS: Final = 2.0

QUICK_SECONDS: Final = 0.1
"""A plain function that blocks the event loop for longer is logged."""
TURN_SECONDS: Final = 0.01
"""After calling plain functions for so long, let other tasks run."""


class Observers(Subscriber):
    """The application's observers. Each gets everything as an `Observation`."""

    def __init__(self, observers: Sequence[Observer], clock: Clock) -> None:
        self._listeners = tuple(_Listener(observer) for observer in observers)
        self._clock = clock

    @property
    def dropped(self) -> int:
        """How many observations did not reach an observer."""
        return sum(listener.dropped for listener in self._listeners)

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool) -> None:
        if in_tx:
            return
        for envelope, answer in dispatches:
            event = "replaced" if answer.replaced else "existing" if answer.existing else "accepted"
            self._tell(event, answer.run_id, envelope)

    def started(self, claim: Claim) -> None:
        self._tell("started", claim.run_id, claim, state=RunState.RUNNING, attempt=claim.attempt)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        claim, error = settlement.claim, settlement.error
        self._tell(
            "stale" if state is None else settlement.outcome.value,
            claim.run_id,
            claim,
            state=state,
            attempt=claim.attempt,
            seconds=settlement.seconds,
            error=None if error is None else error.name,
        )

    def changed(self, change: Observation) -> None:
        for listener in self._listeners:
            listener.tell(change)

    def _tell(self, event: str, run_id: str, of: Envelope | Claim, **facts: Any) -> None:
        if self._listeners:
            facts |= {"job": of.job, "queue": of.queue, "tenant": of.tenant}
            self.changed(Observation(event=event, at=self._clock.now(), run_id=run_id, **facts))

    async def close(self) -> None:
        """Give the observers a moment to get the rest."""
        await asyncio.gather(*(listener.close() for listener in self._listeners))


class _Listener:
    """One observer with its own queue and task."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._name = _name_of(observer)
        self._waiting: deque[Observation] = deque(maxlen=MOST_WAITING)
        self._task: asyncio.Task[None] | None = None
        self._left: asyncio.Task[BaseException | None] | None = None
        self._was_slow = False
        self.dropped = 0

    def tell(self, observation: Observation) -> None:
        if self._left is not None and not self._left.done():
            self.dropped += 1
            return
        self.dropped += len(self._waiting) == MOST_WAITING
        self._waiting.append(observation)
        if self._task is None:
            # Its own context: an observer must not inherit the tenant of the first event.
            self._task = start_task(self._run(), name="observer", context=Context())

    async def close(self) -> None:
        task = self._task
        if task is not None and (await asyncio.wait({task}, timeout=CLOSE_SECONDS))[1]:
            task.cancel()
            await asyncio.wait({task})  # no longer than CANCEL_SECONDS

    async def _run(self) -> None:
        try:
            turn_ends = time.monotonic() + TURN_SECONDS
            while self._waiting:
                await self._call(self._waiting.popleft())
                if time.monotonic() > turn_ends:
                    await asyncio.sleep(0)
                    turn_ends = time.monotonic() + TURN_SECONDS
        finally:
            self._task = None

    async def _call(self, observation: Observation) -> None:
        began = time.monotonic()
        try:
            answer = self._observer(observation)
        except BaseException as error:  # also SystemExit and KeyboardInterrupt, which would end the event loop
            self._log_failure(observation, error)
            return
        finally:
            self._check_quick(time.monotonic() - began)
        if inspect.isawaitable(answer):
            await self._wait_for(answer, observation)

    async def _wait_for(self, answer: Awaitable[None], observation: Observation) -> None:
        call = start_task(_outcome(answer), name=f"observer {self._name}")
        try:
            is_late = bool((await asyncio.wait({call}, timeout=ANSWER_SECONDS))[1])
        finally:  # also when the observer is closed meanwhile
            if not call.done():
                await self._cancel(call)
        if call is self._left:
            return
        error = call.result()
        if is_late:
            where, error = error, TimeoutError(f"took longer than {ANSWER_SECONDS:g} s")
            error.__cause__ = where
        if error is not None:
            self._log_failure(observation, error)

    async def _cancel(self, call: asyncio.Task[BaseException | None]) -> None:
        """End the call, or give it up."""
        call.cancel()
        try:
            await asyncio.wait({call}, timeout=CANCEL_SECONDS)
        finally:
            if not call.done():
                self._left = call
                self.dropped += len(self._waiting)
                self._waiting.clear()
                logger.error(
                    "the observer %s was canceled and went on regardless: it is told nothing until it has ended",
                    self._name,
                )

    def _log_failure(self, observation: Observation, error: BaseException) -> None:
        logger.error("an observer failed on %r: %s", observation.event, self._name, exc_info=error)

    def _check_quick(self, taken: float) -> None:
        if taken > QUICK_SECONDS and not self._was_slow:
            self._was_slow = True
            logger.warning(
                "the observer %s held up the event loop for %.1f s, and may do so again: make it an async function, "
                "or have it hand on what takes long",
                self._name,
                taken,
            )


def _name_of(observer: Observer) -> str:
    function = observer.func if isinstance(observer, partial) else observer
    return str(getattr(function, "__qualname__", type(function).__qualname__))


async def _outcome(answer: Awaitable[None]) -> BaseException | None:
    """The error, if there was one. A SystemExit that leaves a task would end the event loop."""
    try:
        await call_with_hooks(lambda: answer)
    except BaseException as error:
        return error
    return None
