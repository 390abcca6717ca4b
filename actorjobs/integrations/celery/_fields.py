"""The types of parameters that jobs for Celery tasks may need."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum
from typing import Annotated, Any, TypeAlias

from pydantic import BeforeValidator
from pydantic_core import to_jsonable_python

from actorjobs._jobs.payloads import ParametersPayload


class Extras(Enum):
    """Marks the parameters for arguments that Celery's function does not name."""

    LISTED = "*args"
    NAMED = "**kwargs"


ModelFields: TypeAlias = Annotated[dict[str, Any], BeforeValidator(to_jsonable_python)]
"""The fields of a model as JSON. Unlike in a plain dict, decimals and dates may become text, because Celery's function
makes the model of them."""

ExtraArgs: TypeAlias = Annotated[list[Any] | None, Extras.LISTED]
"""The `*args` of Celery's function."""
ExtraKwargs: TypeAlias = Annotated[dict[str, Any] | None, Extras.NAMED]
"""The `**kwargs` of Celery's function, or what the `__call__` of its class takes."""


def merge_extras(
    payload: ParametersPayload, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """The arguments of a call, with those that the job does not name in the parameters for them."""
    marked = {mark: name for name, marks in payload.marks.items() for mark in marks if isinstance(mark, Extras)}
    if named := marked.get(Extras.NAMED):
        own = {*payload.fields} - {*marked.values()}  # a keyword may be called "args" or "kwargs"
        unknown = {name: value for name, value in kwargs.items() if name not in own}
        kwargs = {name: value for name, value in kwargs.items() if name in own} | {named: unknown}
    if listed := marked.get(Extras.LISTED):
        number = payload.fields.index(listed)
        kwargs = {**kwargs, listed: [*args[number:]]} if len(args) > number else kwargs
        args = args[:number]
    return args, kwargs
