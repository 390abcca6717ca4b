"""Payloads: what a job takes, as a pydantic model or as the parameters of its function."""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from functools import cache, cached_property
from inspect import Parameter, isclass
from typing import Annotated, Any, NotRequired, Required, TypeGuard, cast, get_args, get_origin, get_type_hints

from pydantic import BaseModel, Field, GetCoreSchemaHandler, PydanticUserError, RootModel, TypeAdapter
from pydantic.dataclasses import dataclass as pydantic_dataclass
from pydantic.fields import FieldInfo
from typing_extensions import TypedDict, is_typeddict

from actorjobs._codec import LIMITS, TypeCodec, encode_each
from actorjobs._jobs.options.spec import Options
from actorjobs._support.annotations import unaliased
from actorjobs.errors import InvalidOption, PayloadInvalid


@dataclass(frozen=True, slots=True)
class Traced:
    """Marks a payload field or parameter whose value spans should show: `order: Annotated[str, Traced()]`.

    Other fields never appear in traces.
    """


@cache
def _object_in(annotation: Any) -> bool:
    schema = TypeAdapter(annotation).json_schema()
    return any(one.get("type", "object") == "object" for one in schema.get("anyOf", [schema]))


def _may_be_object(annotation: Any) -> bool:
    """Whether a value of this type may be a JSON object."""
    try:
        return _object_in(annotation)
    except (PydanticUserError, TypeError):  # it has no schema, or no hash
        return False


class PartialPayloads:
    """Writes some fields of a payload, for a step of a chain that gets the others from the step before."""

    def __init__(self, annotations: Mapping[str, Any], defaults: Mapping[str, Any]) -> None:
        self._annotations = annotations
        self._defaults = defaults
        self._codecs: dict[tuple[frozenset[str], bool], TypeCodec] = {}

    def encode(self, given: Mapping[str, Any]) -> tuple[Any, tuple[str, ...]]:
        """The JSON value of these fields, and the names of the others: first those without a default, or "" if some
        were given and none of these is left. "*" stands before a name that is the only one without a default, if it can
        hold an object. `PayloadInvalid` for what does not fit."""
        codec, others = self._codec(frozenset(given)), [name for name in self._annotations if name not in given]
        first = [name for name in others if name not in self._defaults]
        names = [*first, *(name for name in others if name not in first)]
        if len(first) == 1 and _may_be_object(self._annotations[first[0]]):
            names[0] = f"*{first[0]}"
        return codec.encode(codec.conform(dict(given)))[0], tuple(
            ["", *names] if given and names and not first else names
        )

    def annotation(self, name: str) -> Any:
        """Return the type of a field."""
        return self._annotations[name]

    def defaults(self, names: Collection[str]) -> Any:
        """The JSON value of the defaults of these fields."""
        given = {name: default for name, default in self._defaults.items() if name in names}
        codec = self._codec(frozenset(given))
        return codec.encode(codec.conform(given))[0]

    def changed(self, given: Mapping[str, Any]) -> Sequence[str]:
        """The fields whose values the job would get as something else, because their types do not say what they were:
        a `Decimal` in a field of type Any becomes text. `PayloadInvalid` for what does not fit."""
        codec = self._codec(frozenset(given), allow_untyped=True)
        before = codec.conform(dict(given))
        after = codec.decode(codec.encode(before)[1])
        return [name for name in given if before[name] != after[name]]

    def _codec(self, names: frozenset[str], *, allow_untyped: bool = False) -> TypeCodec:
        if unknown := sorted(names - self._annotations.keys()):
            raise PayloadInvalid(f"payload has no field {unknown[0]!r}: {', '.join(self._annotations)}")
        if (names, allow_untyped) not in self._codecs:
            record = cast("Any", TypedDict)("Fields", {name: self._annotations[name] for name in names})
            self._codecs[names, allow_untyped] = TypeCodec(record, what="payload", allow_untyped=allow_untyped)
        return self._codecs[names, allow_untyped]


