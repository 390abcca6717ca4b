"""JSON encoding of step results, step errors, and messages."""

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


def encode_message(value: object) -> str:
    """Encode a message as JSON text, or raise `ResultInvalid` if that is impossible."""
    kind: Any = type(value)
    return _message_codec(kind).encode(value)[1]


@lru_cache(1000)
def _message_codec(kind: Any) -> codec.TypeCodec:
    """Return a codec that allows untyped values, because the receiver declares the type."""
    return result_codec(kind, allow_untyped=True)


def dispatched_ids(result: str | None) -> list[str]:
    """Return the run IDs or the batch ID in the record of a dispatch."""
    return list(codec.decode(result)["ids"]) if result else []


def decode_step(returns: codec.TypeCodec, record: StepRecord) -> Any:
    """Decode a recorded result, or raise `ResultInvalid` if its type has changed."""
    try:
        return returns.decode(record.result or "null")
    except ResultInvalid as error:
        raise ResultInvalid(f"The value recorded for {record.name!r} no longer matches its type: {error}") from None


def encode_step_error(error: BaseException) -> str:
    """Encode an error's class name, arguments, and scalar attributes as JSON text."""
    if isinstance(error, CancelledError):
        return ABANDONED
    return codec.encode(_error_to_json(error))


def _error_to_json(error: Any) -> Mapping[str, Any]:
    kind: type = error.__class__
    if isinstance(error, ValidationError):
        arguments: Any = [error.title, error.errors(include_url=False, include_context=False, include_input=False)]
    elif issubclass(kind, ExceptionGroup):
        arguments = [error.message, [_error_to_json(member) for member in error.exceptions]]
    else:
        try:
            arguments = codec.decode(codec.encode(error.args))
        except ActorJobsError:
            arguments = [str(error)]
    plain = {name: value for name, value in vars(error).items() if isinstance(value, str | int | float | None)}
    data = {"type": f"{kind.__module__}:{kind.__qualname__}", "args": arguments}
    if isinstance(error, OSError) and isinstance(error.filename, str):
        plain["filename"] = error.filename
    return data | ({"attributes": plain} if plain else {})


def decode_step_error(record: StepRecord) -> Exception:
    """Rebuild a step's recorded error, falling back to `StepFailed`."""
    return _error_from_json(record.name, codec.decode(record.error or ""))


def _error_from_json(step: str, data: Any) -> Exception:
    module, _, name = data["type"].partition(":")
    arguments: Any = tuple(data["args"])
    try:
        kind = attrgetter(name)(sys.modules[module])  # A handler that catches this class has imported its module.
        if not issubclass(kind, Exception):
            raise TypeError
        if ExceptionGroup in kind.__mro__:
            arguments = (arguments[0], [_error_from_json(step, member) for member in arguments[1]])
        error = _build_validation_error(*data["args"]) if kind is ValidationError else _instantiate(kind, arguments)
        for attribute, value in data.get("attributes", {}).items():
            BaseException.__setattr__(error, attribute, value)  # This also works for frozen exceptions.
    except Exception:
        return StepFailed(f"Step {step!r} failed: {name}{arguments}")
    return error


def _instantiate(kind: type[Exception], arguments: tuple[Any, ...]) -> Exception:
    error: Exception = kind.__new__(kind, *arguments)
    error.args = arguments
    return error


def _build_validation_error(title: str, errors: Sequence[Mapping[str, Any]]) -> ValidationError:
    """Rebuild a Pydantic error with the same messages and locations."""
    lines = [
        InitErrorDetails(type=PydanticCustomError(error["type"], error["msg"]), loc=tuple(error["loc"]), input=None)
        for error in errors
    ]
    return ValidationError.from_exception_data(title, lines)


def _unwrap_partial(work: Any) -> Any:
    while isinstance(work, partial):
        work = work.func
    return work


def is_async(work: Callable[..., Any]) -> bool:
    """Return `True` if the callable is known to be a coroutine function."""
    work = _unwrap_partial(work)
    return iscoroutinefunction(work) or iscoroutinefunction(getattr(work, "__call__", None))  # noqa: B004


def is_dispatch(work: Callable[..., Any]) -> bool:
    """Return `True` for the `dispatch` method of a context, a job, or a batch."""
    return getattr(work, "__name__", "") == "dispatch" and work.__module__.startswith("actorjobs.")


def return_codec(work: Callable[..., Any]) -> codec.TypeCodec:
    """Return the codec for a function's return type."""
    work = _unwrap_partial(work)
    function = getattr(work, "__func__", work)
    owner = getattr(work, "__self__", None)
    owner = owner if isinstance(owner, type) else type(owner)
    is_local = "<locals>" in getattr(function, "__qualname__", "<locals>")
    return type_codec(_return_type(function, owner)) if is_local else _cached_return_codec(function, owner)


@lru_cache(1000)
def _cached_return_codec(function: Callable[..., Any], owner: type) -> codec.TypeCodec:
    return type_codec(_return_type(function, owner))


def _return_type(function: Callable[..., Any], owner: type) -> Any:
    """Return a function's return type, resolving `Self` to `owner`."""
    if isinstance(function, type):
        return function
    try:
        returns = get_type_hints(function).get("return", Any)
    except Exception:
        return Any
    return owner if returns is Self else returns


@lru_cache(1000)
def type_codec(annotation: Any) -> codec.TypeCodec:
    """Return the codec for step results and messages of this type."""
    return result_codec(annotation, allow_untyped=False)
