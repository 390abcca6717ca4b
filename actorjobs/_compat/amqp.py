"""The internals of aiormq and pamqp.

Importing this module replaces some of pamqp's decoders, because the driver has no hook
for undecodable properties or for the channel limit. The replacements apply only where
`is_own_connection` or `channel_max` is set.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable
from contextvars import ContextVar
from datetime import UTC, datetime
from typing import TypeVar

from pamqp import decode
from pamqp.commands import Basic, Connection
from pamqp.header import ContentHeader

T = TypeVar("T")


class UnreadableProperties(Basic.Properties):
    """The empty stand-in for message properties that the driver cannot decode."""


is_own_connection: ContextVar[bool] = ContextVar("actorjobs_amqp", default=False)
channel_max: ContextVar[int | None] = ContextVar("actorjobs_channel_max", default=None)
"""The channel limit to negotiate for a new connection."""
_unmarshal_header = ContentHeader.unmarshal
_unmarshal_tune = Connection.Tune.unmarshal


def _unmarshal_tune_with_limit(self: Connection.Tune, data: bytes) -> None:
    """Lower the broker's channel limit, which the driver sends back as its own."""
    _unmarshal_tune(self, data)
    if limit := channel_max.get():
        self.channel_max = min(limit, self.channel_max or limit)  # 0 means unlimited.


def _unmarshal_header_leniently(self: ContentHeader, data: bytes) -> None:
    """Decode a message's properties, without failing on this library's connections.

    RabbitMQ delivers some properties that the driver cannot represent. The driver then
    closes the connection, and the redelivered message would stall the queue forever.
    """
    try:
        _unmarshal_header(self, data)
    except Exception:
        if not is_own_connection.get():
            raise
        self.properties = UnreadableProperties()


def _with_fallback(decoder: Callable[[bytes], T], fallback: Callable[[bytes], T]) -> Callable[[bytes], T]:
    """Extend one of the driver's field decoders, on this library's connections only."""

    def decode_field(data: bytes) -> T:
        try:
            return decoder(data)
        except (ValueError, OverflowError, OSError):
            if not is_own_connection.get():
                raise
            return fallback(data)

    return decode_field


def _decode_binary_string(data: bytes) -> tuple[int, str]:
    """Decode a routing key or an ID that is not UTF-8."""
    return data[0] + 1, data[1 : data[0] + 1].decode(errors="backslashreplace")


def _decode_precise_timestamp(data: bytes) -> tuple[int, datetime]:
    """Decode a timestamp in microseconds or nanoseconds."""
    value = int.from_bytes(data[:8])
    while value >= 2**32:
        value //= 1000
    return 8, datetime.fromtimestamp(value, UTC)


decode.METHODS["shortstr"] = _with_fallback(decode.short_str, _decode_binary_string)
decode.METHODS["timestamp"] = decode.TABLE_MAPPING[b"T"] = _with_fallback(decode.timestamp, _decode_precise_timestamp)
ContentHeader.unmarshal = _unmarshal_header_leniently  # type: ignore[method-assign]
Connection.Tune.unmarshal = _unmarshal_tune_with_limit  # type: ignore[assignment, method-assign]


def find_close_frame(error: BaseException) -> Connection.Close | None:
    """Recover RabbitMQ's reply from the traceback, because the driver's error omits it."""
    values = (value for frame, _ in traceback.walk_tb(error.__traceback__) for value in frame.f_locals.values())
    return next((value for value in values if isinstance(value, Connection.Close)), None)
