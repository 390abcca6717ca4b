"""Put the secrets back into a payload that was edited in its redacted form."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, cast

import orjson

from actorjobs import _codec as codec
from actorjobs._admin.operators.entries import EntryInvalid, Path, Problem
from actorjobs._codec.redaction import REDACTED

_MASKS: Final = (re.compile(REDACTED), re.compile(r":\*+@"))
"""The mask of a secret, and the mask of a URL's password."""
_UNMATCHED: Final = (
    "A masked secret here cannot be matched to its original. Enter the secret itself, or undo the change."
)


def restore_secrets(edited: Any, shown: Any, original: Any) -> Any:
    """Replace each mask in `edited` with its secret. `shown` is the redacted form of `original`.

    Raises:
        PayloadInvalid: A mask cannot be matched to its secret with certainty, or the
            value cannot be stored.
    """
    codec.encode(edited)  # The comparisons need valid JSON.
    return _Restorer(shown, original).restore(edited, shown, original, ())


class _Restorer:
    """The masks that were shown for one value. Characters that only resemble another kind of mask are text."""

    def __init__(self, shown: Any, original: Any) -> None:
        self._masked_texts = set(_list_masked_texts(shown, original))
        self._masks = [mask for mask in _MASKS if any(map(mask.search, self._masked_texts))]

    def restore(self, edited: Any, shown: Any, original: Any, path: Path) -> Any:
        if _dump(edited) == _dump(shown):
            return original
        types = {value.__class__ for value in (edited, shown, original)}
        if types == {dict}:
            return self._restore_members(edited, shown, original, path)
        if types == {list}:
            return self._restore_items(edited, shown, original, path)
        if types == {str} and shown == original and not self._adds_mask(edited, shown):
            return edited
        was_masked = shown == REDACTED and original != REDACTED
        is_partly_deleted = was_masked and isinstance(edited, str) and REDACTED[0] in edited
        if is_partly_deleted:
            raise EntryInvalid(Problem(path, _UNMATCHED))
        return self._require_unmasked(edited, path)

    def _restore_members(
        self, edited: Mapping[str, Any], shown: Mapping[str, Any], original: Mapping[str, Any], path: Path
    ) -> dict[str, Any]:
        original_keys = dict(zip(shown, original, strict=True))  # Keys can be redacted too.
        masked = {_dump(item) for item in shown.values() if self._has_mask(item)}
        restored: dict[str, Any] = {}
        for key, item in edited.items():
            is_moved = key not in shown or (_dump(item) != _dump(shown[key]) and _dump(item) in masked)
            if is_moved:
                self._require_unmasked([key, item], (*path, key))
                restored[key] = item
            else:
                restored[original_keys[key]] = self.restore(
                    item, shown[key], original[original_keys[key]], (*path, key)
                )
        return restored

    def _restore_items(
        self, edited: Sequence[Any], shown: Sequence[Any], original: Sequence[Any], path: Path
    ) -> list[Any]:
        """Identify each item by its visible content, because its position changes when items are moved or removed."""
        positions: defaultdict[bytes, list[int]] = defaultdict(list)
        for index, item in enumerate(shown):
            positions[_dump(item)].append(index)
        if self._is_edited_in_place(edited, shown, positions):
            triples = enumerate(zip(edited, shown, original, strict=True))
            return [self.restore(*items, path=(*path, index)) for index, items in triples]
        restored: list[Any] = []
        for index, item in enumerate(edited):
            matches = positions.get(_dump(item), ())
            restored.append(original[matches[0]] if len(matches) == 1 else self._require_unmasked(item, (*path, index)))
        return restored

    def _is_edited_in_place(
        self, edited: Sequence[Any], shown: Sequence[Any], positions: Mapping[bytes, Sequence[int]]
    ) -> bool:
        """Return `True` if only one item differs, and it cannot be mistaken for another item."""
        if len(edited) != len(shown):
            return False
        changes = [(new, old) for new, old in zip(edited, shown, strict=True) if _dump(new) != _dump(old)]
        if len(changes) != 1:
            return False
        [(new, old)] = changes
        # Any text may be what identifies the item. With another URL, its key would go to another endpoint.
        if self._has_mask(new) and _keep_texts(new) != _keep_texts(old):
            return False
        return _dump(new) not in positions and len(positions[_dump(old)]) == 1

    def _require_unmasked(self, value: Any, path: Path) -> Any:
        if self._has_mask(value):
            raise EntryInvalid(Problem(path, _UNMATCHED))
        return value

    def _has_mask(self, value: Any) -> bool:
        return any(mask.search(_dump(value).decode()) for mask in self._masks)

    def _adds_mask(self, edited: str, text: str) -> bool:
        """Return `True` if a mask was pasted into a text, which may really contain the same characters."""
        has_more = any(len(mask.findall(edited)) > len(mask.findall(text)) for mask in self._masks)
        return has_more or edited in self._masked_texts


def _list_masked_texts(shown: Any, original: Any) -> Iterator[str]:
    """Yield the keys and the strings that redaction has changed."""
    if isinstance(shown, dict):
        shown, original = list(cast("Mapping[str, Any]", shown).items()), list(original.items())
    if isinstance(shown, list | tuple):
        for pair in zip(cast("Sequence[Any]", shown), original, strict=True):
            yield from _list_masked_texts(*pair)
    elif isinstance(shown, str) and shown != original:
        yield shown


def _keep_texts(value: Any) -> Any:
    """Replace each number and flag in a value with `None`."""
    if isinstance(value, dict):
        return {key: _keep_texts(item) for key, item in cast("Mapping[str, Any]", value).items()}
    if isinstance(value, list):
        return [_keep_texts(item) for item in cast("Sequence[Any]", value)]
    return value if isinstance(value, str) else None


def _dump(value: Any) -> bytes:
    """Serialize a value for a comparison in which `1`, `1.0` and `true` differ."""
    return orjson.dumps(value, option=orjson.OPT_SORT_KEYS)
