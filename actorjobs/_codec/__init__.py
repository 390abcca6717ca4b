"""JSON encoding, validation, and size limits for payloads, results, and errors."""

from __future__ import annotations

from actorjobs._codec.error_info import (
    clear_frames,
    clip,
    decode_error,
    decode_frames,
    encode_error,
    truncate_error,
    walk_exceptions,
)
from actorjobs._codec.fingerprint import error_group
from actorjobs._codec.json_text import TypeCodec, decode, encode, encode_each, parse
from actorjobs._codec.size_limits import LIMITS, MAX_DEPTH, MAX_SIZE, SizeLimits

__all__ = [
    "LIMITS",
    "MAX_DEPTH",
    "MAX_SIZE",
    "SizeLimits",
    "TypeCodec",
    "clear_frames",
    "clip",
    "decode",
    "decode_error",
    "decode_frames",
    "encode",
    "encode_each",
    "encode_error",
    "error_group",
    "parse",
    "truncate_error",
    "walk_exceptions",
]
