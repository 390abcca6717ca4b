"""Complete a chain link's payload with the previous link's result."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeVar, cast

import orjson

from actorjobs._codec.details import read_details
from actorjobs._model.json_types import Vacancy, list_value_types
from actorjobs._model.run import InputField
from actorjobs._model.unset_fields import UnsetFields, carry_unset
from actorjobs._model.zone_names import Path

T = TypeVar("T")


def merge_result(payload: str, input_fields: Sequence[str] | str, result: str | None) -> str:
    """Return a payload merged with the previous link's result. All are JSON text.

    `input_fields` selects what is merged:
    - A string: that field receives the whole result.
    - An empty list: the result replaces the payload.
    - A list of names: those fields are copied from the result. A result that is not an
      object, such as `null`, goes into the first field, unless that field's name is "".
      See also `InputField.takes_object`.

    Fields that are already in the payload take precedence.
    """
    if not input_fields:
        return result or "null"
    value: Any = orjson.loads(result or "null")
    taken = {name: value[path[0]] if path else value for name, path in _find_sources(input_fields, value).items()}
    return orjson.dumps(taken | (orjson.loads(payload) or {})).decode()


def _find_sources(input_fields: Sequence[str] | str, result: Any) -> dict[str, Path]:
    """Return the path in the result of each field that it can fill."""
    if isinstance(input_fields, str):
        return {input_fields: ()}
    first, takes_object = InputField.parse(input_fields[0])
    if isinstance(result, dict) and (first in result or not takes_object):
        return {name: (name,) for name in (first, *input_fields[1:]) if name and name in result}
    return {first: ()} if first else {}


def merge_input(
    payload: str, unset_fields: str | None, input_fields: Sequence[str] | str, result: str | None, details: str | None
) -> tuple[str, UnsetFields | None]:
    """Return the payload of `merge_result`, with the unset fields and time zones of both of its parts.

    Raises:
        PayloadInvalid: `unset_fields` is malformed.
    """
    merged_json = merge_result(payload, input_fields, result)
    own = carry_unset(unset_fields, payload, merged_json)
    received = read_details(details, result)
    if received is None:
        return merged_json, own
    if not input_fields:
        return merged_json, received

    merged = orjson.loads(merged_json)
    unset = {} if own is None else own.read_names(merged)
    zones = {} if own is None else own.read_zones(merged)
    value = orjson.loads(received.payload_json)
    received_unset = received.read_names(value)
    received_zones = received.read_zones(value)
    given: Collection[str] = orjson.loads(payload) or ()
    for name, source in _find_sources(input_fields, value).items():
        if name not in given:
            unset |= _move(received_unset, source, name)
            zones |= _move(received_zones, source, name)
            if source and name in received_unset.get((), ()):
                unset.setdefault((), set()).add(name)
    bitmap = UnsetFields.from_names(unset, merged, merged_json)
    return merged_json, UnsetFields.add_zones(bitmap, zones, merged, merged_json)


def _move(by_path: Mapping[Path, T], source: Path, name: str) -> dict[Path, T]:
    """Return the entries at or below `source`, with their paths in the field that receives it."""
    depth = len(source)
    return {(name, *path[depth:]): entry for path, entry in by_path.items() if path[:depth] == source}


def explain_dropped_result(input_fields: Sequence[str] | str, result: str | None) -> str | None:
    """Return why a link must not ignore an untyped result, given as JSON text, if it must not."""
    vacancies = [] if isinstance(input_fields, str) else list(Vacancy.parse_all(input_fields))
    if not vacancies:
        return None
    value: Any = orjson.loads(result or "null")
    if isinstance(value, dict) and any(name in value for name in input_fields[1:]):
        return None
    types = list_value_types(cast("object", value))
    for vacancy in vacancies:
        if vacancy.could_take(types):
            return (
                f"it would ignore the result of the previous link, because {vacancy.name!r} has a default. "
                "To pass the result, remove the default. To ignore it, give the link its own value, as in "
                f"step({vacancy.name}=...)"
            )
    return None


def add_defaults(
    payload: Any, defaults: Mapping[str, Any], unset_fields: UnsetFields | None
) -> tuple[Any, UnsetFields | None]:
    """Return a payload with the defaults of its absent fields, which stay unset, and its unset fields."""
    if not isinstance(payload, dict) or not defaults:
        return cast("Any", payload), unset_fields
    given = cast("dict[str, Any]", payload)
    complete = {**defaults, **given}
    unset = {} if unset_fields is None else unset_fields.find_unchanged(complete)
    unset.setdefault((), set()).update(defaults.keys() - given.keys())
    zones = {} if unset_fields is None else unset_fields.find_unchanged_zones(complete)
    text = orjson.dumps(complete).decode()
    return complete, UnsetFields.add_zones(UnsetFields.from_names(unset, complete, text), zones, complete, text)
