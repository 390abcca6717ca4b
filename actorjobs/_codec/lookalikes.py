"""Detect records that are written as one class and would be read as another.

A round-trip check needs the writer and the reader to use the same type. That is not the
case for chain links and undeclared messages, so the writer's and the reader's classes
are compared instead.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, get_args, get_origin

from pydantic import BaseModel, Discriminator

from actorjobs._support.annotations import resolve_alias


def find_misreading(written: Any, read: Any) -> str | None:
    """Explain how a record of type `written` would change if decoded as `read`."""
    members = list(_record_classes(read))
    for sent in _record_classes(written):
        received = _misread_as(sent, members)
        if received is not None:
            return _explain(sent, received)
    return None


def find_ambiguity(data: object, received: object, read: Any) -> str | None:
    """Explain how `received`, decoded from `data`, may differ from what was sent."""
    members = list(_record_classes(read))
    for keys, record in _find_records(data, received) if members else ():
        for sent in (*members, *_subclasses(record)):
            if set(_fields(sent)) == keys and _misread_as(sent, members) is record:
                return _explain(sent, record)
    return None


def field_types(annotation: Any, name: str) -> list[Any]:
    """Return the field's type in each of the annotation's record classes that has it."""
    return [fields[name].annotation for fields in map(_fields, _record_classes(annotation)) if name in fields]


def _find_records(data: Any, received: Any) -> Iterator[tuple[set[str], type]]:
    """Yield the JSON keys and the class of each outermost record in a decoded value."""
    kinds: tuple[type, type] = (data.__class__, received.__class__)
    if kinds[0] is dict and _is_record_class(kinds[1]):
        yield set(data), kinds[1]
    elif kinds == (dict, dict):
        yield from _find_records(list(data.values()), list(received.values()))
    elif kinds in ((list, list), (list, tuple)):
        for item, decoded in zip(data, received, strict=False):
            yield from _find_records(item, decoded)


def _is_record_class(kind: object) -> bool:
    return inspect.isclass(kind) and (issubclass(kind, BaseModel) or dataclasses.is_dataclass(kind))


def _misread_as(sent: type, members: list[type]) -> type | None:
    fields = _fields(sent)
    if sent in members:
        # Pydantic resolves a tie between the members of a union in favor of the first.
        for member in members[: members.index(sent)]:
            if _accepts(member, fields):
                return member
        return None
    bases = [member for member in members if issubclass(sent, member)]
    if bases and all(_fields(base).keys() != fields.keys() for base in bases):
        return bases[0]
    return None


def _accepts(member: type, fields: Mapping[str, _Field]) -> bool:
    accepted = _fields(member)
    required = {name for name, field in accepted.items() if field.is_required}
    if not required.issubset(fields):
        return False
    return all(name in accepted and accepted[name].annotation == field.annotation for name, field in fields.items())


def _explain(sent: type, received: type) -> str:
    return f"a value of type {sent.__name__} would arrive as {received.__name__}"


@dataclasses.dataclass(frozen=True)
class _Field:
    annotation: object
    is_required: bool


def _fields(record: Any) -> Mapping[str, _Field]:
    if issubclass(record, BaseModel):
        return {
            name: _Field(info.rebuild_annotation(), info.is_required()) for name, info in record.model_fields.items()
        }
    return {field.name: _Field(field.type, _is_required(field)) for field in dataclasses.fields(record)}


def _is_required(field: dataclasses.Field[Any]) -> bool:
    return field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING


def _record_classes(annotation: Any) -> Iterator[type]:
    """Yield the models and dataclasses that can occupy the same position in a value."""
    annotation = resolve_alias(annotation)
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is None:
        if _is_record_class(annotation):
            yield annotation
    elif origin is Annotated:
        if not any(
            isinstance(metadata, Discriminator) or getattr(metadata, "discriminator", None)
            for metadata in arguments[1:]
        ):
            yield from _record_classes(arguments[0])
    elif origin is not tuple or Ellipsis in arguments:
        for argument in arguments:
            yield from _record_classes(argument)


def _subclasses(base: type[object]) -> Iterator[type]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)
