"""The record of which datetimes in a JSON value had which `ZoneInfo`, as JSON has only offsets.

The record maps the name of each zone to the gaps between the positions of its datetimes
in `walk_nodes`, so it contains no keys or values. It starts with a checksum of those
datetimes, and is ignored if they were changed without it. The text is compressed JSON
in base64.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise
from typing import Any, Final, TypeAlias

import orjson

Path: TypeAlias = tuple[str | int, ...]
ZonesByPath: TypeAlias = Mapping[Path, str]
"""The names of time zones, by the path of their datetimes."""

AS_KEY: Final = -1
"""The last part of a path that leads to the key of an object's member, instead of its value."""

_MAX_NAMES_BYTES: Final = 64 * 1024


def encode_zones(zones: ZonesByPath, value: Any) -> str:
    """Return the record for a JSON value, or `""` if it has no zones."""
    if not zones:
        return ""
    positions: dict[str, list[int]] = {}
    datetimes: list[object] = []
    for position, (path, node) in enumerate(walk_nodes(value)):
        if path in zones:
            positions.setdefault(zones[path], []).append(position)
            datetimes.append(node)
    gaps = {name: [end - start for start, end in pairwise([0, *found])] for name, found in positions.items()}
    return b64encode(zlib.compress(orjson.dumps([compute_checksum(datetimes), gaps]))).decode()


def decode_zones(text: str, value: Any, value_size: int) -> dict[Path, str]:
    """Return the zones of a JSON value, or none if the record is malformed, encrypted, or for another value."""
    if not text:
        return {}
    try:
        # A publisher could send a decompression bomb.
        raw = zlib.decompressobj().decompress(b64decode(text, validate=True), value_size + _MAX_NAMES_BYTES)
        checksum, gaps = orjson.loads(raw)
        names = {position: name for name in gaps for position in accumulate(map(int, gaps[name]))}
    except (LookupError, TypeError, ValueError, zlib.error):
        return {}
    zones: dict[Path, str] = {}
    datetimes: list[object] = []
    for position, (path, node) in enumerate(walk_nodes(value)):
        if position in names:
            zones[path] = str(names[position])
            datetimes.append(node)
    return zones if compute_checksum(datetimes) == checksum else {}


def compute_checksum(value: object) -> int:
    """Return a checksum of a JSON value that does not depend on the order of its keys."""
    return zlib.crc32(orjson.dumps(value, option=orjson.OPT_SORT_KEYS))


def walk_nodes(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield each value and key in a JSON value with its path, depth-first and with sorted keys."""
    yield path, value
    if value.__class__ is dict:
        for key in sorted(value):
            yield (*path, key, AS_KEY), key
            yield from walk_nodes(value[key], (*path, key))
    elif value.__class__ is list:
        for index, item in enumerate(value):
            yield from walk_nodes(item, (*path, index))
