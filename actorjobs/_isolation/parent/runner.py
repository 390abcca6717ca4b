"""The engine's runner for jobs with `isolation=`."""

from __future__ import annotations

from functools import partial
from itertools import zip_longest
from typing import Any, cast

from actorjobs import _codec as codec
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.invoke import build_result, with_middleware
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._isolation.parent.pool import ProcessPool
from actorjobs._jobs.context import split_results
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
        with bind_handler(attempt.ctx, self._dispatcher):
            return await self._run(attempt, definition)

    async def _run(self, attempt: RunningAttempt, definition: Definition) -> CallResult:
        ctx = attempt.ctx
        perform = partial(self.pool.perform, definition, attempt)
        if not self._middleware:
            return await perform()

        original = cast("CallResult | None", None)

        async def call() -> Any:
            nonlocal original
            original = await perform()
            value = _decode_value(definition, original)
            if isinstance(value, BaseException):
                raise value
            return value

        try:
            value = await call_with_hooks(with_middleware(call, ctx, self._middleware))
            if not ctx.chunk:
                return _encode_value(definition, value, original)
            originals = original.members if isinstance(original, AttemptResult) else ()
            members = zip_longest(split_results(value, len(ctx.chunk)), originals)
            return AttemptResult(
                outcome=Outcome.SUCCEEDED, members=[_encode_member(definition, *pair) for pair in members]
            )
        except BaseException as error:
            cause = sole_error(error)
            if not isinstance(cause, AttemptFailed):
                return error
            codec.clear_frames(error)
            return cause.result


def _encode_value(definition: Definition, value: Any, child: CallResult | None) -> CallResult:
    """Return the result for the value that middleware returned, given the child's result."""
    if value is None and isinstance(child, AttemptResult) and child.outcome is Outcome.SUCCEEDED and child.error:
        return child  # Middleware sees `None` in place of a value that the child could not store.
    return build_result(definition, value)


def _encode_member(definition: Definition, value: Any, child: CallResult | None) -> CallResult:
    if isinstance(value, BaseException):
        return value.result if isinstance(value, AttemptFailed) else value
    return _encode_value(definition, value, child)


def _decode_value(definition: Definition, result: CallResult) -> Any:
    """Return the value or the exception that middleware sees for a child's result."""
    if isinstance(result, BaseException):
        return result
    if result.outcome is not Outcome.SUCCEEDED:
        return AttemptFailed(result)
    if result.members:
        return [_decode_value(definition, member) for member in result.members]
    return None if result.value is None else definition.decode_result(codec.decode(result.value))
