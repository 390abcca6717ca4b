"""What steps return and raise, and messages, as JSON text and back."""

from __future__ import annotations

import sys
from asyncio import CancelledError
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache, partial
from inspect import iscoroutinefunction
from operator import attrgetter
from typing import Any, Self, get_type_hints

from pydantic import ValidationError
from pydantic_core import InitErrorDetails, PydanticCustomError

from actorjobs import _codec as codec
from actorjobs._jobs.dispatch.signature import result_codec
from actorjobs._jobs.steps.names import ABANDONED
from actorjobs._model.run import StepRecord
from actorjobs.errors import ActorJobsError, ResultInvalid, StepFailed


def message_text(value: object) -> str:
    """A message as JSON text. `ResultInvalid` if it cannot be written."""
    kind: Any = type(value)
    return _message_codec(kind).encode(value)[1]


@lru_cache(1000)
def _message_codec(kind: Any) -> codec.TypeCodec:
    """Allow untyped parts in a message, because the receiver declares their types."""
    return result_codec(kind, allow_untyped=True)


def dispatched_ids(result: str | None) -> list[str]:
    """The ids of the runs or of the batch in the record of a dispatch."""
    return [*codec.decode(result)["ids"]] if result else []


def decode_step(returns: codec.TypeCodec, known: StepRecord) -> Any:
    """What is recorded. `ResultInvalid` if it does not fit the type."""
    try:
        return returns.decode(known.result or "null")
    except ResultInvalid as error:
        raise ResultInvalid(f"what is recorded as {known.name!r} does not fit its type any more: {error}") from None


def error_text(error: BaseException) -> str:
    """The class by its name, the arguments, and the plain attributes."""
    if isinstance(error, CancelledError):
        return ABANDONED
    return codec.encode(_told(error))


def _told(error: Any) -> Mapping[str, Any]:
    kind: type = error.__class__
    if isinstance(error, ValidationError):
        arguments: Any = [error.title, error.errors(include_url=False, include_context=False, include_input=False)]
    elif issubclass(kind, ExceptionGroup):
        arguments = [error.message, [_told(one) for one in error.exceptions]]
    else:
        try:
            arguments = codec.decode(codec.encode(error.args))
        except ActorJobsError:
            arguments = [str(error)]
    plain = {name: value for name, value in vars(error).items() if isinstance(value, str | int | float | None)}
    told = {"type": f"{kind.__module__}:{kind.__qualname__}", "args": arguments}
    if isinstance(error, OSError) and isinstance(error.filename, str):
        plain["filename"] = error.filename
    return told | ({"attributes": plain} if plain else {})


def decode_step_error(known: StepRecord) -> Exception:
    """The error that a step has raised, or `StepFailed` if its class is not here."""
    return _error_of(known.name, codec.decode(known.error or ""))


def _error_of(step: str, told: Any) -> Exception:
    module, _, name = told["type"].partition(":")
    arguments: Any = tuple(told["args"])
    try:
        kind = attrgetter(name)(sys.modules[module])  # a handler that catches it has imported it
        if not issubclass(kind, Exception):
            raise TypeError
        if ExceptionGroup in kind.__mro__:
            arguments = (arguments[0], [_error_of(step, one) for one in arguments[1]])
        error = _invalid(*told["args"]) if kind is ValidationError else _made(kind, arguments)
        for attribute, value in told.get("attributes", {}).items():
            BaseException.__setattr__(error, attribute, value)  # also of a frozen one
    except Exception:
        return StepFailed(f"step {step!r} failed: {name}{arguments}")
    return error


def _made(kind: type[Exception], arguments: tuple[Any, ...]) -> Exception:
    error: Exception = kind.__new__(kind, *arguments)
    error.args = arguments
    return error


def _invalid(title: str, problems: Sequence[Mapping[str, Any]]) -> ValidationError:
    """An error of pydantic, with the same problems at the same places."""
    lines = [
        InitErrorDetails(type=PydanticCustomError(one["type"], one["msg"]), loc=tuple(one["loc"]), input=None)
        for one in problems
    ]
    return ValidationError.from_exception_data(title, lines)


def _unwrapped(work: Any) -> Any:
    while isinstance(work, partial):
        work = work.func
    return work


def is_async(work: Callable[..., Any]) -> bool:
    """Whether it is surely a coroutine function."""
    work = _unwrapped(work)
    return iscoroutinefunction(work) or iscoroutinefunction(getattr(work, "__call__", None))  # noqa: B004


def is_dispatch(work: Callable[..., Any]) -> bool:
    """Whether it is `dispatch` of a context, a job or a batch."""
    return getattr(work, "__name__", "") == "dispatch" and work.__module__.startswith("actorjobs.")


def return_codec(work: Callable[..., Any]) -> codec.TypeCodec:
    """Reads and writes what a function returns."""
    work = _unwrapped(work)
    function, owner = getattr(work, "__func__", work), getattr(work, "__self__", None)
    owner = owner if isinstance(owner, type) else type(owner)
    is_local = "<locals>" in getattr(function, "__qualname__", "<locals>")
    return type_codec(_returns(function, owner)) if is_local else _codec_of(function, owner)


@lru_cache(1000)
def _codec_of(function: Callable[..., Any], owner: type) -> codec.TypeCodec:
    return type_codec(_returns(function, owner))


def _returns(function: Callable[..., Any], owner: type) -> Any:
    """The type that a function returns, or a method of `owner`."""
    if isinstance(function, type):
        return function
    try:
        returns = get_type_hints(function).get("return", Any)
    except Exception:
        return Any
    return owner if returns is Self else returns


@lru_cache(1000)
def type_codec(annotation: Any) -> codec.TypeCodec:
    """Reads and writes the results of steps and messages of this type."""
    return result_codec(annotation, allow_untyped=False)
