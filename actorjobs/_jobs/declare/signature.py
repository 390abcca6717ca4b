"""Reads type annotations: the signature of a handler function, and the type arguments of a job class."""

from __future__ import annotations

import inspect
import re
import types
from collections.abc import Mapping
from dataclasses import dataclass
from inspect import Parameter
from typing import Annotated, Any, Final, Never, NoReturn, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel

from actorjobs._jobs.context import JobContext
from actorjobs._support.annotations import get_signature, unaliased
from actorjobs.errors import InvalidOption

_CONTEXT_IN_TEXT: Final = re.compile(r"""["']?(\w+\.)*JobContext(\[.*)?["']?""")
_RULE: Final = (
    "a handler takes one pydantic model, (payload) or (payload, ctx), or plain parameters with ctx: JobContext first"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FunctionSignature:
    """What a function takes and returns. `payload` is its model, or None if it takes `parameters`."""

    payload: Any | None
    parameters: tuple[Parameter, ...]
    takes_context: bool
    result: Any


def read_signature(function: Any, names: Mapping[str, Any]) -> FunctionSignature:
    """The signature of a function that can be a handler; `InvalidOption` otherwise.

    `names` are the local names where it is defined, to find the types in its annotations.
    """
    _check_function(function)
    signature = get_signature(function)
    parameters = [_resolved(parameter, function, names) for parameter in signature.parameters.values()]
    models = [parameter for parameter in parameters if is_payload(parameter.annotation)]
    if models:
        return _read_payload(parameters, models[0], _result_of(signature, function, names))
    return _read_parameters(parameters, _result_of(signature, function, names))


def is_payload(annotation: Any) -> bool:
    """Whether this is a pydantic model or a union of models."""
    annotation = unaliased(annotation)
    origin = get_origin(annotation)
    if origin is Annotated:
        return is_payload(get_args(annotation)[0])
    if origin is Union or origin is types.UnionType:
        return all(is_payload(member) for member in get_args(annotation))
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)


def is_context(annotation: Any) -> bool:
    """Whether this is `JobContext` or `JobContext[...]`."""
    return annotation is JobContext or get_origin(annotation) is JobContext


def resolve(annotation: Any, module: Mapping[str, Any], names: Mapping[str, Any]) -> Any:
    """The type of an annotation that may be a string. NameError if it has an unknown name."""
    holder = types.SimpleNamespace(__annotations__={"it": annotation})
    return unaliased(get_type_hints(holder, dict(module), dict(names), include_extras=True)["it"])


def unknown_type(what: str, unknown: NameError) -> InvalidOption:
    """The error for an annotation with a name that does not exist at run time."""
    return InvalidOption(
        f"{what} is annotated with {unknown.name!r}, which is not known at run time: "
        "import it above the job, outside of `if TYPE_CHECKING:`"
    )


def _check_function(function: Any) -> None:
    if isinstance(function, type):
        raise InvalidOption("@job decorates functions; for a class derive from Job and set its name")
    if not inspect.isfunction(function):
        raise InvalidOption(
            f"@job decorates a function written with def or async def, not a value of type {type(function).__name__}"
        )
    if function.__name__ == "<lambda>":
        raise InvalidOption("a lambda has no name: write a function with def")
    if inspect.isasyncgenfunction(function) or inspect.isgeneratorfunction(function):
        raise InvalidOption("a handler returns one result: it cannot be a generator (no yield)")


def _resolved(parameter: Parameter, function: Any, names: Mapping[str, Any]) -> Parameter:
    if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
        raise InvalidOption(f"*{parameter.name}: *args and **kwargs cannot be validated; name every parameter")
    if parameter.annotation is Parameter.empty:
        advice = "a method cannot be a job" if parameter.name in ("self", "cls") else "add its type"
        raise InvalidOption(f"parameter {parameter.name!r} has no annotation: {advice}")
    try:
        return parameter.replace(annotation=resolve(parameter.annotation, function.__globals__, names))
    except NameError as unknown:
        # The type of `ctx.app` is often imported under `if TYPE_CHECKING:`, and it is not needed at run time.
        annotation = parameter.annotation
        if is_context(annotation) or (isinstance(annotation, str) and _CONTEXT_IN_TEXT.fullmatch(annotation)):
            return parameter.replace(annotation=JobContext)
        raise unknown_type(f"parameter {parameter.name!r}", unknown) from None


def _result_of(signature: inspect.Signature, function: Any, names: Mapping[str, Any]) -> Any:
    if signature.return_annotation is inspect.Signature.empty:
        return Any
    try:
        result = resolve(signature.return_annotation, function.__globals__, names)
    except NameError as unknown:
        raise unknown_type("the result", unknown) from None
    return types.NoneType if result in (None, NoReturn, Never) else result


def _read_payload(parameters: list[Parameter], payload: Parameter, result: Any) -> FunctionSignature:
    rest = [parameter for parameter in parameters if parameter is not payload]
    if any(not is_context(parameter.annotation) for parameter in rest) or len(rest) > 1:
        raise InvalidOption(f"a model cannot be combined with other parameters: {_RULE}")
    if parameters[0] is not payload:
        raise InvalidOption("ctx comes after the payload: write (payload, ctx)")
    if any(parameter.kind is Parameter.KEYWORD_ONLY for parameter in parameters):
        raise InvalidOption("payload and ctx are passed by position: they cannot be keyword-only")
    return FunctionSignature(payload=payload.annotation, parameters=(), takes_context=bool(rest), result=result)


def _read_parameters(parameters: list[Parameter], result: Any) -> FunctionSignature:
    takes_context = bool(parameters) and is_context(parameters[0].annotation)
    plain = parameters[1:] if takes_context else parameters
    if any(is_context(parameter.annotation) for parameter in plain):
        raise InvalidOption(f"ctx must be the first parameter and the only JobContext: {_RULE}")
    if takes_context and parameters[0].kind is Parameter.KEYWORD_ONLY:
        raise InvalidOption("ctx is passed by position: it cannot be keyword-only")
    for parameter in plain:
        if parameter.kind is Parameter.POSITIONAL_ONLY:
            raise InvalidOption(
                f"parameter {parameter.name!r} is positional-only, but is passed by name: remove the slash"
            )
    return FunctionSignature(payload=None, parameters=tuple(plain), takes_context=takes_context, result=result)


def get_type_arguments(cls: type, base: type) -> tuple[Any, ...]:
    """The type arguments of `base` in `cls`, such as (Order, None) for `class Ship(Job[Order, None])`.

    Type variables without a value are returned as they are. Empty if `cls` does not subscript `base`.
    """
    for parent in _bases(cls):
        origin = get_origin(parent) or parent
        if origin is base:
            return get_args(parent)
        if isinstance(origin, type) and issubclass(origin, base):
            own = dict(zip(getattr(origin, "__parameters__", ()), get_args(parent), strict=False))
            return tuple(_filled(argument, own) for argument in get_type_arguments(origin, base))
    return ()


def _bases(cls: type) -> tuple[Any, ...]:
    """`types.get_original_bases` of Python 3.12."""
    bases: tuple[Any, ...] = cls.__dict__.get("__orig_bases__", cls.__bases__)
    return bases


def _filled(argument: Any, own: dict[Any, Any]) -> Any:
    """`argument` with its type variables replaced, also nested ones as in `Page[T]`."""
    if argument in own:
        return own[argument]
    inner = getattr(argument, "__parameters__", ())
    return argument[tuple(own.get(variable, variable) for variable in inner)] if inner else argument