class ModelPayload:
    """A payload that is a pydantic model."""

    def __init__(self, annotation: Any) -> None:
        self.codec = TypeCodec(annotation, what="payload")
        self.models = _models_in(annotation)

    @cached_property
    def partial(self) -> PartialPayloads:
        """Writes some of the fields."""
        fields = self.models[0].model_fields if self.fields is not None else {}
        optional = {name: info for name, info in fields.items() if not info.is_required()}
        defaults = {
            name: info.get_default(call_default_factory=True, validated_data={}) for name, info in optional.items()
        }
        return PartialPayloads({name: info.rebuild_annotation() for name, info in fields.items()}, defaults)

    def encode_partial(self, /, **given: Any) -> tuple[Any, tuple[str, ...]]:
        """See `PartialPayloads.encode`. A payload without fields has no names: None and an empty tuple."""
        return self.partial.encode(given) if self.fields is not None or given else (None, ())

    @property
    def marks(self) -> Mapping[str, Sequence[Any]]:
        """None: what models have is found in their fields."""
        return {}

    @property
    def fields(self) -> Sequence[str] | None:
        """The keys of the JSON object; None for a RootModel or a union of models."""
        if len(self.models) != 1 or issubclass(self.models[0], RootModel):
            return None
        return tuple(self.models[0].model_fields)

    @property
    def traced(self) -> Sequence[str]:
        """The fields that are marked with `Traced`. In a union, every model that has the field must mark it."""
        marked: dict[str, bool] = {}
        for model in self.models:
            for name, info in model.model_fields.items():
                is_marked = any(isinstance(mark, Traced) for mark in info.metadata)
                marked[name] = marked.get(name, True) and is_marked
        return tuple(name for name, is_marked in marked.items() if is_marked)

    def encode(self, value: object) -> Any:
        """The JSON value of an instance of the model, or of JSON from outside that fits the model."""
        return self._written(value)[0]

    def _written(self, value: object) -> tuple[Any, str]:
        if not isinstance(value, self.models):
            if isinstance(value, BaseModel):
                expected = " or ".join(model.__name__ for model in self.models)
                raise PayloadInvalid(f"payload must be {expected}, not {type(value).__name__}")
            value = self.codec.adopt(value)
        return self.codec.encode(value)

    def encode_many(self, values: Sequence[Any]) -> Sequence[str]:
        """The JSON texts of many payloads. The error of a bad one names its index."""
        if all(type(value) in self.models for value in values):
            return self.codec.encode_many(values)
        return encode_each(lambda value: self._written(value)[1], values)


class ParametersPayload:
    """A payload that is a JSON object of parameters. One with a default may be missing in a stored payload, because it
    was added after the dispatch."""

    def __init__(self, parameters: Sequence[Parameter], *, what: str = "payload", limit: int = LIMITS.payload) -> None:
        self._what = what
        self._signature = inspect.Signature(parameters)
        self.codec = TypeCodec(_record_of(parameters), what=what, limit=limit)
        self._defaults = {p.name: p.default for p in parameters if p.default is not Parameter.empty}
        self._check_defaults(parameters)

    @cached_property
    def partial(self) -> PartialPayloads:
        """Writes some of the fields."""
        return PartialPayloads({name: p.annotation for name, p in self._signature.parameters.items()}, self._defaults)

    def is_dict(self, name: str) -> bool:
        """Whether this parameter has the type `dict` or `Mapping`, with whatever in it."""
        kind = unaliased(self._signature.parameters[name].annotation)
        return (get_origin(kind) or kind) in (dict, Mapping)

    def encode_partial(self, /, *args: Any, **kwargs: Any) -> tuple[Any, tuple[str, ...]]:
        """The JSON value of these arguments, without defaults, and the names of the other parameters. `PayloadInvalid`
        if they do not fit."""
        try:
            given = self._signature.bind_partial(*args, **kwargs).arguments
        except TypeError as failure:
            raise self._unfit(failure, kwargs) from None
        return self.partial.encode(given)

    @property
    def fields(self) -> Sequence[str]:
        """The names of the parameters."""
        return tuple(self._signature.parameters)

    @property
    def traced(self) -> Sequence[str]:
        """The parameters that are marked with `Traced`."""
        return tuple(name for name, given in self.marks.items() if any(isinstance(mark, Traced) for mark in given))

    @property
    def marks(self) -> Mapping[str, Sequence[Any]]:
        """What parameters have in `Annotated[..., mark]`, by name."""
        return {name: getattr(p.annotation, "__metadata__", ()) for name, p in self._signature.parameters.items()}

    def bind(self, /, *args: Any, **kwargs: Any) -> tuple[Any, str]:
        """A call with these arguments and the defaults, as JSON value and text. `PayloadInvalid` if they do not fit."""
        try:
            arguments = self._signature.bind(*args, **kwargs).arguments
        except TypeError as failure:
            raise self._unfit(failure, kwargs) from None
        return self.codec.encode(self.codec.conform({**self._defaults, **arguments}))

    def bind_many(self, calls: Sequence[Mapping[str, Any]]) -> Sequence[str]:
        """The JSON texts of many calls with keyword arguments. The error of a bad one names its index."""
        return encode_each(lambda arguments: self.bind(**self._mapping(arguments))[1], calls)

    def _mapping(self, arguments: object) -> Mapping[str, Any]:
        if not isinstance(arguments, Mapping):
            raise PayloadInvalid(f"{self._what}: give each call as a dict of its arguments, as in {{'report': 7}}")
        if not all(isinstance(name, str) for name in cast("Mapping[object, Any]", arguments)):
            raise PayloadInvalid(f"{self._what}: the names of arguments are strings")
        return cast("Mapping[str, Any]", arguments)

    def _unfit(self, failure: TypeError, given: Mapping[str, Any]) -> PayloadInvalid:
        return PayloadInvalid(f"{self._what}: {failure}{_hint(given, self._signature)}")

    def encode(self, value: object) -> Any:
        """The JSON value of a JSON object from outside."""
        return self.codec.encode({**self._defaults, **self.codec.adopt(value)})[0]

    def _check_defaults(self, parameters: Sequence[Parameter]) -> None:
        for parameter in parameters:
            if parameter.name in self._defaults:
                codec = TypeCodec(parameter.annotation, what=f"the default of {parameter.name!r}", error=InvalidOption)
                codec.encode(codec.conform(parameter.default))


