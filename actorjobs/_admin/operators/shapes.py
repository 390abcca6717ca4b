"""Look up the declared type of each part of a JSON value that an operator has entered."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import Any, Final, TypeAlias, cast

from pydantic.json_schema import GenerateJsonSchema, JsonSchemaValue
from pydantic_core import core_schema

from actorjobs._codec import TypeCodec
from actorjobs._support.text import find_misspelled

Schema: TypeAlias = Mapping[str, Any]

ANY: Final = "any"
DECIMAL: Final = "decimal"
NAIVE_DATETIME: Final = "naive-date-time"

_UNDECLARED_REFERENCE: Final = {"$ref": "#/$defs/Undeclared"}
_UNDECLARED_VARIANTS: Final[Sequence[Schema]] = [
    {},
    {"type": "string", "format": DECIMAL},
    {"type": "array", "items": _UNDECLARED_REFERENCE},
    {"type": "object", "additionalProperties": _UNDECLARED_REFERENCE},
]
_UNDECLARED: Final[Schema] = {**_UNDECLARED_REFERENCE, "$defs": {"Undeclared": {"anyOf": _UNDECLARED_VARIANTS}}}
"""The schema of a message whose type only the handler knows. Unlike with `Any`, each part may be a decimal."""


class _DetailedSchema(GenerateJsonSchema):
    """A generator that also marks decimals and naive datetimes, and lists each field's aliases."""

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def decimal_schema(self, schema: core_schema.DecimalSchema) -> JsonSchemaValue:
        return {"type": "string", "format": DECIMAL}

    def datetime_schema(self, schema: core_schema.DatetimeSchema) -> JsonSchemaValue:
        return {"type": "string", "format": NAIVE_DATETIME if schema.get("tz_constraint") == "naive" else "date-time"}

    def model_field_schema(self, schema: core_schema.ModelField) -> JsonSchemaValue:
        return _add_aliases(super().model_field_schema(schema), schema)

    def dataclass_field_schema(self, schema: core_schema.DataclassField) -> JsonSchemaValue:
        return _add_aliases(super().dataclass_field_schema(schema), schema)

    def typed_dict_field_schema(self, schema: core_schema.TypedDictField) -> JsonSchemaValue:
        return _add_aliases(super().typed_dict_field_schema(schema), schema)


def _add_aliases(schema: JsonSchemaValue, field: Mapping[str, Any]) -> JsonSchemaValue:
    alias: Any = field.get("validation_alias", [])
    paths: list[Any] = [[alias]] if isinstance(alias, str) else alias
    return schema | {"aliases": [path[0] for path in paths if path.__class__ is list and len(path) == 1]}


@lru_cache(1000)
def build_schema(codec: TypeCodec | None) -> Schema:
    """Return the JSON Schema for a `Shape`. Without a codec, the schema allows any value."""
    return _UNDECLARED if codec is None else codec.json_schema(_DetailedSchema)


