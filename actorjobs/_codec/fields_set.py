"""Read and restore `model_fields_set` for all the models in a value."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from typing import Any, cast

import orjson
from pydantic import BaseModel, RootModel
from pydantic_core import to_jsonable_python

from actorjobs._codec.sets import sort_sets
from actorjobs._model.unset_fields import Path, UnsetFields, is_flat


def find_unset(value: object, written: object) -> dict[Path, set[str]]:
    """Return the unset fields of each model, by its path in `written`, the JSON form of `value`."""
    return {path: members.keys() - model.model_fields_set for path, model, members in _walk_models(value, written, ())}


def restore_unset(value: object, unset_fields: UnsetFields) -> None:
    """Mark fields as unset in a value that has just been decoded from their payload."""
    written = orjson.loads(unset_fields.payload_json)
    unset = unset_fields.read_names(written)
    for path, model, _ in _walk_models(value, written, ()):
        model.model_fields_set.difference_update(unset.get(path, ()))


def _walk_models(value: Any, written: Any, path: Path) -> Iterator[tuple[Path, BaseModel, dict[str, Any]]]:
    """Yield each model that is written as an object, with its path and that object."""
    kind: Any = value.__class__
    # Searching the MRO is much faster than `issubclass`, because models have `ABCMeta` as their metaclass.
    while RootModel in kind.__mro__:
        value = value.root
        kind = value.__class__
    children: Iterable[tuple[Any, Any]] = ()
    if written.__class__ is list:
        children = _pair_items(value, written)
    elif written.__class__ is dict:
        if BaseModel in kind.__mro__:
            yield path, value, written
            if is_flat(written):
                return
            model = cast("BaseModel", value)
            children = (model.__dict__ | (model.model_extra or {})).items()
        else:
            children = _pair_members(value, written)
    for key, child in children:
        item: Any = written[key] if written.__class__ is list else written.get(key)
        if item and item.__class__ in (dict, list):
            yield from _walk_models(child, item, (*path, key))


def _pair_members(value: Any, written: dict[str, Any]) -> Iterable[tuple[str, Any]]:
    """Return the members of a dataclass or a mapping, by their keys in `written`."""
    kind: Any = value.__class__
    if is_dataclass(kind):
        return [(name, getattr(value, name, None)) for name in written]
    if not issubclass(kind, Mapping):
        return ()
    if len(value) == len(written) and any(key.__class__ is not str for key in value):  # JSON keys are strings.
        return zip(written, value.values(), strict=True)
    return list(value.items())


def _pair_items(value: Any, written: list[Any]) -> Iterable[tuple[int, Any]]:
    """Return the items of a collection, by their indexes in `written`."""
    kind: Any = value.__class__
    if issubclass(kind, list | tuple | deque):
        return enumerate(cast("Iterable[Any]", value)) if len(value) == len(written) else ()
    if not issubclass(kind, set | frozenset) or not any(item.__class__ in (dict, list) for item in written):
        return ()
    # A set has no order, so its items are matched by their JSON.
    indexes = {orjson.dumps(item, option=orjson.OPT_SORT_KEYS): index for index, item in enumerate(written)}
    items = {_dump(item): item for item in value}
    return [(indexes[text], item) for text, item in items.items() if text in indexes]


def _dump(item: object) -> bytes:
    try:
        written = to_jsonable_python(item, by_alias=False, round_trip=True, serialize_unknown=True)
        return orjson.dumps(sort_sets(item, written), option=orjson.OPT_SORT_KEYS)
    except (TypeError, ValueError):  # Only the payload's schema can serialize the item. A model has its own.
        return b""
