"""Complete a chain link's payload with the previous link's result."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

import orjson

from actorjobs._model.run import InputField


def merge_result(payload: str, input_fields: Sequence[str] | str, result: str | None) -> str:
    """Return a payload merged with the previous link's result. All are JSON text.

    `input_fields` selects what is merged:
    - A string: that field receives the whole result.
    - An empty list: the result replaces the payload.
    - A list of names: those fields are copied from the result. A result that is not an
      object goes into the first field, unless that field's name is "". See also
      `InputField.takes_object`.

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
        if isinstance(value, dict | None):
            fields = cast("dict[str, Any]", value or {})
        if value is not None and takes_object and first not in fields:
            fields = {first: value}
        taken = {name: fields[name] for name in (first, *input_fields[1:]) if name and name in fields}
    return orjson.dumps(taken | (orjson.loads(payload) or {})).decode()
