"""Complete a chain link's payload with a result, which another release may have returned.

A job's version covers its result. A result from the version that the chain was dispatched
with therefore fits the link as stored, and is upcast with it. Otherwise, only the older
part of the payload is upcast.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn, Self, cast

import orjson

from actorjobs._codec import decode, encode
from actorjobs._jobs.definition import Definition
from actorjobs.errors import PayloadInvalid


def merge_result(payload: str, input_fields: Sequence[str] | str, result: str | None) -> str:
    """Return a payload merged with the previous link's result. All are JSON text.

    `input_fields` selects what is merged:
    - A string: that field receives the whole result.
    - An empty list: the result replaces the payload.
    - A list of names: those fields are copied from the result. A result that is not an
      object goes into the first field, unless that field's name is "". If the first
      name has the prefix "*", a result that is an object without that field also goes
      into the first field.

    Fields that are already in the payload take precedence.
    """
    if not input_fields:
        return result or "null"
    value: Any = orjson.loads(result or "null")
    if isinstance(input_fields, str):
        taken = {input_fields: value}
    else:
        first = input_fields[0].removeprefix("*")
        fields: dict[str, Any] = {first: value}
        if isinstance(value, dict | None):
            fields = cast("dict[str, Any]", value or {})
        if value is not None and input_fields[0] != first and first not in fields:
            fields = {first: value}
        taken = {name: fields[name] for name in (first, *input_fields[1:]) if name and name in fields}
    return orjson.dumps(taken | (orjson.loads(payload) or {})).decode()


class _Absent:
    """A placeholder for a field that is not being upcast.

    Whatever an upcast derives from it is absent too, and a decision based on it fails.
    """

    def _derive(self, *_args: object, **_kwargs: object) -> Self:
        return self

    def _fail(self, *_args: object) -> NoReturn:
        raise TypeError

    __getattr__ = __getitem__ = __call__ = __round__ = __neg__ = __truediv__ = __floordiv__ = _derive
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = _derive
    __bool__ = __eq__ = __hash__ = __iter__ = __repr__ = _fail


class _PartialPayload(dict[str, Any]):
    """A payload that returns a placeholder instead of raising `KeyError`."""

    def __missing__(self, name: str) -> _Absent:
        return _Absent()

    def pop(self, name: str, default: Any = _Absent(), /) -> Any:  # noqa: B008  # The placeholder has no state.
        return super().pop(name, default)


def upcast_fields(job: Definition, fields: Any, version: int, absent: Sequence[str] = ()) -> dict[str, Any]:
    """Return the upcast form of some of a payload's fields, without what depends on others.

    Raises:
        PayloadInvalid: The upcast needs the other fields, or `version` is too new.
    """
    if version <= job.version:
        with suppress(Exception):  # User code can raise anything, and its message could expose the payload.
            if version == job.version or job.upcast is None or not fields:
                return dict(fields)
            upcast = job.upcast(_PartialPayload(dict.fromkeys(absent, _Absent()) | decode(encode(fields))), version)
            return dict(decode(encode({name: value for name, value in upcast.items() if type(value) is not _Absent})))
    raise PayloadInvalid(f"a part of the payload cannot be upcast from version {version} without the rest")


@dataclass(frozen=True, slots=True)
class LinkInput:
    """A link's stored payload and the result that completes it, both as JSON text."""

    payload: str
    version: int
    input_fields: Sequence[str] | str
    result: str | None

    def merge(self) -> tuple[str, int]:
        """Return the complete payload and its version, if the result has the link's version."""
        return merge_result(self.payload, self.input_fields, self.result), self.version

    def merge_by_shape(self, job: Definition) -> tuple[str, int]:
        """Merge like `merge`, unless the result is valid only in the job's current version."""
        merged = self.merge()
        if not _is_valid(job, *merged):
            with suppress(PayloadInvalid):
                if _is_valid(job, *(newer := self.merge_newer(job))):
                    return newer
        return merged

    def is_ambiguous(self, job: Definition) -> bool:
        """Return `True` if the upcast changes a result that is also valid without it."""
        if job.upcast is not None:
            with suppress(Exception):  # One of the two readings is invalid.
                text, _ = self.merge()
                unchanged = decode(text)
                upcast = job.upcast(decode(text), self.version)
                if text.startswith("{"):
                    taken = (unchanged.keys() & upcast.keys()).difference(decode(self.payload) or ())
                    unchanged = upcast | {name: unchanged[name] for name in taken}
                readings = [job.decode_payload(encode(payload)) for payload in (upcast, unchanged)]
                return bool(upcast != unchanged and readings[0] != readings[1])
        return False

    def merge_newer(self, job: Definition) -> tuple[str, int]:
        """Return the payload and its version, if the result has the job's current version.

        Raises:
            PayloadInvalid: The link's own fields cannot be upcast separately.
        """
        if not self.input_fields or job.payload.fields is None:
            return self.merge()[0], job.version
        names = [self.input_fields] if isinstance(self.input_fields, str) else self.input_fields
        absent = [name.removeprefix("*") for name in names if name]
        stored: dict[str, Any] = decode(self.payload) or {}
        upcast = upcast_fields(job, stored, self.version, absent)
        # Without a renamed field, a new name is a default for old payloads, which the result overrides.
        has_rename = not stored.keys() <= upcast.keys()
        bound = {name: value for name, value in upcast.items() if name in stored or (has_rename and name not in absent)}
        result = decode(self.result or "null")
        for name in bound.keys() - stored.keys():
            if isinstance(result, dict) and name in result and result[name] != bound[name]:
                raise PayloadInvalid(f"the upcast and the result have different values for {name!r}")
        missing = job.payload.partial.list_missing(bound) or ("",)
        fields = missing[0].removeprefix("*") if isinstance(self.input_fields, str) else missing
        return orjson.dumps(upcast | decode(merge_result(encode(bound), fields, self.result))).decode(), job.version

    def merge_older(self, job: Definition, version: int) -> tuple[str, int]:
        """Return the payload and its version, if the result has an older `version` than the link.

        Raises:
            PayloadInvalid: The result cannot be upcast separately.
        """
        if not self.input_fields:
            return self.merge()[0], version
        taken = decode(merge_result("{}", self.input_fields, self.result))
        result = decode(self.result or "null")
        has_fields = isinstance(result, dict) and result not in taken.values()
        bound: dict[str, Any] = decode(self.payload) or {}
        upcast = upcast_fields(job, result if has_fields else taken, version, list(bound))
        known = {name: value for name, value in upcast.items() if name in (job.payload.fields or upcast)}
        return orjson.dumps(known | bound).decode(), self.version


def _is_valid(job: Definition, payload: str, version: int) -> bool:
    with suppress(Exception):  # A validator can raise anything.
        job.decode_payload(payload, version=version)
        return True
    return False
