"""The record of two things that JSON lacks: the `ZoneInfo` of datetimes, and fields that were set but omitted.

The text is base64, of one or two streams of compressed JSON. Each maps names to the gaps between
positions in `walk_nodes`, so it contains no values, and no keys other than field names.

The first stream has the name of each zone, with the positions of its datetimes. It starts with a
checksum of those datetimes, and the record is ignored if they were changed without it. The second
has each omitted field, as in `NoneType:phone`, with the positions of its objects. Release 0.3.0
reads only the first.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from itertools import accumulate, pairwise
from typing import Any, Final, TypeAlias

import orjson

Path: TypeAlias = tuple[str | int, ...]
Marks: TypeAlias = Mapping[Path, str]
"""The name of each datetime's zone, and the name of the type of each omitted field's empty value, by path."""

AS_KEY: Final = -1
"""The last part of a path that leads to the key of an object's member, instead of its value."""
OMITTED: Final = -2
"""The last part of a path that leads to a field that was set, but is not a member of its object."""

_MAX_NAMES_BYTES: Final = 64 * 1024
_MAX_EXPANSION: Final = 32
"""An omitted field takes two bytes of the record, and none of the value."""


def encode_marks(marks: Marks, value: Any) -> str:
    """Return the record for a JSON value."""
    omitted_names = group_omitted(marks)
    zones: dict[str, list[int]] = {}
    omitted: dict[str, list[int]] = {}
    datetimes: list[object] = []
    for position, (path, node) in enumerate(walk_nodes(value)):
        if path in marks:
            zones.setdefault(marks[path], []).append(position)
            datetimes.append(node)
        for name in omitted_names.get(path, ()):
            omitted.setdefault(f"{marks[*path, name, OMITTED]}:{name}", []).append(position)
    raw = zlib.compress(orjson.dumps([compute_checksum(datetimes), _to_gaps(zones)]))
    if omitted:
        raw += zlib.compress(orjson.dumps(_to_gaps(omitted)))
    return b64encode(raw).decode()


def decode_marks(text: str, value: Any, value_size: int) -> dict[Path, str]:
    """Return the marks of a JSON value, or none if the record is malformed, encrypted, or for another value."""
    if not text:
        return {}
    try:
        # A publisher could send a decompression bomb.
        first = zlib.decompressobj()
        checksum, gaps = orjson.loads(first.decompress(b64decode(text, validate=True), value_size + _MAX_NAMES_BYTES))
        zones = _read_gaps(gaps)
        second = zlib.decompressobj().decompress(first.unused_data, _MAX_EXPANSION * value_size + _MAX_NAMES_BYTES)
        omitted = _read_gaps(orjson.loads(second or b"{}"))
    except (LookupError, TypeError, ValueError, zlib.error):
        return {}
    marks: dict[Path, str] = {}
    datetimes: list[object] = []
    for position, (path, node) in enumerate(walk_nodes(value)):
        if position in zones:
            marks[path] = zones[position][-1]
            datetimes.append(node)
        for kind, _, name in (field.partition(":") for field in omitted.get(position, ())):
            marks[*path, name, OMITTED] = kind
    return marks if compute_checksum(datetimes) == checksum else {}


def is_omitted(path: Path) -> bool:
    """Return `True` for the path of an omitted field, and `False` for that of a datetime."""
    return path[-1:] == (OMITTED,)


def group_omitted(marks: Marks) -> dict[Path, list[str]]:
    """Return the names of the omitted fields, by the path of their object."""
    names: dict[Path, list[str]] = {}
    for path in marks:
        if is_omitted(path):
            names.setdefault(path[:-2], []).append(str(path[-2]))
    return names


def _to_gaps(positions: Mapping[str, list[int]]) -> dict[str, list[int]]:
    return {name: [end - start for start, end in pairwise([0, *found])] for name, found in positions.items()}


def _read_gaps(gaps: Any) -> dict[int, list[str]]:
    names: dict[int, list[str]] = {}
    for name in gaps:
        for position in accumulate(map(int, gaps[name])):
            names.setdefault(position, []).append(str(name))
    return names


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
