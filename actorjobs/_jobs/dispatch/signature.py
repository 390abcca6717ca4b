"""Job signatures, which hold the name, types, and options needed to dispatch a job."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any
from weakref import ref

import orjson

from actorjobs._codec import LIMITS, TypeCodec
from actorjobs._jobs.options.spec import (
    DEFAULT_PRIORITY,
    DEFAULT_QUEUE,
    envelope_fields,
)
from actorjobs._jobs.options.unique import Unique, check_latest_wins
from actorjobs._jobs.payloads import ModelPayload, ParametersPayload
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import Envelope, Outcome
from actorjobs._support.validation import set_fields
from actorjobs.errors import InvalidOption, ResultInvalid


class ValidationCache:
    """A cache of validated envelopes, so that dispatching does not validate them again.

    Each entry is a weak reference plus a digest of the content, because an envelope
    is frozen but its dictionaries are mutable.
    """

    def __init__(self) -> None:
        self._contents: dict[int, tuple[ref[Envelope], bytes]] = {}

    def add(self, envelope: Envelope) -> Envelope:
        """Remember a valid envelope, and return it."""
        key = id(envelope)
        self._contents[key] = (ref(envelope, lambda _: self._contents.pop(key, None)), _digest(envelope))
        return envelope

    def __contains__(self, envelope: Envelope) -> bool:
        """Return `True` if this exact object was added and has not changed since."""
        entry = self._contents.get(id(envelope))
        if entry is None or entry[0]() is not envelope:
            return False
        try:
            return entry[1] == _digest(envelope)
        except TypeError:  # The envelope was mutated to hold a non-JSON value.
            return False


def _digest(envelope: Envelope) -> bytes:
    """Hash the mutable fields of an envelope. Their JSON would hold on to a buffer of at least 4 kB."""
    fields = (envelope.payload, envelope.constructor_args, envelope.meta, envelope.retry, envelope.unique)
    return sha256(orjson.dumps(fields)).digest()


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class JobSignature:
    """The information needed to dispatch a job, even if another service implements it.

    Attributes:
        name: The job name.
        payload: The payload schema.
        result: The codec for the result type.
        declared: The validated run options that the job itself sets. A time limit is
            `None` if the job turns off the runtime's default.
        script: The handler's import path, or `None` for a `JobRef`.
        version: The current version of the payload format.
        max_size: The size limit for the payload and the result, in bytes of JSON.
        deadline: The time limit for a whole durable run, in seconds.
        code: A digest of the handler's code.
        is_redefined: Whether this process has defined the job with other code before.
        template: The envelope fields that all runs of the job share.
        returns_none: Whether `None` is a valid result.
        validated: The envelopes that this job has already validated.
    """

    name: str
    payload: ModelPayload | ParametersPayload = field(repr=False)
    result: TypeCodec = field(repr=False)
    declared: Mapping[str, Any] = field(default_factory=dict[str, Any], repr=False)
    script: str | None = None
    version: int = 1
    max_size: int = LIMITS.payload
    deadline: float | None = None
    code: int = field(default=0, repr=False)
    is_redefined: bool = field(default=False, repr=False)
    template: Mapping[str, Any] = field(init=False, repr=False)
    returns_none: bool = field(init=False, repr=False)
    validated: ValidationCache = field(init=False, repr=False, default_factory=ValidationCache)

    def __post_init__(self) -> None:
        template: dict[str, Any] = {"queue": DEFAULT_QUEUE, "priority": DEFAULT_PRIORITY}
        template.update(envelope_fields(self.declared))
        template["job"] = self.name
        template.pop("timeout", None)  # In an envelope, it would override the timeout of the deployed code.
        if self.script:
            template["script"] = self.script
        if self.version > 1:
            template["version"] = self.version
        self.payload.codec = self.payload.codec.with_limit(self.max_size)
        result = self.result.with_limit(self.max_size)
        set_fields(self, template=template, result=result, returns_none=_accepts_none(result))

    def check_latest_wins(self, rule: Unique | None, expires_in: float | None) -> None:
        """Raise `InvalidOption` if runs with these options could leave an older payload in effect."""
        check_latest_wins(rule, self.payload.fields, expires=expires_in is not None, is_chunked=False)

    def encode_result(self, value: object) -> AttemptResult:
        """Validate a result and serialize it.

        Args:
            value: The handler's return value.

        Returns:
            A success, whose value is encoded, or `None` if the result is `None`.

        Raises:
            ResultInvalid: The value does not match the result type or is too large.
        """
        if value is None and self.returns_none:
            return AttemptResult(outcome=Outcome.SUCCEEDED)
        value = self.result.conform(value)
        text = self.result.encode_plain(value)
        return AttemptResult(
            outcome=Outcome.SUCCEEDED, value=Encoded(text) if text else self.result.encode_result(value)
        )

    @property
    def hidden_fields(self) -> frozenset[str]:
        """The names of the fields to redact: secrets and fields with `repr=False`."""
        return self.payload.codec.hidden_fields | self.result.hidden_fields

    @property
    def has_secret_result(self) -> bool:
        """Whether the result type has fields to redact."""
        return bool(self.result.hidden_fields)

    def decode_result(self, result: Encoded) -> Any:
        """Convert a stored result to the result type.

        Args:
            result: The stored result.

        Raises:
            ResultInvalid: The value no longer matches the result type.
        """
        return None if result.text == "null" and self.returns_none else self.result.decode(result)


def result_codec(annotation: object, *, allow_untyped: bool = True) -> TypeCodec:
    """Return the JSON codec for a handler's return type."""
    return TypeCodec(annotation, what="result", error=ResultInvalid, limit=LIMITS.result, allow_untyped=allow_untyped)


def _accepts_none(result: TypeCodec) -> bool:
    try:
        return result.conform(None) is None
    except ResultInvalid:
        return False


def check_start(job: JobSignature, seconds: float) -> None:
    """Raise `InvalidOption` if a run that is due after `seconds` would miss the job's deadline."""
    if job.deadline is not None and seconds >= job.deadline:
        raise InvalidOption(
            f"Expected a run of {job.name} to be due within its deadline of {job.deadline:g} s, but it would be due "
            f"after {seconds:g} s. Choose an earlier time, or increase deadline=."
        )
