"""Complete a chain link's payload with the previous link's result."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

import orjson

from actorjobs._model.json_types import Vacancy, list_value_types
from actorjobs._model.run import InputField
from actorjobs._model.unset_fields import UnsetFields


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
    if isinstance(input_fields, str):
        taken = {input_fields: value}
    else:
        first, takes_object = InputField.parse(input_fields[0])
        fields: dict[str, Any] = {first: value}
        if isinstance(value, dict) and (first in value or not takes_object):
            fields = cast("dict[str, Any]", value)
        taken = {name: fields[name] for name in (first, *input_fields[1:]) if name and name in fields}
    return orjson.dumps(taken | (orjson.loads(payload) or {})).decode()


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
    return complete, UnsetFields.from_names(unset, complete, orjson.dumps(complete).decode())
