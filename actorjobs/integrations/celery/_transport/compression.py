"""Decompress message bodies, with a size limit.

kombu would decompress every message on arrival, regardless of its size.
"""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from typing import Any, Final

from actorjobs._codec import MAX_SIZE
from actorjobs.errors import PayloadInvalid

MAX_BODY_BYTES: Final = 2 * MAX_SIZE
"""The size limit for a decompressed body.

A message also carries the payloads of its links, and Celery's JSON is less compact than
the actorjobs encoding.
"""
LZMA_MEMORY_BYTES: Final = 80 << 20
"""The memory limit for LZMA, whose header sets how much memory to allocate.

The highest preset needs 65 MiB.
"""

_ZSTD: Final = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"


def disable_decompression(channel: Any) -> Any:
    """Turn off automatic decompression on a channel and return the channel."""
    channel.Message = _raw_message_class(channel.__class__.Message)
    return channel


@cache
def _raw_message_class(base: Any) -> Any:
    class RawMessage(base):  # type: ignore[misc]
        def __init__(self, *args: Any, **options: Any) -> None:
            self.errors = [None]  # kombu does not decompress a message that has errors.
            base.__init__(self, *args, **options)
            self.errors.clear()

        def serializable(self) -> Any:
            """Serialize the message for requeuing, keeping its `compression` header."""
            fields: Any = base.serializable(self)
            return fields | {"headers": dict(self.headers)}

    return RawMessage


def decompress(body: bytes | str, compression: object) -> bytes | str:
    """Decompress a body according to its `compression` header.

    Raises:
        PayloadInvalid: The body is corrupt or too large, or its format cannot be
            decompressed with a size limit.
    """
    if not compression:
        return body
    name = str(compression)[:40]
    try:
        data, is_complete = _decompress_prefix(
            body.encode() if isinstance(body, str) else body, name, MAX_BODY_BYTES + 1
        )
    except PayloadInvalid:
        raise
    except Exception as error:  # Each library raises different exceptions.
        raise PayloadInvalid(f"Cannot decompress the message as {name!r}: {type(error).__name__}: {error}") from None
    if len(data) > MAX_BODY_BYTES:
        raise PayloadInvalid(
            f"The decompressed message exceeds {MAX_BODY_BYTES >> 20} MiB. Send an ID instead of the data."
        )
    if not is_complete:
        raise PayloadInvalid(f"Cannot decompress the message as {name!r}: the data is truncated.")
    return data


def _decompress_prefix(body: bytes, name: str, max_bytes: int) -> tuple[bytes, bool]:
    """Return up to about `max_bytes` of output, and whether the output is complete.

    `name` is one of kombu's names for a compression format.
    """
    match name:
        case "application/x-gzip" | "gzip" | "zlib":
            decompressor = import_module("zlib").decompressobj()
        case "application/x-bz2" | "bzip2" | "bzip":
            decompressor = import_module("bz2").BZ2Decompressor()
        case "application/x-lzma" | "lzma" | "xz":
            decompressor = import_module("lzma").LZMADecompressor(memlimit=LZMA_MEMORY_BYTES)
        case "application/zstd" | "zstd" | "zstandard":
            decompressor = import_module(_ZSTD).ZstdDecompressor()
        case "application/x-brotli" | "brotli":
            decompressor = import_module("brotli").Decompressor()
            if not hasattr(decompressor, "can_accept_more_data"):
                raise PayloadInvalid("The installed brotli cannot limit the output size. Install brotli>=1.2.")
            return decompressor.process(body, output_buffer_limit=max_bytes), decompressor.is_finished()
        case _:
            raise PayloadInvalid(
                f"Cannot decompress {name!r} with a size limit. Use gzip, bzip2, lzma, zstd or brotli."
            )
    return decompressor.decompress(body, max_bytes), decompressor.eof
