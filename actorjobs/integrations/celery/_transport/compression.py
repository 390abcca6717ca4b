"""Unpacks compressed messages up to a limit. kombu would unpack each one as it arrives, however large it gets."""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module
from typing import Any, Final

from actorjobs._codec import LIMITS
from actorjobs.errors import PayloadInvalid

MOST_BYTES: Final = 8 * LIMITS.payload
"""A message has more than one payload: those of its links, too. And Celery's JSON is longer than ours."""
LZMA_MEMORY_BYTES: Final = 80 << 20
"""The header of such a message says how much memory to reserve. The highest preset takes 65 MiB."""

_ZSTD: Final = "compression.zstd" if sys.version_info >= (3, 14) else "backports.zstd"


def disable_decompression(channel: Any) -> Any:
    """Let the messages of this channel keep their body as it was published. Returns the channel."""
    channel.Message = _packed(channel.__class__.Message)
    return channel


@cache
def _packed(kind: Any) -> Any:
    class Packed(kind):  # type: ignore[misc]
        def __init__(self, *args: Any, **options: Any) -> None:
            self.errors = [None]  # kombu leaves the body of a message with errors alone
            kind.__init__(self, *args, **options)
            self.errors.clear()

        def serializable(self) -> Any:
            """As some transports put it back. They would leave out the header `compression`."""
            told: Any = kind.serializable(self)
            return told | {"headers": dict(self.headers)}

    return Packed


def unpacked(body: bytes | str, compression: object) -> bytes | str:
    """The body of a message with this header `compression`. `PayloadInvalid` if it has more than `MOST_BYTES` then, or
    cannot be unpacked up to a limit."""
    if not compression:
        return body
    name = str(compression)[:40]
    try:
        data, is_whole = _first_bytes(body.encode() if isinstance(body, str) else body, name, MOST_BYTES + 1)
    except PayloadInvalid:
        raise
    except Exception as error:  # each library has errors of its own
        raise PayloadInvalid(f"it cannot be unpacked as {name!r}: {type(error).__name__}: {error}") from None
    if len(data) > MOST_BYTES:
        raise PayloadInvalid(f"it unpacks to more than {MOST_BYTES >> 20} MiB: send an id instead of the data")
    if not is_whole:
        raise PayloadInvalid(f"it cannot be unpacked as {name!r}: its end is missing")
    return data


def _first_bytes(body: bytes, name: str, most: int) -> tuple[bytes, bool]:
    """About `most` bytes at the most, and whether these are all. The names are kombu's."""
    match name:
        case "application/x-gzip" | "gzip" | "zlib":
            unpacker = import_module("zlib").decompressobj()
        case "application/x-bz2" | "bzip2" | "bzip":
            unpacker = import_module("bz2").BZ2Decompressor()
        case "application/x-lzma" | "lzma" | "xz":
            unpacker = import_module("lzma").LZMADecompressor(memlimit=LZMA_MEMORY_BYTES)
        case "application/zstd" | "zstd" | "zstandard":
            unpacker = import_module(_ZSTD).ZstdDecompressor()
        case "application/x-brotli" | "brotli":
            unpacker = import_module("brotli").Decompressor()
            if not hasattr(unpacker, "can_accept_more_data"):
                raise PayloadInvalid("this release of brotli cannot unpack up to a limit: install brotli>=1.2")
            return unpacker.process(body, output_buffer_limit=most), unpacker.is_finished()
        case _:
            raise PayloadInvalid(f"{name!r} cannot be unpacked up to a limit: use gzip, bzip2, lzma, zstd or brotli")
    return unpacker.decompress(body, most), unpacker.eof
