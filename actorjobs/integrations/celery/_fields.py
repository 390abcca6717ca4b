"""Parameter types for jobs that wrap Celery tasks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Annotated, Any, TypeAlias

from pydantic import BeforeValidator
from pydantic_core import to_jsonable_python

from actorjobs._jobs.payloads import ParametersPayload


class Extras(Enum):
    """Markers for the job parameters that collect `*args` and `**kwargs`."""

    LISTED = "*args"
    NAMED = "**kwargs"


ModelFields: TypeAlias = Annotated[dict[str, Any], BeforeValidator(to_jsonable_python)]
"""The fields of a model, as JSON.

Unlike in a plain dict, decimals and dates may be converted to strings, because the
Celery task rebuilds the model from the fields.
"""

ExtraArgs: TypeAlias = Annotated[list[Any] | None, Extras.LISTED]
"""The `*args` of a Celery task."""
ExtraKwargs: TypeAlias = Annotated[dict[str, Any] | None, Extras.NAMED]
"""The `**kwargs` of a Celery task, or the keywords that its class's `__call__` takes."""


def merge_extras(
    payload: ParametersPayload, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Move undeclared arguments into the `ExtraArgs` and `ExtraKwargs` parameters."""
    marked = {
        marker: name
        for name, markers in payload.field_metadata.items()
        for marker in markers
        if isinstance(marker, Extras)
    }
    if named := marked.get(Extras.NAMED):
        declared = set(payload.fields) - set(marked.values())  # A keyword may be named "args" or "kwargs".
        unknown = {name: value for name, value in kwargs.items() if name not in declared}
        kwargs = {name: value for name, value in kwargs.items() if name in declared} | {named: unknown}
    if listed := marked.get(Extras.LISTED):
        number = payload.fields.index(listed)
        kwargs = {**kwargs, listed: [*args[number:]]} if len(args) > number else kwargs
        args = args[:number]
    return args, kwargs
