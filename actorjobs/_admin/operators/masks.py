"""Put the secrets back into a payload that was edited in its redacted form."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final, cast

import orjson

from actorjobs import _codec as codec
from actorjobs._admin.operators.entries import EntryInvalid, Path, Problem
from actorjobs._codec.redaction import REDACTED

_UNMATCHED: Final = (
    "A masked secret here cannot be matched to its original. Enter the secret itself, or undo the change."
)


def restore_secrets(edited: Any, shown: Any, original: Any) -> Any:
    """Replace each mask in `edited` with its secret. `shown` is the redacted form of `original`.

    Returns:
        The edited value with its secrets.

    Raises:
        PayloadInvalid: A mask cannot be matched to its secret with certainty, or the
            value cannot be stored.
    """
    codec.encode(edited)  # The comparisons need valid JSON.
    return _restore(edited, shown, original, ())


def _restore(edited: Any, shown: Any, original: Any, path: Path) -> Any:
    if _dump(edited) == _dump(shown):
        return original
    types = {value.__class__ for value in (edited, shown, original)}
    if types == {dict}:
        return _restore_members(edited, shown, original, path)
    if types == {list}:
        return _restore_items(edited, shown, original, path)
    is_partly_deleted = shown == REDACTED and isinstance(edited, str) and REDACTED[0] in edited
    if is_partly_deleted:
        raise EntryInvalid(Problem(path, _UNMATCHED))
    return _require_unmasked(edited, path)


def _restore_members(
    edited: Mapping[str, Any], shown: Mapping[str, Any], original: Mapping[str, Any], path: Path
) -> dict[str, Any]:
    original_keys = dict(zip(shown, original, strict=True))  # Keys can be redacted too.
    masked = {_dump(item) for item in shown.values() if _has_mask(item)}
    restored: dict[str, Any] = {}
    for key, item in edited.items():
        is_moved = key not in shown or (_dump(item) != _dump(shown[key]) and _dump(item) in masked)
        if is_moved:
            _require_unmasked([key, item], (*path, key))
            restored[key] = item
        else:
            restored[original_keys[key]] = _restore(item, shown[key], original[original_keys[key]], (*path, key))
    return restored


def _restore_items(edited: Sequence[Any], shown: Sequence[Any], original: Sequence[Any], path: Path) -> list[Any]:
    """Identify each item by its visible content, because its position changes when items are moved or removed."""
    positions: defaultdict[bytes, list[int]] = defaultdict(list)
    for index, item in enumerate(shown):
        positions[_dump(item)].append(index)
    if _is_edited_in_place(edited, shown, positions):
        triples = enumerate(zip(edited, shown, original, strict=True))
        return [_restore(*items, path=(*path, index)) for index, items in triples]
    restored: list[Any] = []
    for index, item in enumerate(edited):
        matches = positions.get(_dump(item), ())
        restored.append(original[matches[0]] if len(matches) == 1 else _require_unmasked(item, (*path, index)))
    return restored


def _is_edited_in_place(edited: Sequence[Any], shown: Sequence[Any], positions: Mapping[bytes, Sequence[int]]) -> bool:
    """Return `True` if only one item differs, and it cannot be mistaken for another item."""
    if len(edited) != len(shown):
        return False
    changes = [(new, old) for new, old in zip(edited, shown, strict=True) if _dump(new) != _dump(old)]
    if len(changes) != 1:
        return False
    [(new, old)] = changes
    # Any text may be what identifies the item. With another URL, its key would go to another endpoint.
    if _has_mask(new) and _keep_texts(new) != _keep_texts(old):
        return False
    return _dump(new) not in positions and len(positions[_dump(old)]) == 1


def _keep_texts(value: Any) -> Any:
    """Replace each number and flag in a value with `None`."""
    if isinstance(value, dict):
        return {key: _keep_texts(item) for key, item in cast("Mapping[str, Any]", value).items()}
    if isinstance(value, list):
        return [_keep_texts(item) for item in cast("Sequence[Any]", value)]
    return value if isinstance(value, str) else None


def _require_unmasked(value: Any, path: Path) -> Any:
    if _has_mask(value):
        raise EntryInvalid(Problem(path, _UNMATCHED))
    return value


def _has_mask(value: Any) -> bool:
    return REDACTED.encode() in _dump(value)


def _dump(value: Any) -> bytes:
    """Serialize a value for a comparison in which `1`, `1.0` and `true` differ."""
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)
