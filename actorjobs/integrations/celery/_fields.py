"""Parameter types for jobs that wrap Celery tasks."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Annotated, Any, Final, TypeAlias, cast

from kombu.utils.json import dumps, object_hook
from pydantic import AfterValidator

from actorjobs._jobs.payloads import Extras

_OMITTED: Final = {"__type__": "default", "__value__": None}
"""The stored form of `...`."""


def encode_value(value: Any) -> Any:
    """Convert a value to Celery's JSON. Converting it again changes nothing."""
    try:
        return json.loads(dumps(_OMITTED if value is ... else value))
    except TypeError:  # A message that named the type would resemble `str(value)`, and be redacted.
        raise ValueError(
            "Expected a value that Celery can serialize as JSON, such as an ID, a list or a dict."
        ) from None


def decode_value(value: Any) -> Any:
    """Restore the values that `encode_value` has converted."""
    if isinstance(value, dict):
        decoded = {key: decode_value(item) for key, item in cast("dict[str, Any]", value).items()}
        return ... if decoded == _OMITTED else object_hook(decoded)
    return [decode_value(item) for item in cast("Iterable[Any]", value)] if isinstance(value, list) else value


CeleryJSON: TypeAlias = Annotated[Any, AfterValidator(encode_value)]
"""Any value that Celery can serialize as JSON, including decimals, UUIDs and dates.

The value is stored in Celery's encoding, which `call_task` decodes. A default of `...`
stands for the task's own default.
"""

ExtraArgs: TypeAlias = Annotated[list[CeleryJSON] | None, Extras.LISTED]
"""The `*args` of a Celery task."""
ExtraKwargs: TypeAlias = Annotated[dict[str, CeleryJSON] | None, Extras.NAMED]
"""The `**kwargs` of a Celery task, or the keywords that its class's `__call__` takes."""
