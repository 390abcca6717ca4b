"""Introspection of handler signatures and the type arguments of job classes."""

from __future__ import annotations

import inspect
import re
import types
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from inspect import Parameter
from typing import Annotated, Any, Final, Never, NoReturn, Union, get_args, get_origin, get_type_hints

from pydantic import BaseModel

from actorjobs._jobs.handler.context import JobContext
from actorjobs._support.annotations import get_markers, get_signature, resolve_alias
from actorjobs.errors import InvalidOption

HAS_INJECTION: Final = "__actorjobs_inject__"
"""The attribute that marks a function that `inject` has wrapped."""

_CONTEXT_ANNOTATION: Final = re.compile(r"""["']?(\w+\.)*(?P<kind>Job|Durable)Context(\[.*)?["']?""")
_SIGNATURE_HINT: Final = (
    "A handler takes either one Pydantic model, as in (payload), (payload, ctx), or (ctx, payload), "
    "or plain parameters with an optional context first, as in (ctx: JobContext, user_id: int)."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class FunctionSignature:
    """A handler's input and result types. `payload` is `None` for plain parameters."""

    payload: Any | None
    parameters: tuple[Parameter, ...]
    context: Parameter | None
    is_context_first: bool
    result: Any

    @property
    def is_durable(self) -> bool:
        return self.context is not None and _is_durable_context(self.context.annotation)


def read_signature(function: Any, local_names: Mapping[str, Any], *, chunked: bool = False) -> FunctionSignature:
    """Read and validate a handler's signature.

    `local_names` is the scope that defines the function, for resolving annotations. If
    `chunked` is true, the payload and result types are those of one run.

    Raises:
        InvalidOption: The function cannot be a handler.
    """
    _check_function(function)
    signature = get_signature(function)
    parameters = [_resolve_parameter(parameter, function, local_names) for parameter in signature.parameters.values()]
    _check_injection(function, parameters)
    result = _resolve_result(signature, function, local_names)
    if chunked:
        parameters[0] = _read_chunk_payload(parameters)
        result = _read_chunk_result(result)
    model = next((parameter for parameter in parameters if is_payload(parameter.annotation)), None)
    context = next((parameter for parameter in parameters if is_context(parameter.annotation)), None)
    if model is None:
        _check_plain_parameters(parameters)
    else:
        _check_model_parameters(parameters, model)
    return FunctionSignature(
        payload=None if model is None else model.annotation,
        parameters=tuple(parameter for parameter in parameters if parameter is not context),
        context=context,
        is_context_first=context is not None and context is parameters[0],
        result=result,
    )


def is_payload(annotation: Any) -> bool:
    """Return `True` for a Pydantic model or a union of models."""
    annotation = resolve_alias(annotation)
    origin = get_origin(annotation)
    if origin is Annotated:
        return is_payload(get_args(annotation)[0])
    if origin is Union or origin is types.UnionType:
        return all(is_payload(member) for member in get_args(annotation))
    return isinstance(annotation, type) and issubclass(annotation, BaseModel)


def is_context(annotation: Any) -> bool:
    """Return `True` for `JobContext` and `DurableContext`, with or without arguments."""
    return _context_class(annotation) is not None


def takes_durable_context(method: Any, local_names: Mapping[str, Any]) -> bool:
    """Return `True` if a `perform` method has a parameter of type `DurableContext`."""
    for parameter in get_signature(method).parameters.values():
        annotation = parameter.annotation
        with suppress(Exception):  # The annotations of `perform` are optional, and may not resolve at runtime.
            annotation = resolve(annotation, get_globals(method), local_names)
        if _is_durable_context(annotation):
            return True
    return False


def _is_durable_context(annotation: Any) -> bool:
    return _context_class(annotation) not in (None, JobContext)


def _context_class(annotation: Any) -> type | None:
    """Return the context class that an annotation names, even as an unresolved string."""
    if isinstance(annotation, str):
        match = _CONTEXT_ANNOTATION.fullmatch(annotation)
        return match and (_import_durable_context() if match["kind"] == "Durable" else JobContext)
    kind = get_origin(annotation) or annotation
    if JobContext not in getattr(kind, "__mro__", ()):
        return None
    return kind if kind is JobContext or kind is _import_durable_context() else None


def _import_durable_context() -> type:
    from actorjobs._jobs.durable.context import DurableContext

    return DurableContext


def resolve(annotation: Any, module: Mapping[str, Any], local_names: Mapping[str, Any]) -> Any:
    """Resolve a possibly quoted annotation, raising `NameError` for undefined names."""
    holder = types.SimpleNamespace(__annotations__={"value": annotation})
    return resolve_alias(get_type_hints(holder, dict(module), dict(local_names), include_extras=True)["value"])


def get_globals(function: Any) -> Mapping[str, Any]:
    """Return the names that a function's annotations use, even if it is decorated."""
    names: Mapping[str, Any] = getattr(inspect.unwrap(function), "__globals__", {})
    return names


def unknown_type_error(subject: str, error: NameError) -> InvalidOption:
    """Return the error for an annotation that uses a name undefined at runtime."""
    return InvalidOption(
        f"The annotation of {subject} uses {error.name!r}, which is not defined at runtime. "
        "Import it above the job, outside `if TYPE_CHECKING:`."
    )


def _check_function(function: Any) -> None:
    if isinstance(function, type):
        raise InvalidOption("@job cannot decorate a class. Subclass Job and set its name instead.")
    if not inspect.isfunction(function):
        raise InvalidOption(
            f"@job expects a function defined with def or async def, got a value of type {type(function).__name__}."
        )
    if function.__name__ == "<lambda>":
        raise InvalidOption("A lambda cannot be a handler, because it has no name. Define the function with def.")
    if inspect.isasyncgenfunction(function) or inspect.isgeneratorfunction(function):
        raise InvalidOption("A handler must return a single result and cannot be a generator. Remove the yield.")


def _check_injection(function: Any, parameters: list[Parameter]) -> None:
    for parameter in parameters:
        if any(type(marker).__name__ in ("Depends", "Security", "Dependant") for marker in get_markers(parameter)):
            raise InvalidOption(
                f"Parameter {parameter.name!r} is a dependency, but nothing injects it. "
                "Add @aj.inject(...) below @aj.job, with an injector such as the FastAPI integration's Dependencies()."
            )
        if hasattr(function, HAS_INJECTION) and _is_durable_context(parameter.annotation):
            raise InvalidOption(
                "A durable handler cannot have injected parameters, because a suspension would roll back the writes "
                "of recorded steps. Move @aj.inject and the parameters to the functions that you pass to ctx.step()."
            )


def _resolve_parameter(parameter: Parameter, function: Any, local_names: Mapping[str, Any]) -> Parameter:
    if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
        raise InvalidOption(
            f"Parameter {parameter.name!r} is variadic, and *args and **kwargs cannot be validated. "
            "Name every parameter."
        )
    if parameter.annotation is Parameter.empty:
        advice = "Add its type, as in (ctx: JobContext, user_id: int)."
        if parameter.name in ("self", "cls"):
            advice = "A method cannot be a job."
        raise InvalidOption(f"Parameter {parameter.name!r} has no annotation. {advice}")
    try:
        return parameter.replace(annotation=resolve(parameter.annotation, get_globals(function), local_names))
    except NameError as error:
        # The type of `ctx.app` is often imported under `if TYPE_CHECKING:` and is not needed at runtime.
        if is_context(parameter.annotation):
            return parameter.replace(annotation=_context_class(parameter.annotation))
        raise unknown_type_error(f"parameter {parameter.name!r}", error) from None


def _resolve_result(signature: inspect.Signature, function: Any, local_names: Mapping[str, Any]) -> Any:
    if signature.return_annotation is inspect.Signature.empty:
        return Any
    try:
        result = resolve(signature.return_annotation, get_globals(function), local_names)
    except NameError as error:
        raise unknown_type_error("the result", error) from None
    return types.NoneType if result in (None, NoReturn, Never) else result


def _check_model_parameters(parameters: list[Parameter], payload: Parameter) -> None:
    rest = [parameter for parameter in parameters if parameter is not payload]
    if any(not is_context(parameter.annotation) for parameter in rest) or len(rest) > 1:
        raise InvalidOption(f"A model cannot be combined with other parameters. {_SIGNATURE_HINT}")
    if any(parameter.kind is Parameter.KEYWORD_ONLY for parameter in parameters):
        raise InvalidOption("payload and ctx are passed by position, so they cannot be keyword-only.")


def _read_chunk_payload(parameters: list[Parameter]) -> Parameter:
    model = _item_type(parameters[0].annotation) if parameters else None
    if not is_payload(model):
        raise InvalidOption(
            "With chunk=, the first parameter must be a list of Pydantic models, as in (events: list[Event], ctx)."
        )
    return parameters[0].replace(annotation=model)


def _read_chunk_result(annotation: Any) -> Any:
    """Return `T` for `list[T]` or `list[T | Exception]`."""
    if annotation in (Any, types.NoneType):
        return annotation
    item = _item_type(annotation)
    if item is None:
        raise InvalidOption(
            f"With chunk=, the result type must be None, list[Result], or list[Result | Exception], got {annotation}."
        )
    members = get_args(item) if get_origin(item) in (Union, types.UnionType) else (item,)
    results = tuple(member for member in members if BaseException not in getattr(member, "__mro__", ()))
    union: Any = Union
    return union[results] if results else types.NoneType


def _item_type(annotation: Any) -> Any:
    """Return `T` for `list[T]` or `Sequence[T]`, and `None` for other types."""
    if get_origin(annotation) not in (list, Sequence) or not get_args(annotation):
        return None
    return resolve_alias(get_args(annotation)[0]) or types.NoneType


def _check_plain_parameters(parameters: list[Parameter]) -> None:
    takes_context = bool(parameters) and is_context(parameters[0].annotation)
    plain = parameters[1:] if takes_context else parameters
    if any(is_context(parameter.annotation) for parameter in plain):
        raise InvalidOption(f"ctx must be the first parameter and the only JobContext. {_SIGNATURE_HINT}")
    if takes_context and parameters[0].kind is Parameter.KEYWORD_ONLY:
        raise InvalidOption("ctx is passed by position, so it cannot be keyword-only.")
    for parameter in plain:
        if parameter.kind is Parameter.POSITIONAL_ONLY:
            raise InvalidOption(
                f"Parameter {parameter.name!r} is positional-only, but arguments are passed by name. Remove the slash."
            )


def get_type_arguments(cls: type, base: type) -> tuple[Any, ...]:
    """Return the type arguments that `cls` passes to `base`.

    For `class Ship(Job[Order, None])`, these start with `Order` and `None`. Unbound
    type variables are returned unchanged. The tuple is empty if `base` is not
    subscripted.
    """
    for parent in vars(cls).get("__orig_bases__", cls.__bases__):  # `types.get_original_bases` in Python 3.12.
        origin = get_origin(parent) or parent
        if origin is base:
            return get_args(parent)
        if isinstance(origin, type) and issubclass(origin, base):
            bindings = dict(zip(getattr(origin, "__parameters__", ()), get_args(parent), strict=False))
            return tuple(_substitute(argument, bindings) for argument in get_type_arguments(origin, base))
    return ()


def _substitute(argument: Any, bindings: dict[Any, Any]) -> Any:
    """Substitute type variables, including nested variables as in `Page[T]`."""
    if argument in bindings:
        return bindings[argument]
    inner = getattr(argument, "__parameters__", ())
    return argument[tuple(bindings.get(variable, variable) for variable in inner)] if inner else argument
