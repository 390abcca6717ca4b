"""Read the JSON that an operator enters in a form, the CLI, or the admin API.

A JSON parser rounds every fraction to a float. Here, a fraction stays a `Decimal` until
`keep_digits` has looked up the type that is declared for it.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from decimal import Decimal
from typing import Any, NamedTuple, TypeAlias, cast

from actorjobs import _codec as codec
from actorjobs._admin.operators.shapes import ANY, DECIMAL, Shape, build_schema
from actorjobs._codec.invalid_values import format_path
from actorjobs._jobs.definition import Definition
from actorjobs.errors import PayloadInvalid

Path: TypeAlias = tuple[str | int, ...]

_PROBE = "actorjobs-probe"


class _SuspectKey(NamedTuple):
    """A key that resembles an omitted field, in the object `members` at `path`."""

    key: str
    field: str
    members: dict[str, Any]
    path: Path


class Problem(NamedTuple):
    """The reason why one part of a value is invalid."""

    path: Path
    message: str


class EntryInvalid(PayloadInvalid):
    """An entered value is invalid. A form shows each problem under its field."""

    def __init__(self, *problems: Problem) -> None:
        super().__init__("; ".join(f"{format_path('payload', path)}: {message}" for path, message in problems))
        self.problems: Sequence[Problem] = problems


def parse_exact(text: str | bytes, *, what: str = "payload") -> Any:
    """Parse untrusted JSON like `codec.parse`, but with fractions as decimals."""
    codec.parse(text, what=what)
    return load_exact(text)


def load_exact(text: str | bytes) -> Any:
    """Load JSON that is known to be valid, with fractions as decimals."""
    try:
        return json.loads(text, parse_float=Decimal)
    except ArithmeticError:
        raise PayloadInvalid("The JSON contains a number whose exponent is out of range.") from None


def read_payload(definition: Definition, value: Any) -> Any:
    """Convert the result of `parse_exact` to a JSON payload for a job."""
    return keep_digits(value, Shape.from_schema(build_schema(definition.payload.codec)))


def read_typed_payload(definition: Definition, value: Any, *, by_name: bool = False) -> Any:
    """Read JSON that a person has written, as `read_payload` does. For `by_name`, see `TypeCodec.adopt`.

    Raises:
        EntryInvalid: The job would discard a key that is probably meant for an omitted field.
    """
    shape = Shape.from_schema(build_schema(definition.payload.codec))
    payload = keep_digits(value, shape)
    # Only validation knows which keys it reads, given aliases and validators. A key is unread if any value will do.
    suspects = {(suspect.key, suspect.field): suspect for suspect in _find_misspelled_keys(payload, shape, ())}
    for key, field, members, path in suspects.values():
        original, members[key] = members[key], {_PROBE: _PROBE}
        try:
            is_discarded = _PROBE not in definition.payload.encode(payload, by_name=by_name).text
        except PayloadInvalid:
            is_discarded = False
        members[key] = original
        if is_discarded:
            raise EntryInvalid(Problem((*path, key), f"This key would be discarded. Did you mean {field!r}?"))
    return payload


def _find_misspelled_keys(value: Any, shape: Shape, path: Path) -> Iterator[_SuspectKey]:
    if isinstance(value, list):
        for index, (item, item_shape) in enumerate(shape.pair_items(cast("Sequence[Any]", value))):
            yield from _find_misspelled_keys(item, item_shape, (*path, index))
    elif isinstance(value, dict):
        members = cast("dict[str, Any]", value)
        for key, field in shape.match_omitted_fields(members).items():
            yield _SuspectKey(key, field, members, path)
        for key, item in members.items():
            if isinstance(item, dict | list):
                yield from _find_misspelled_keys(item, shape.get_member(members, key), (*path, key))


def read_message(definition: Definition | None, name: str, value: Any) -> Any:
    """Convert the result of `parse_exact` to a JSON message for a job, which may be unknown."""
    return keep_digits(value, Shape.from_schema(build_schema(find_message_codec(definition, name))))


def find_message_codec(definition: Definition | None, name: str) -> codec.TypeCodec | None:
    """Return the codec of a message, if the job is known and declares its type."""
    return None if definition is None else definition.messages.get(name)


def keep_digits(value: Any, shape: Shape, path: Path = ()) -> Any:
    """Replace each fraction with a string if it is declared as a `Decimal`, and otherwise with a float.

    Raises:
        EntryInvalid: A float would round a number that may be a `Decimal`, or must be an integer.
    """
    if isinstance(value, dict):
        members = cast("dict[str, Any]", value)
        return members | {
            key: keep_digits(item, shape.get_member(members, key), (*path, key))
            for key, item in members.items()
            if isinstance(item, dict | list | Decimal)
        }
    if isinstance(value, list):
        items = shape.pair_items(cast("Sequence[Any]", value))
        return [keep_digits(item, item_shape, (*path, index)) for index, (item, item_shape) in enumerate(items)]
    if not isinstance(value, Decimal):
        return value
    if DECIMAL in shape.kinds and shape.kinds.isdisjoint({"string", "number", ANY}):
        return str(value)
    may_need_digits = DECIMAL in shape.kinds or shape.kinds == frozenset({"integer"})
    if may_need_digits and not _is_float(value):
        raise EntryInvalid(Problem(path, "This number would be rounded. To keep its digits, put it in quotes."))
    return float(value)


def round_fractions(value: Any) -> Any:
    """Replace each fraction with a float, as a JSON parser would."""
    return keep_digits(value, Shape.from_schema({}))


def _is_float(number: Decimal) -> bool:
    """Return `True` for a float as JSON encoders write it: in its shortest form, or with 17 digits."""
    rounded = float(number)
    return number == Decimal(repr(rounded)) or number == Decimal(f"{rounded:.17g}")
