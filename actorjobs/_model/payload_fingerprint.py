"""The fingerprint that reveals when an idempotency key is reused with other arguments.

A fingerprint is the hash of the stored arguments. For a `ReceivedEnvelope`, a colon and
the digest of the body follow, because a stored payload can lack ignored fields, and can
include generated defaults.
"""

from __future__ import annotations

from enum import StrEnum
from hashlib import sha256

import orjson


class BodyFormat(StrEnum):
    """The first character of a body's digest. Only bodies of one format are comparable."""

    PRODUCER = "p"
    """A job message from a `Producer`, which sends defaults."""
    RAW = "r"
    """A job message from any other publisher."""
    REQUEST = "h"
    """An HTTP request or a command."""


def digest_body(body_format: BodyFormat, sent: object) -> str:
    """Return the `body_digest` of a `ReceivedEnvelope`."""
    return body_format + _hash(sent)[:24]


def build_fingerprint(arguments: object, body_digest: str | None) -> str:
    """Return the fingerprint of the stored arguments, and of the body if there was one."""
    stored = _hash(arguments)
    return stored if body_digest is None else f"{stored}:{body_digest}"


def is_same_payload(first: str, second: str) -> bool:
    """Compare two fingerprints, by what was sent if both came from similar messages."""
    first_stored, _, first_sent = first.partition(":")
    second_stored, _, second_sent = second.partition(":")
    return first_sent == second_sent if has_same_body_format(first, second) else first_stored == second_stored


def has_same_body_format(first: str, second: str) -> bool:
    """Return `True` if two fingerprints can be compared by what was sent."""
    first_sent = first.partition(":")[2]
    second_sent = second.partition(":")[2]
    if first_sent.startswith(BodyFormat.REQUEST):  # Different requests can still result in the same payload.
        return first_sent == second_sent
    return bool(first_sent) and first_sent[:1] == second_sent[:1]


def _hash(value: object) -> str:
    return sha256(orjson.dumps(value, option=orjson.OPT_SORT_KEYS)).hexdigest()
