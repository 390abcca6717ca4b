"""The messages between worker and child: JSON objects, each after its length. No pickle, so a message cannot run
code."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Mapping
from typing import Any, Final, TypeAlias, cast

import orjson

from actorjobs import errors
from actorjobs.errors import ActorJobsError

Message: TypeAlias = dict[str, Any]
"""`say` holds the kind of the message."""

HEADER: Final = struct.Struct(">I")
LARGEST_BYTES: Final = 16 * 1024 * 1024


class ProtocolError(Exception):  # never leaves this package
    """The data is not a valid message."""


def pack(message: Mapping[str, Any]) -> bytes:
    """The bytes of a message. Values that JSON does not know are written as their `repr`."""
    body = orjson.dumps(message, default=repr, option=orjson.OPT_NON_STR_KEYS)
    return HEADER.pack(len(body)) + body


def read_size(header: bytes) -> int:
    """The size of the message that follows. `ProtocolError` if it is too large."""
    (size,) = HEADER.unpack(header)
    if size > LARGEST_BYTES:
        raise ProtocolError("it sent an invalid message")
    return int(size)


def unpack(body: bytes) -> Message:
    try:
        message: object = orjson.loads(body)
    except orjson.JSONDecodeError:
        raise ProtocolError("it sent an invalid message") from None
    if not isinstance(message, dict) or not isinstance(cast("Message", message).get("say"), str):
        raise ProtocolError("it sent an invalid message")
    return cast("Message", message)


async def read(reader: asyncio.StreamReader) -> Message:
    """The next message. `IncompleteReadError` at the end, `ProtocolError` for invalid data."""
    size = read_size(await reader.readexactly(HEADER.size))
    return unpack(await reader.readexactly(size))


def encode_error(error: BaseException) -> Message:
    """An error as a message."""
    facts = {name: value for name, value in vars(error).items() if isinstance(value, str)}
    return {"type": type(error).__name__, "message": str(error), "facts": facts}


def decode_error(failure: Mapping[str, Any]) -> Exception:
    """The error from a message, with its own type if it is one of this library."""
    kind = getattr(errors, failure["type"], None)
    if isinstance(kind, type) and issubclass(kind, ActorJobsError):
        try:
            return kind(failure["message"], **failure["facts"])
        except TypeError:
            pass
    return ActorJobsError(f"{failure['type']}: {failure['message']}")
