"""JSON encoding of step results, step errors, and messages."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import lru_cache
from inspect import isfunction
from types import FunctionType, SimpleNamespace
from typing import Any, Self, get_origin, get_type_hints

import orjson

from actorjobs import _codec as codec
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._jobs.dispatch.signature import result_codec
from actorjobs._model.durable import Entry
from actorjobs._model.run import ErrorInfo
from actorjobs._support.annotations import get_annotations, unwrap_partial
from actorjobs.errors import AttemptTimedOut, InvalidOption, ResultInvalid, StepFailed


@lru_cache(1000)
def message_codec(kind: Any) -> codec.TypeCodec:
    """Return a codec that allows untyped values, because the receiver declares the type."""
    return codec.TypeCodec(kind, what="message", error=ResultInvalid, allow_untyped=True)


@lru_cache(1000)
def type_codec(annotation: Any) -> codec.TypeCodec:
    """Return the codec for step results of this type."""
    return result_codec(annotation, allow_untyped=False)


def encode_names(names: Iterable[str]) -> str | None:
    """Return names as a JSON array, or `None` if there are none."""
    return orjson.dumps(sorted(names)).decode() if names else None


def encode_failure(error: ErrorInfo, kind: type[BaseException], *, is_exhausted: bool = False) -> str:
    """Serialize an entry's error, with the names of its class and base classes."""
    types = [f"{base.__module__}.{base.__qualname__}" for base in kind.__mro__[:-1]]
    details = {"types": types, "is_exhausted": is_exhausted}
    return orjson.dumps(orjson.loads(codec.encode_error(error)) | details).decode()


def decode_failure(entry: Entry) -> StepFailed:
    """Build the exception that a failed step raises in every attempt."""
    stored = orjson.loads(entry.error or "")
    return StepFailed(entry.name, message=stored["message"], failures=entry.failures, types=stored["types"])


def describe_failure(entry: Entry) -> tuple[ErrorInfo, bool]:
    """Return the error of a run that a step has ended, and whether it ran out of tries.

    The traceback is that of the step's last try, which shows the actual cause.
    """
    cause = codec.decode_error(entry.error or "")
    message = codec.clip(str(decode_failure(entry)), codec.LIMITS.error_message)
    stack = f"{cause.stack.rstrip()}\n\n{StepFailed.__module__}.{StepFailed.__name__}: {message[:1000]}\n"
    error = replace(cause, name=StepFailed.__name__, message=message, stack=stack)
    return error, bool(orjson.loads(entry.error or "")["is_exhausted"])


def has_transient_failure(entry: Entry) -> bool:
    """Return `True` if a failed step's last try timed out or raised a retryable error."""
    return orjson.loads(entry.error or "")["is_exhausted"] or decode_failure(entry).matches(AttemptTimedOut)


_NO_OWNER: type = type(None)


def return_codec(work: Callable[..., Any]) -> codec.TypeCodec:
    """Return the codec for a function's return type."""
    if type(work) is FunctionType and "<" not in work.__qualname__:  # Every replayed step comes through here.
        return _cached_return_codec(work, _NO_OWNER)
    work = unwrap_partial(work)
    function = getattr(work, "__func__", work)
    owner = getattr(work, "__self__", None)
    owner = owner if isinstance(owner, type) else type(owner)
    if isfunction(function) and "<" not in function.__qualname__:
        return _cached_return_codec(function, owner)
    # Caching a local function or a lambda would keep its closure alive.
    return _build_return_codec(function, owner)


@lru_cache(1000)
def _cached_return_codec(function: Callable[..., Any], owner: type) -> codec.TypeCodec:
    return _build_return_codec(function, owner)


def _build_return_codec(function: Callable[..., Any], owner: type) -> codec.TypeCodec:
    returns = _return_type(function, owner)
    if (get_origin(returns) or returns) is RunHandle:
        raise InvalidOption("A RunHandle cannot be stored. Dispatch inside a function that returns the run's ID.")
    return type_codec(returns)


def _return_type(function: Callable[..., Any], owner: type) -> Any:
    """Return a function's return type, resolving `Self` to `owner`."""
    if isinstance(function, type):
        return function
    try:
        # Leave out the parameters, whose types may be undefined at runtime.
        stub = SimpleNamespace(__annotations__={"return": get_annotations(function)["return"]}, __wrapped__=function)
        stub.__type_params__ = getattr(function, "__type_params__", ())
        # This drops `Annotated` metadata. Applying it would change how recorded results are decoded.
        returns = get_type_hints(stub)["return"]
    except Exception:
        return Any
    return owner if returns is Self else returns
