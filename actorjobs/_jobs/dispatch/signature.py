"""The part of a job that dispatching needs: its name, types and options."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import ref

import orjson

from actorjobs._codec import LIMITS, TypeCodec
from actorjobs._jobs.options.spec import (
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    envelope_fields,
)
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload, no_repr_fields
from actorjobs._model.run import Envelope
from actorjobs._support.validation import set_fields
from actorjobs.errors import ResultInvalid


class ValidationCache:
    """The envelopes that a job has validated, so that dispatching them does not validate them again.

    It holds weak references, each with a copy of the content: an envelope is frozen, its dicts are not.
    """

    def __init__(self) -> None:
        self._contents: dict[int, tuple[ref[Envelope], bytes]] = {}

    def add(self, envelope: Envelope) -> Envelope:
        """Remember a valid envelope, and return it."""
        key = id(envelope)
        self._contents[key] = (ref(envelope, partial(self._remove, key)), _content_of(envelope))
        return envelope

    def __contains__(self, envelope: Envelope) -> bool:
        """Whether this very envelope, not a copy, was added and has not changed since."""
        known = self._contents.get(id(envelope))
        if known is None or known[0]() is not envelope:
            return False
        try:
            return known[1] == _content_of(envelope)
        except TypeError:  # a value that is not JSON was put into it
            return False

    def _remove(self, key: int, _reference: Any) -> None:
        self._contents.pop(key, None)


def _content_of(envelope: Envelope) -> bytes:
    """The parts that can change."""
    return orjson.dumps((envelope.payload, envelope.constructor_args, envelope.meta, envelope.retry, envelope.unique))


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class JobSignature:
    """What is needed to dispatch a job, even one that another service performs.

    `declared` holds the checked options that the job itself sets; `template` the envelope fields that all its runs
    share.
    """

    name: str
    payload: ModelPayload | ParametersPayload = field(repr=False)
    result: TypeCodec = field(repr=False)
    declared: Mapping[str, Any] = field(default_factory=dict[str, Any], repr=False)
    script: str | None = None
    version: int = 1
    template: Mapping[str, Any] = field(init=False, repr=False)
    returns_none: bool = field(init=False, repr=False)
    validated: ValidationCache = field(init=False, repr=False, default_factory=ValidationCache)

    def __post_init__(self) -> None:
        template = {"queue": DEFAULT_QUEUE, "priority": DEFAULT_PRIORITY, **envelope_fields(self.declared)}
        template["job"] = self.name
        if self.script:
            template["script"] = self.script
        if self.version > 1:
            template["version"] = self.version
        set_fields(self, template=template, returns_none=_accepts_none(self.result))

    def encode_result(self, value: object) -> str | None:
        """The JSON text of a result, None for None. `ResultInvalid` if it is not of the declared type."""
        if value is None and self.returns_none:
            return None
        return self.result.encode(self.result.conform(value))[1]

    @property
    def hidden_fields(self) -> frozenset[str]:
        """The names of fields that nobody may be shown: secrets, and those marked with `Field(repr=False)`."""
        unprinted = no_repr_fields(self.payload.codec.annotation) | no_repr_fields(self.result.annotation)
        return self.payload.codec.secret_names | self.result.secret_names | unprinted

    def decode_result(self, json_value: Any) -> Any:
        """The typed result of a stored JSON value. `ResultInvalid` if it no longer fits."""
        return None if json_value is None and self.returns_none else self.result.decode(orjson.dumps(json_value))


def result_codec(annotation: object, *, allow_untyped: bool = True) -> TypeCodec:
    """Converts results to JSON and back, as the handler's declared return type."""
    return TypeCodec(annotation, what="result", error=ResultInvalid, limit=LIMITS.result, allow_untyped=allow_untyped)


def _accepts_none(result: TypeCodec) -> bool:
    try:
        return result.conform(None) is None
    except ResultInvalid:
        return False
