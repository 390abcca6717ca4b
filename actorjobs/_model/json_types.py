"""Compare the JSON types of results and parameters, so that a chain never drops a result."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime, time, timedelta
from functools import cache, lru_cache
from typing import Any, NamedTuple, cast
from uuid import UUID

import orjson
from pydantic import PydanticUserError, TypeAdapter, ValidationError
from pydantic_core import PydanticOmit

_ANY = "any"
_KINDS: dict[type, str] = {bool: "boolean", int: "integer", float: "number"}
_FORMATS: dict[str, type] = {"date-time": datetime, "date": datetime, "time": time, "duration": timedelta, "uuid": UUID}
"""The type that parses each string format of JSON Schema."""
_MARKER = "?"


class JsonType(NamedTuple):
    """A JSON type other than `null`.

    Attributes:
        kind: The type of the value, or of the innermost items of an array, as in JSON Schema.
        depth: The number of arrays around `kind`.
        keys: The keys that a result's object can have, or that a parameter's object needs.
            For a string, the same for its formats. `None` stands for any.
    """

    kind: str
    depth: int = 0
    keys: tuple[str, ...] | None = None

    def fits(self, target: JsonType) -> bool:
        """Return whether a parameter of type `target` could take a result of this type."""
        if (self.kind == _ANY and self.depth <= target.depth) or (target.kind == _ANY and target.depth <= self.depth):
            return True
        if self.depth != target.depth:
            return False
        if self.kind == target.kind:
            return self.keys is None or set(self.keys).issuperset(target.keys or ())
        return (self.kind, target.kind) == ("integer", "number")


UNKNOWN = JsonType(_ANY)


class Vacancy(NamedTuple):
    """An omitted parameter of a chain link whose default is `None` or an empty collection.

    Its text is an item of `After.input_fields`. A process that does not know the marker
    takes it for the name of a field, which no result has.
    """

    name: str
    types: tuple[JsonType, ...]

    @classmethod
    def parse_all(cls, input_fields: Iterable[str]) -> Iterator[Vacancy]:
        for text in input_fields:
            if text.startswith(_MARKER):
                name, types = orjson.loads(text.removeprefix(_MARKER))
                yield cls(name, tuple(JsonType(kind, depth, tuple(keys or ())) for kind, depth, keys in types))

    def __str__(self) -> str:
        return _MARKER + orjson.dumps([self.name, [list(target) for target in self.types]]).decode()

    def could_take(self, result: Iterable[JsonType]) -> bool:
        return any(source.fits(target) for source in result for target in self.types)


def list_value_types(value: object, depth: int = 0) -> set[JsonType]:
    """Return the type of a JSON value, or a type for each kind of item in an array."""
    if isinstance(value, list):
        items = {kind for item in cast("list[object]", value) for kind in list_value_types(item, depth + 1)}
        return items or {JsonType(_ANY, depth + 1)}
    if isinstance(value, dict):
        return {JsonType("object", depth, tuple(cast("dict[str, object]", value)))}
    if isinstance(value, str):
        formats = tuple(parser.__name__ for parser in dict.fromkeys(_FORMATS.values()) if _parses(parser, value))
        return {JsonType("string", depth, formats)}
    return set() if value is None else {JsonType(_KINDS[type(value)], depth)}


def _parses(parser: type, text: str) -> bool:
    try:
        _get_adapter(parser).validate_strings(text)
    except ValidationError:
        return False
    return True


@cache
def _get_adapter(parser: type) -> TypeAdapter[Any]:
    return TypeAdapter(parser)


def list_declared_types(annotation: Any, *, of_result: bool) -> tuple[JsonType, ...]:
    """Return the types that a result is written as, or that a parameter is read from."""
    try:
        hash(annotation)
    except TypeError:
        return _list_declared_types.__wrapped__(annotation, of_result=of_result)
    return _list_declared_types(annotation, of_result=of_result)


@lru_cache(maxsize=1024)
def _list_declared_types(annotation: Any, *, of_result: bool) -> tuple[JsonType, ...]:
    try:
        root = TypeAdapter(annotation).json_schema(mode="serialization" if of_result else "validation")
    except (PydanticUserError, PydanticOmit):  # The type has no JSON schema.
        return (UNKNOWN,)

    def walk(schema: Mapping[str, Any], depth: int, references: tuple[str, ...]) -> Iterator[JsonType]:
        kind = schema.get("type")
        if reference := schema.get("$ref"):
            if reference not in references:  # A type can be recursive.
                target = root.get("$defs", {}).get(reference.rpartition("/")[2], {})
                yield from walk(target, depth, (*references, reference))
        elif members := schema.get("anyOf") or schema.get("oneOf"):
            for member in members:
                yield from walk(member, depth, references)
        elif kind == "array":
            for item in schema.get("prefixItems") or [schema.get("items", {})]:
                yield from walk(item, depth + 1, references)
        elif kind == "object":
            keys = schema.get("properties" if of_result else "required")
            yield JsonType(kind, depth, None if keys is None else tuple(keys))
        elif kind == "string" and schema.get("format") in _FORMATS:
            yield JsonType(kind, depth, (_FORMATS[schema["format"]].__name__,))
        elif kind != "null":
            yield JsonType(kind if isinstance(kind, str) else _ANY, depth)

    return tuple(dict.fromkeys(walk(root, 0, ())))
