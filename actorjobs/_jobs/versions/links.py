"""Complete a chain link's payload with the previous link's result."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, TypeVar, cast

import orjson

from actorjobs._model.encoded import Encoded, EncodedPayload
from actorjobs._model.json_types import Vacancy, list_value_types
from actorjobs._model.marks import Marks, Path, group_omitted
from actorjobs._model.run import InputField
from actorjobs._model.unset_fields import NamesByPath, UnsetFields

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


def merge_input(payload: EncodedPayload, input_fields: Sequence[str] | str, result: Encoded) -> EncodedPayload:
    """Return the payload of `merge_result`, with the details of both of its parts.

    Raises:
        PayloadInvalid: The payload's details are malformed.
    """
    merged_payload = payload.with_text(merge_result(payload.text, input_fields, result.text))
    received = result.read_record()
    if received is None:
        return merged_payload
    if not input_fields:
        return EncodedPayload(merged_payload.text, received)

    merged = merged_payload.value
    own = merged_payload.read_record()
    unset = {} if own is None else own.read_names(merged)
    marks = {} if own is None else own.read_marks(merged)
    value = result.value
    received_unset = received.read_names(value)
    received_marks = received.read_marks(value)
    given: Collection[str] = payload.value or ()
    sources = _find_sources(input_fields, value)
    if () not in sources.values():  # A field that the result has omitted stays absent, but is set.
        sources |= {name: (name,) for name in group_omitted(received_marks).get((), ())}
    for name, source in sources.items():
        if name not in given:
            unset |= _move(received_unset, source, name)
            marks |= _move(received_marks, source, name)
            if source and name in received_unset.get((), ()):
                unset.setdefault((), set()).add(name)
    return _with_record(merged, unset, marks)


def _with_record(value: Any, unset: NamesByPath, marks: Marks) -> EncodedPayload:
    text = orjson.dumps(value).decode()
    return EncodedPayload(text, UnsetFields.add_marks(UnsetFields.from_names(unset, value, text), marks, value, text))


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


def add_defaults(payload: EncodedPayload, defaults: Mapping[str, Any]) -> EncodedPayload:
    """Return a payload with the defaults of its absent fields, which stay unset."""
    if not defaults or not isinstance(value := payload.value, dict):
        return payload
    given = cast("dict[str, Any]", value)
    record = payload.read_record()
    marks = {} if record is None else record.read_marks(given)
    unset = {} if record is None else record.read_names(given)
    unset.setdefault((), set()).update(defaults.keys() - given.keys() - {*group_omitted(marks).get((), ())})
    return _with_record({**defaults, **given}, unset, marks)
