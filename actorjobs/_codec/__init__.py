"""Converts payloads, results and errors to JSON text and back, and checks their size and content."""

from __future__ import annotations

from actorjobs._codec.error_info import (
    clip,
    decode_error,
    decode_frames,
    encode_error,
    forget_frames,
    linked,
    truncate_error,
)
from actorjobs._codec.fingerprint import error_group
from actorjobs._codec.json_text import TypeCodec, decode, each, encode, parse
from actorjobs._codec.size_limits import LIMITS, MAX_DEPTH, SizeLimits

__all__ = [
    "LIMITS",
    "MAX_DEPTH",
    "SizeLimits",
    "TypeCodec",
    "clip",
    "decode",
    "decode_error",
    "decode_frames",
    "each",
    "encode",
    "encode_error",
    "error_group",
    "forget_frames",
    "linked",
    "parse",
    "truncate_error",
]