class Shape:
    """The types that a value may have.

    Attributes:
        variants: The schema of each member of a union, or the only schema.
    """

    def __init__(self, schemas: Iterable[Schema], definitions: Mapping[str, Schema]) -> None:
        self._definitions = definitions
        self.variants = [variant for schema in schemas for variant in self._expand(schema)]

    @classmethod
    def from_schema(cls, schema: Schema) -> Shape:
        """Return the shape of a whole payload or message."""
        return cls([schema], schema.get("$defs", {}))

    def _expand(self, schema: Schema) -> Iterator[Schema]:
        if "$ref" in schema:
            yield from self._expand(self._definitions.get(schema["$ref"].rpartition("/")[2], {}))
        elif members := schema.get("anyOf") or schema.get("oneOf"):
            for member in members:
                yield from self._expand(member)
        else:
            yield schema

    @cached_property
    def types(self) -> frozenset[str]:
        """The JSON type of each variant, or `ANY`."""
        types = (variant.get("type") for variant in self.variants)
        return frozenset(name if isinstance(name, str) else ANY for name in types)

    @cached_property
    def kinds(self) -> frozenset[str]:
        """The formats of the variants other than `null`, or their types if they have no format."""
        kinds = (variant.get("format") or variant.get("type") for variant in self.variants)
        return frozenset(kind if isinstance(kind, str) else ANY for kind in kinds) - {"null"}

    @property
    def is_nullable(self) -> bool:
        """Whether the value may be `null`."""
        return any(
            None in variant["enum"] if "enum" in variant else variant.get("type") in ("null", None)
            for variant in self.variants
        )

    @property
    def options(self) -> Sequence[Any]:
        """The allowed values other than `null`, if they can be listed."""
        options: list[Any] = []
        for variant in self.variants:
            if "enum" in variant:
                options += variant["enum"]
            elif "const" in variant:
                options.append(variant["const"])
            elif variant.get("type") == "boolean":
                options += [True, False]
            elif variant.get("type") != "null":
                return ()
        return [option for option in options if option is not None]

    def list_field_names(self, value: Mapping[str, Any]) -> Sequence[str] | None:
        """Return the names that an object may have, or `None` if it may have any."""
        variants = self._select_objects(value)
        if not variants or any("properties" not in item or item.get("additionalProperties") for item in variants):
            return None
        return [name for variant in variants for name in variant["properties"]]

    def match_omitted_fields(self, value: Mapping[str, Any]) -> dict[str, str]:
        """Map each unexpected key of an object to the key of an omitted field that it closely resembles."""
        expected: set[str] = set()
        omitted: dict[str, str] = {}
        for variant in self._select_objects(value):
            for name, field in variant.get("properties", {}).items():
                keys = field.get("aliases") or [name]
                expected.update(keys)
                if not any(key in value for key in keys):
                    omitted |= {_normalize_key(spelling): keys[0] for spelling in (name, *keys)}
        unexpected = (key for key in value if omitted and key not in expected)
        matches = {key: _find_similar(_normalize_key(key), omitted) for key in unexpected}
        return {key: omitted[match] for key, match in matches.items() if match is not None}

    def get_member(self, value: Mapping[str, Any], key: str) -> Shape:
        """Return the shape of an object's member, given its name or alias."""
        schemas = [schema for variant in self._select_objects(value) for schema in _find_members(variant, key)]
        return Shape(schemas or [{}], self._definitions)

    def pair_items(self, items: Sequence[Any]) -> Iterator[tuple[Any, Shape]]:
        """Yield each item of an array with its shape."""
        arrays = [variant for variant in self.variants if variant.get("type") in ("array", None)] or [{}]
        prefix_length = max(len(array.get("prefixItems", ())) for array in arrays)
        shapes = [
            Shape((_get_item(array, index) for array in arrays), self._definitions)
            for index in range(prefix_length + 1)
        ]
        for index, item in enumerate(items):
            yield item, shapes[min(index, prefix_length)]

    def _select_objects(self, value: Mapping[str, Any]) -> Sequence[Schema]:
        """Return the variants that an object may belong to, judging by the tags of a union."""
        objects = [variant for variant in self.variants if variant.get("type") in ("object", None)]
        if len(objects) == 1:
            return objects
        return [variant for variant in objects if _has_same_tags(variant, value)] or objects


def _find_similar(key: str, names: Iterable[str]) -> str | None:
    # Another number makes another field, such as `address2`.
    numbered_alike = [name for name in names if re.findall(r"\d+", name) == re.findall(r"\d+", key)]
    return find_misspelled(key, numbered_alike)


def _normalize_key(key: str) -> str:
    """Remove the differences between `unit_price`, `unitPrice`, and a heading such as `Unit Price`."""
    return "".join(filter(str.isalnum, key.casefold()))


def _has_same_tags(variant: Schema, value: Mapping[str, Any]) -> bool:
    fields = variant.get("properties", {})
    return all(value[name] == field["const"] for name, field in fields.items() if "const" in field and name in value)


def _find_members(variant: Schema, key: str) -> Sequence[Schema]:
    fields: Mapping[str, Schema] = variant.get("properties", {})
    if key in fields:
        return [fields[key]]
    if aliased := [field for field in fields.values() if key in field.get("aliases", ())]:
        return aliased
    if "patternProperties" in variant:
        return list(variant["patternProperties"].values())
    others = variant.get("additionalProperties", "properties" not in variant)
    return [_as_schema(others)] if others else []


def _get_item(array: Schema, index: int) -> Schema:
    prefix = array.get("prefixItems", ())
    return _as_schema(prefix[index] if index < len(prefix) else array.get("items"))


def _as_schema(schema: object) -> Schema:
    return cast("Schema", schema) if isinstance(schema, Mapping) else {}
