"""The engine's runner for jobs with `isolation=`."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from actorjobs import _codec as codec
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.invoke import build_result, with_middleware
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._isolation.parent.pool import ProcessPool
from actorjobs._jobs.context import ContextInternals
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import bind_handler
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.retry import sole_error
from actorjobs._model.run import Outcome
from actorjobs._support.framework_hooks import call_with_hooks


class AttemptFailed(Exception):
    """An exception that reports a child's unsuccessful attempt to the middleware."""

    def __init__(self, result: AttemptResult) -> None:
        error = result.error
        super().__init__(result.outcome.value if error is None else f"{error.name}: {error.message}")
        self.result = result


class ChildProcessRunner:
    """A runner that calls the handler in a child, and its middleware in the worker."""

    is_isolated = True

    def __init__(self, services: Services, pool: ProcessPool) -> None:
        self._dispatcher = services.dispatcher
        self._middleware = services.hooks.middleware
        self.pool = pool

    async def run(
        self, attempt: RunningAttempt, definition: Definition, payloads: list[Any] | None = None
    ) -> CallResult:
        """Return the handler's result or error. The child validates the payload."""
        with bind_handler(ContextInternals(attempt.ctx), self._dispatcher):
            return await self._run(attempt, definition)

    async def _run(self, attempt: RunningAttempt, definition: Definition) -> CallResult:
        ctx = attempt.ctx
        perform = partial(self.pool.perform, definition, attempt)
        if not self._middleware:
            return await perform()

        async def call() -> Any:
            value = _decode_value(definition, await perform())
            if isinstance(value, BaseException):
                raise value
            return value

        try:
            value = await call_with_hooks(with_middleware(call, ctx, self._middleware))
            result = build_result(definition, value, len(ctx.chunk))
        except BaseException as error:
            cause = sole_error(error)
            if not isinstance(cause, AttemptFailed):
                return error
            codec.clear_frames(error)
            return cause.result
        if isinstance(result, BaseException):
            return result
        members = [member.result if isinstance(member, AttemptFailed) else member for member in result.members]
        return replace(result, members=members)


def _decode_value(definition: Definition, result: CallResult) -> Any:
    """Return the value or the exception that middleware sees for a child's result."""
    if isinstance(result, BaseException):
        return result
    if result.outcome is not Outcome.SUCCEEDED:
        return AttemptFailed(result)
    if result.members:
        return [_decode_value(definition, member) for member in result.members]
    return None if result.value is None else definition.decode_result(codec.decode(result.value))
