"""Keep the details of a value that its JSON lacks: unset fields and the names of time zones.

`UnsetFields` is the record of both. A payload stores it as `unset_fields`. A result, a
step result, or a message stores it as `details`, after a checksum of the record and the
JSON. A previous release may rewrite such a value without its details, which the checksum
then invalidates. The checksum could confirm a guess at the value, so details are
encrypted and redacted with their value.
"""

from __future__ import annotations

from typing import Any, TypeVar

import orjson

from actorjobs._codec.fields_set import record_unset, restore_unset
from actorjobs._codec.invalid_values import is_trivially_valid
from actorjobs._codec.json_text import TypeCodec
from actorjobs._codec.time_zones import find_zones, restore_zones
from actorjobs._model.unset_fields import UnsetFields
from actorjobs._model.zone_names import compute_checksum

T = TypeVar("T")


def build_record(
    codec: TypeCodec,
    value: object,
    written: object,
    text: str,
    *,
    raw: object = None,
    edited: UnsetFields | None = None,
) -> UnsetFields | None:
    """Return the record of an encoded value, if it needs one. See `record_unset` for the arguments."""
    is_untyped = codec.allows_untyped and not is_trivially_valid(value, plain_only=True)
    record = None
    if codec.has_model_defaults or is_untyped:
        record = record_unset(value, written, text, raw=raw, edited=edited)
    if codec.has_datetimes or is_untyped:
        zones = {} if edited is None else edited.find_unchanged_zones(written)
        zones |= find_zones(raw, written) | find_zones(value, written)
        record = UnsetFields.add_zones(record, zones, written, text)
    return record


def apply_record(value: T, record: UnsetFields) -> T:
    """Return a value that has just been decoded, as it was sent. It may be changed in place.

    Raises:
        PayloadInvalid: The bitmap is malformed, or has more bits than the JSON has keys.
    """
    written = orjson.loads(record.payload_json)
    restore_unset(value, record, written)
    restored: T = restore_zones(value, written, record.read_zones(written))
    return restored


def encode_with_details(codec: TypeCodec, value: object) -> tuple[str, str | None]:
    """Return the JSON text of a result or a message, and its details if it has any."""
    written, text = codec.encode(value)
    record = build_record(codec, value, written, text)
    return text, None if record is None else f"{_sign(record, written)}.{record}"


def read_details(details: object, text: str | None) -> UnsetFields | None:
    """Return the record in stored details, unless they are corrupt, encrypted, or for another value."""
    if not isinstance(details, str) or text is None:
        return None
    checksum, _, record = details.partition(".")
    return UnsetFields.bind(record, text) if checksum == _sign(record, orjson.loads(text)) else None


def restore_details(value: T, text: str | None, details: str | None) -> T:
    """Return a result or a message that has just been decoded from `text`, as it was sent."""
    record = read_details(details, text)
    return value if record is None else apply_record(value, record)


def _sign(record: str, written: Any) -> str:
    return f"{compute_checksum([record, written]):08x}"