def no_repr_fields(annotation: Any) -> set[str]:
    """The fields and parameters with `repr=False` in this type, at any depth."""
    found, seen, types = set[str](), list[Any](), [annotation]
    for one in map(unaliased, types):  # what is found meanwhile, too
        if one in seen:
            continue
        seen.append(one)
        fields, hints = _fields_of(one), _hints_of(one)
        unprinted = [(name, info) for name, info in fields.items() if not info.repr]
        unprinted += [(name, mark) for name, hint in hints.items() for mark in _marks_in(hint) if _is_unprinted(mark)]
        found |= {name for field, info in unprinted for name in (field, info.alias) if name}
        types += [info.annotation for info in fields.values()]
        types += (get_origin(one), *get_args(one), *hints.values())
    return found


def _marks_in(annotation: Any) -> Sequence[Any]:
    """What stands in `Annotated[..., mark]`, also within `Required[...]`."""
    marks = getattr(annotation, "__metadata__", ())
    return [*marks, *(mark for part in get_args(annotation) for mark in _marks_in(part))]


def _is_unprinted(mark: object) -> TypeGuard[FieldInfo]:
    """Whether the mark is `Field(repr=False)`."""
    return isinstance(mark, FieldInfo) and not mark.repr


def _fields_of(kind: Any) -> Mapping[str, FieldInfo]:
    """The fields of a model or a dataclass. Nothing for other types."""
    if not isclass(kind):  # such as a mark in Annotated
        return {}
    if not hasattr(kind, "__pydantic_fields__") and is_dataclass(kind):
        plain = cast("Any", kind)
        kind = pydantic_dataclass(plain, frozen=plain.__dataclass_params__.frozen)  # a subclass: the plain one stays
    return cast("Mapping[str, FieldInfo]", getattr(kind, "__pydantic_fields__", {}))


def _hints_of(kind: Any) -> Mapping[str, Any]:
    """The annotations of a class that is no model. Pydantic forgets the `Field(repr=False)` in them."""
    if not isclass(kind) or not (is_dataclass(kind) or is_typeddict(kind)):
        return {}
    try:
        return get_type_hints(kind, include_extras=True)
    except NameError:  # a type from within a function: only the text of its annotations can be read
        hidden = Annotated[Any, Field(repr=False)]
        return {name: hidden if "repr=False" in str(hint) else hint for name, hint in kind.__annotations__.items()}


def _models_in(annotation: Any) -> tuple[type[BaseModel], ...]:
    annotation = unaliased(annotation)
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return (annotation,)
    inner = (_models_in(part) for part in get_args(annotation))
    return tuple(model for models in inner for model in models)


def _record_of(parameters: Sequence[Parameter]) -> Any:
    """A TypedDict of the parameters. A model would refuse some names, such as `model_config`."""
    fields: Mapping[str, Any] = {
        p.name: (Required if p.default is Parameter.empty else NotRequired)[p.annotation] for p in parameters
    }
    return Annotated[cast("Any", TypedDict)("Parameters", fields), _NoOthers()]


class _NoOthers:
    """Refuses unknown parameters. (The configuration of a TypedDict would hold for dataclasses in it, too: one with a
    field that it computes itself would refuse what it has written.)"""

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> Any:
        schema = handler(source)
        record: Any = handler.resolve_ref_schema(schema)
        record["extra_behavior"] = "forbid"
        return schema


def _hint(given: Mapping[str, Any], signature: inspect.Signature) -> str:
    options = sorted(Options.__annotations__.keys() & given.keys() - signature.parameters.keys())
    return f" (set options first: .options({options[0]}=...).dispatch(...))" if options else ""
