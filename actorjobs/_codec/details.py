"""Apply a value's record, which has its unset fields, its omitted fields, and its time zones."""

from __future__ import annotations

from collections.abc import Container
from typing import Any, TypeVar

import orjson

from actorjobs._codec.fields_set import restore_omitted, restore_unset, walk_models
from actorjobs._codec.round_trip import walk_schema
from actorjobs._codec.time_zones import restore_zones
from actorjobs._model.marks import Path, is_omitted
from actorjobs._model.unset_fields import UnsetFields, walk_objects

T = TypeVar("T")


def apply_record(value: T, record: UnsetFields, *, may_parse: bool = False) -> T:
    """Return a value that has just been decoded, as it was sent. It may be changed in place.

    For `may_parse`, see `restore_zones`.

    Raises:
        PayloadInvalid: The bitmap is malformed, or has more bits than the JSON has keys.
    """
    written = orjson.loads(record.payload_json)
    restore_unset(value, record, written)
    if not (marks := record.read_marks(written)):
        return value
    restore_omitted(value, written, marks)
    zones = {path: zone for path, zone in marks.items() if not is_omitted(path)}
    restored: T = restore_zones(value, written, zones, may_parse=may_parse)
    return restored


class WithoutDefaults:
    """A value's JSON without its unset fields, for a model whose validators reject its own defaults.

    Pydantic doesn't validate a default, so a validator need not accept one. But a default that
    is generated, or that selects a member of a union, must stay in the JSON unless it is empty.
    """

    def __init__(self, record: UnsetFields, needed: Container[str]) -> None:
        value = orjson.loads(record.payload_json)
        objects = dict(walk_objects(value))
        self._removed: dict[tuple[Path, str], object] = {}
        for path, names in record.read_names(value).items():
            for name in names:
                member = objects[path][name]
                if not member or not (name in needed or isinstance(member, dict | list)):
                    self._removed[path, name] = objects[path].pop(name)
        self.text = orjson.dumps(value)

    def is_completed_by(self, value: object, written: object) -> bool:
        """Return `True` if the models in the validated value, whose JSON is `written`, have the removed defaults."""
        objects = {path: members for path, members, _ in walk_models(value, written)}
        # The reader's model may no longer have the field.
        return all(
            path in objects and objects[path].get(name, default) == default
            for (path, name), default in self._removed.items()
        )


def find_needed_defaults(schema: Any) -> set[str]:
    """Return the names of the fields that `WithoutDefaults` must keep."""
    names: set[str] = set()
    for node in walk_schema(schema):
        if isinstance(node.get("discriminator"), str):
            names.add(node["discriminator"])
        for name, field in node["fields"].items() if node["type"] == "model-fields" else ():
            if "default_factory" in field["schema"] or field["schema"].get("schema", {}).get("type") == "literal":
                names.add(name)
    return names
