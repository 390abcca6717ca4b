"""The gate that every operation passes, and that every interruption closes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from actorjobs._compat.asyncio import find_running_loop
from actorjobs._jobs.dispatch.routing import effect_scope
from actorjobs._jobs.durable.backend import JournalBackend
from actorjobs._jobs.handler.context import JobContext
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason
from actorjobs.errors import AttemptCanceled, NotDurable

UNWIND_SECONDS = 1.0
"""The time that a handler has to exit after `NotDurable`, before it is canceled."""


class Gate:
    """The state that decides whether an attempt may start another operation.

    Once the gate is closed, the attempt's result no longer depends on what the handler
    does. That is what makes an interruption invisible to `except` and `finally` blocks.
    """

    def __init__(self, ctx: JobContext[Any], backend: JournalBackend, on_close: Callable[[], None]) -> None:
        self.ctx = ctx
        self._backend = backend
        self._on_close = on_close
        self._running_steps = 0
        self._has_raised = False
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop, while the runtime is running the handler."""
        self.result: AttemptResult | None = None
        """The result that the attempt ends with, if the journal has decided it."""
        self.fault: BaseException | None = None
        """An error that ends the attempt and that the handler must not handle."""
        self.culprit: object = None
        """The step or branch that caused the fault."""
        self.has_interrupted = False
        """Whether an operation was stopped, so that the handler's result is void."""
        self.is_finished = False
        """Whether the handler has exited."""

    @property
    def is_open(self) -> bool:
        return self.fault is None and not self.is_interrupted

    @property
    def is_interrupted(self) -> bool:
        """Whether running steps must stop too. After a fault, they may finish."""
        return self.ctx.cancel_reason is not None or self.result is not None or self.is_finished

    def check(self) -> None:
        """Raise an exception that unwinds the handler, unless the gate is open."""
        if self.fault is not None or self.is_interrupted:
            self.stop()

    def stop(self) -> NoReturn:
        """Unwind the calling task or thread, because the gate is closed.

        Raises:
            NotDurable: The handler has broken a rule and has not seen the error yet.
            AttemptCanceled: The caller is a thread.
            CancelledError: The caller is a task.
        """
        self.has_interrupted = True
        is_visible = isinstance(self.fault, NotDurable) or self.loop is None  # A test should see every fault.
        if self.fault is not None and is_visible and not self._has_raised:
            self._has_raised = True
            raise self.fault from None
        if find_running_loop() is None:
            raise AttemptCanceled(self.ctx.cancel_reason or CancelReason.SUSPENDED)
        raise asyncio.CancelledError

    def reject(self, message: str) -> NoReturn:
        """Close the gate with `NotDurable`, and unwind the caller. Thread-safe."""
        self.abort(NotDurable(message))

    def abort(self, error: BaseException) -> NoReturn:
        """Close the gate with a fault, and unwind the caller. Thread-safe."""
        self.fail(error)
        self.stop()

    def fail(self, error: BaseException) -> None:
        """Close the gate with a fault, unless it is already closed. Thread-safe."""
        if self.is_open:
            self.fault = error
            self.culprit = effect_scope.get()
            if self.loop is not None:
                with suppress(RuntimeError):  # The event loop has closed.
                    self.loop.call_soon_threadsafe(self._on_fault)

    def end(self, result: AttemptResult, reason: CancelReason = CancelReason.SUSPENDED) -> None:
        """Cancel the handler and end the attempt with `result`, unless it has ended."""
        if not self.is_interrupted:
            self.result = result
            self._backend.interrupt(reason)
            self._on_close()

    def step_started(self) -> None:
        self._running_steps += 1

    def step_finished(self) -> None:
        self._running_steps -= 1
        if self.fault is not None and self.loop is not None:
            self._on_fault()

    def _on_fault(self) -> None:
        self._on_close()
        # The error may have gone to a task that nothing awaits, which would leave the handler running.
        if isinstance(self.fault, NotDurable) and not self._running_steps:
            self._backend.call_later(UNWIND_SECONDS, self._interrupt)

    def _interrupt(self) -> None:
        if not self.is_finished:
            self._backend.interrupt(CancelReason.SUSPENDED)
