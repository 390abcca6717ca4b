"""JSON text: writes it for the store, and reads it from the store and from outside. `TypeCodec` does it for the values
of a type, with pydantic."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, NoReturn, TypeAlias, TypeVar

import orjson
from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic.errors import PydanticInvalidForJsonSchema
from pydantic_core import PydanticSerializationError

from actorjobs._codec.invalid_values import EXACT_INTEGERS, find_invalid, format_key, format_path, is_trivially_valid
from actorjobs._codec.round_trip import RoundTripRisk, find_change
from actorjobs._codec.secret_fields import secret_fields
from actorjobs._codec.size_limits import LIMITS, MAX_DEPTH
from actorjobs._codec.validation_errors import explain
from actorjobs.errors import ActorJobsError, InvalidOption, PayloadInvalid, ResultInvalid

T = TypeVar("T")
ErrorClass: TypeAlias = type[PayloadInvalid] | type[ResultInvalid] | type[InvalidOption]
"""The exception class for invalid values: it depends on what is encoded."""


def encode(
    value: object, *, what: str = "payload", limit: int = LIMITS.payload, error: ErrorClass = PayloadInvalid
) -> str:
    """The JSON text of `value`, at most `limit` bytes. Raises `error` with the path of what cannot be stored.

    Besides JSON's own types it writes dates, times and UUIDs as RFC strings, enums as their values, and dataclasses and
    pydantic models as objects. It refuses what would be changed or lost: NaN, infinity, integers of more than 64 bits,
    NUL characters, lone surrogates, keys that are not strings, sets, bytes, decimals, cycles and more than 32 levels.
    """
    try:
        raw = orjson.dumps(value, default=_write_model)
    except (TypeError, ValueError, RecursionError):
        _refuse(value, what, error)
    _check(raw, value, what=what, limit=limit, error=error)
    return raw.decode()


def decode(text: str | bytes) -> Any:
    """The value of JSON text that `encode` wrote. `PayloadInvalid` if it is not JSON."""
    try:
        return orjson.loads(text)
    except orjson.JSONDecodeError as failure:
        raise PayloadInvalid(f"stored JSON cannot be read: {failure.msg}") from None


def parse(
    text: str | bytes, *, what: str = "payload", limit: int = LIMITS.payload, error: ErrorClass = PayloadInvalid
) -> Any:
    """The value of JSON text from outside, such as a file or the command line. Raises `error` if it is invalid.

    Accepts RFC 8259 in UTF-8 without a byte order mark. Also refuses what parsers read differently or databases cannot
    store: duplicate keys, NaN, numbers out of range, NUL characters, more than `limit` bytes or 32 levels.
    """
    raw = _as_bytes(text, what, error)
    if len(raw) > limit:
        raise _too_large(raw, what, limit, error)
    try:
        value = orjson.loads(raw)
    except orjson.JSONDecodeError as failure:
        raise error(f"{what} is not JSON: {failure.msg} at line {failure.lineno}, column {failure.colno}") from None
    _check(raw, value, what=what, limit=limit, error=error)
    # orjson turns large integers into floats and accepts duplicate keys. The parser of `json` can refuse both.
    try:
        return json.loads(raw, object_pairs_hook=_unique, parse_int=_exact_int)
    except _Ambiguous as failure:
        raise error(f"{what} {failure}") from None


def encode_each(encode: Callable[[T], str], values: Sequence[T]) -> list[str]:
    """The JSON text of each value. The message of an error begins with the index of the bad one."""
    texts: list[str] = []
    for index, value in enumerate(values):
        try:
            texts.append(encode(value))
        except ActorJobsError as error:
            raise type(error)(f"payload {index}: {error}") from None
    return texts


def _check(raw: bytes, value: object, *, what: str, limit: int, error: ErrorClass) -> None:
    """Refuse what orjson writes without an error: too much text, too many levels, `null` for NaN, NUL characters.

    `value` is searched only if the text may contain one of these, so that the check is cheap.
    """
    if len(raw) > limit:
        raise _too_large(raw, what, limit, error)
    has_nul = b"\\u0000" in raw
    may_be_invalid = b"null" in raw or raw.count(b"[") + raw.count(b"{") > MAX_DEPTH
    if has_nul or (may_be_invalid and not is_trivially_valid(value)):
        _refuse_invalid(value, what, error)


def _refuse(
    value: object,
    what: str,
    error: ErrorClass,
    *,
    with_pydantic: bool = False,
    reason: str = "cannot be written as JSON",
) -> NoReturn:
    """Raise `error` for a value that could not be written; with `reason` if no part of it is to blame."""
    _refuse_invalid(value, what, error, with_pydantic=with_pydantic)
    raise error(f"{what} {reason}") from None


def _refuse_invalid(value: object, what: str, error: ErrorClass, *, with_pydantic: bool = False) -> None:
    """Raise `error` if a part of the value cannot be stored as JSON."""
    invalid = find_invalid(value, with_pydantic=with_pydantic)
    if invalid is not None:
        raise error(f"{format_path(what, invalid.path)} {invalid.reason}") from None


def _too_large(raw: bytes, what: str, limit: int, error: ErrorClass) -> Exception:
    return error(
        f"{what} takes {len(raw):,} bytes as JSON, but at most {limit:,} are allowed: "
        "store the data elsewhere and pass a reference to it"
    )


def _write_model(value: object) -> object:
    if isinstance(value, BaseModel):
        return value.model_dump(mode="json", by_alias=False, round_trip=True, warnings=False)
    raise TypeError


def _as_bytes(text: str | bytes, what: str, error: ErrorClass) -> bytes:
    try:
        return text.encode() if isinstance(text, str) else text
    except UnicodeEncodeError:
        raise error(f"{what} holds a lone surrogate, which is not valid Unicode") from None


class _Ambiguous(Exception):  # caught in `parse`
    """Parsers read this text differently."""


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) < len(pairs):
        twice = Counter(key for key, _ in pairs).most_common(1)[0][0]
        raise _Ambiguous(f"has the key {format_key(twice)} twice in one object")
    return result


def _exact_int(digits: str) -> int:
    if len(digits) > 20 or int(digits) not in EXACT_INTEGERS:
        raise _Ambiguous("holds an integer of more than 64 bits; use a string")
    return int(digits)


_DOUBTFUL = (b"null", b"\\u0000", b"***")
"""What may stand for NaN, for a NUL character or for a secret."""


class TypeCodec:
    """Converts the values of one type to JSON and back.

    Stored JSON has field names, never aliases; `adopt` reads JSON from outside with the aliases of the model. `encode`
    reads its own text back once, and rejects a value that would not arrive as it was sent.
    """

    def __init__(
        self,
        annotation: object,
        *,
        what: str,
        error: ErrorClass = PayloadInvalid,
        limit: int = LIMITS.payload,
        allow_untyped: bool = False,
    ) -> None:
        """Create a codec. With `allow_untyped`, values of undeclared type may arrive as plain JSON.

        Raises:
            InvalidOption: Pydantic cannot write the type, or would write its secrets as asterisks.
        """
        self._what, self._error, self._limit = what, error, limit
        self.annotation = annotation
        self._is_any = annotation is Any or annotation is object
        adapter = _adapter_of(annotation, what)
        self._dump = adapter.serializer.to_python
        self._validator = adapter.validator
        self._may_change = RoundTripRisk(adapter.core_schema)
        self._allow_untyped = allow_untyped and self._may_change.has_untyped_parts
        self.secret_names = _secret_names(adapter, what)
        """The names of fields that hold secrets, at any depth. "" if the whole value is one."""

    def encode(self, value: object) -> tuple[Any, str]:
        """An instance of the type as a JSON value and as JSON text."""
        if self._is_any:
            text = encode(value, what=self._what, limit=self._limit, error=self._error)
            written = orjson.loads(text)
            self._check_unchanged(value, written)
            return written, text
        try:
            written = self._dump(value, mode="json", by_alias=False, round_trip=True, warnings=False)
            raw = orjson.dumps(written)
        except Exception as failure:  # serializers are user code and may raise anything
            _refuse(value, self._what, self._error, with_pydantic=True, reason=_reason_of(failure))
        _check(raw, written, what=self._what, limit=self._limit, error=self._error)
        if b"null" in raw and not is_trivially_valid(value):  # in a field of type Any pydantic writes None for NaN
            _refuse_invalid(value, self._what, self._error, with_pydantic=True)
        received = self.decode(raw)
        if self.secret_names and b"**********" in raw:
            raise self._error(
                f"{self._what} has a secret that is written as asterisks: its serializer must write the real value"
            )
        if self._may_change:
            self._check_unchanged(value, received)
        return written, raw.decode()

    def _check_unchanged(self, sent: object, received: object) -> None:
        change = find_change(sent, received, allow_untyped=self._allow_untyped)
        if change is not None:
            raise self._error(f"{format_path(self._what, change.path)} {change.reason}")

    def encode_many(self, values: Sequence[object]) -> Sequence[str]:
        """The JSON texts of many instances of the type, with one call of pydantic for all of them. The error of a bad
        one names its index."""
        with suppress(Exception):  # whatever it is, it comes again for the one that is to blame
            written = self._many.serializer.to_python(
                values, mode="json", by_alias=False, round_trip=True, warnings=False
            )
            raws = [*map(orjson.dumps, written)]
            whole = b"[%b]" % b",".join(raws)
            if not (any(map(self._is_big, raws)) or any(mark in whole for mark in _DOUBTFUL)):
                received = self._many.validator.validate_json(whole, by_alias=False, by_name=True)
                if self._may_change:
                    self._check_unchanged(list(values), received)
                return [raw.decode() for raw in raws]
        return encode_each(lambda value: self.encode(value)[1], values)

    @cached_property
    def _many(self) -> TypeAdapter[Any]:
        generic: Any = list
        return _adapter_of(generic[self.annotation], self._what)

    def _is_big(self, raw: bytes) -> bool:
        """Whether it is too long, or may have too many levels."""
        return len(raw) > self._limit or raw.count(b"[") + raw.count(b"{") > MAX_DEPTH

    def decode(self, text: str | bytes, *, by_alias: bool | None = False, by_name: bool | None = True) -> Any:
        """The instance that `encode` wrote."""
        try:
            return self._validator.validate_json(text, by_alias=by_alias, by_name=by_name)
        except Exception as failure:  # validators are user code and may raise anything
            raise self._refused(failure) from None

    def conform(self, value: object) -> Any:
        """`value` as an instance of the type, converted as pydantic does."""
        try:
            return self._validator.validate_python(value)
        except Exception as failure:  # validators are user code and may raise anything
            raise self._refused(failure) from None

    def adopt(self, value: object) -> Any:
        """An instance from a JSON value from outside, read with the aliases and strictness of the model."""
        text = encode(value, what=self._what, limit=self._limit, error=self._error)
        return self.decode(text, by_alias=None, by_name=None)

    def json_schema(self) -> dict[str, Any]:
        """The JSON Schema of what is stored. Empty if pydantic cannot describe the type."""
        try:
            return _adapter_of(self.annotation, self._what).json_schema(by_alias=False)
        except PydanticInvalidForJsonSchema:
            return {}

    def _refused(self, failure: Exception) -> Exception:
        if isinstance(failure, ValidationError):
            return self._error(explain(failure, self._what))
        return self._error(f"{self._what}: a validator raised {type(failure).__name__}")


def _adapter_of(annotation: Any, what: str) -> TypeAdapter[Any]:
    try:
        adapter: TypeAdapter[Any] = TypeAdapter(annotation)
        if not adapter.pydantic_complete:
            adapter.rebuild(raise_errors=True)
    except Exception as failure:  # pydantic has several error classes, and a type may build its own schema
        reason = (str(failure) or type(failure).__name__).splitlines()[0]
        raise InvalidOption(f"{what}: this type cannot become JSON: {reason}") from None
    return adapter


def _secret_names(adapter: TypeAdapter[Any], what: str) -> frozenset[str]:
    """The secrets that a serializer of the user writes. `InvalidOption` if pydantic would write one as asterisks."""
    for path in secret_fields(adapter, exposed_only=True):
        raise InvalidOption(
            f"{format_path(what, path)} is a secret, which pydantic writes as asterisks: pass a reference to the secret, "
            "or add a serializer that writes the real value (the store then holds it in plain text)"
        )
    return frozenset(str(path[-1]) if path else "" for path in secret_fields(adapter, exposed_only=False))


def _reason_of(failure: Exception) -> str:
    if isinstance(failure, UnicodeDecodeError):
        return "holds bytes that are not UTF-8: use Base64Bytes"
    if isinstance(failure, PydanticSerializationError):
        return "cannot be written as JSON by its serializer"
    return f"cannot be written as JSON ({type(failure).__name__})"
