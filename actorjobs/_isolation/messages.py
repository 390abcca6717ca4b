"""The wire format between a worker and a child process: length-prefixed JSON.

Pickle is not used, so a message cannot execute code.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Mapping
from functools import cache
from typing import Any, Final, TypeAlias, TypeVar, cast

import orjson
from pydantic import TypeAdapter

from actorjobs import errors
from actorjobs.errors import ActorJobsError

T = TypeVar("T")

Message: TypeAlias = dict[str, Any]
"""A JSON object whose `kind` key holds the kind of message."""

HEADER: Final = struct.Struct(">I")
MAX_MESSAGE_BYTES: Final = 256 * 1024 * 1024
"""The size limit for a message, which fits a page of runs with the highest `max_size`."""


class ProtocolError(Exception):  # This error never leaves the `_isolation` package.
    """The data is not a valid message."""


def pack(message: Mapping[str, Any]) -> bytes:
    """Serialize a message, using `repr` for values that JSON cannot represent."""
    body = orjson.dumps(message, default=repr, option=orjson.OPT_NON_STR_KEYS)
    return HEADER.pack(len(body)) + body


def read_size(header: bytes) -> int:
    """Return the size in bytes of the message that follows the header.

    Raises:
        ProtocolError: The message is too large.
    """
    (size,) = HEADER.unpack(header)
    if size > MAX_MESSAGE_BYTES:
        raise ProtocolError("Received an invalid message.")
    return int(size)


def unpack(body: bytes) -> Message:
    try:
        message: object = orjson.loads(body)
    except orjson.JSONDecodeError:
        raise ProtocolError("Received an invalid message.") from None
    if not isinstance(message, dict) or not isinstance(cast("Message", message).get("kind"), str):
        raise ProtocolError("Received an invalid message.")
    return cast("Message", message)


async def read(reader: asyncio.StreamReader) -> Message:
    """Read the next message.

    Raises:
        IncompleteReadError: The stream has ended.
        ProtocolError: The data is not a valid message.
    """
    size = read_size(await reader.readexactly(HEADER.size))
    return unpack(await reader.readexactly(size))


def to_json(value: Any) -> Any:
    """Convert a record, such as a `Run`, to a JSON value."""
    return _adapter(value.__class__).dump_python(value, mode="json")


def from_json(kind: type[T], value: Any) -> T:
    """Convert a JSON value back to a record."""
    decoded: T = _adapter(kind).validate_python(value)  # type: ignore[arg-type]
    return decoded


@cache
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def encode_error(error: BaseException) -> Message:
    """Serialize an error's nearest public class, its message, and its scalar attributes."""
    public = (kind for kind in type(error).__mro__ if kind.__module__ == errors.__name__)
    kind = next(public) if isinstance(error, ActorJobsError) else ActorJobsError
    if kind is ActorJobsError:
        return {"type": kind.__name__, "message": f"{type(error).__name__}: {error}", "attributes": {}}
    attributes = {name: value for name, value in vars(error).items() if isinstance(value, str | int | float)}
    return {"type": kind.__name__, "message": str(error), "attributes": attributes}


def decode_error(data: Mapping[str, Any]) -> Exception:
    """Rebuild an error without its constructor, whose parameters differ between classes."""
    kind: type[ActorJobsError] = getattr(errors, data["type"])
    error = kind.__new__(kind)
    error.args = (data["message"],)
    vars(error).update(data["attributes"])
    return error
