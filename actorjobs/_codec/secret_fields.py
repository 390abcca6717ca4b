"""Finds the fields of a type that pydantic writes as asterisks: `SecretStr`, `SecretBytes` and `Secret[...]`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, cast

from pydantic import TypeAdapter

from actorjobs._codec.invalid_values import Path

_SKIPPED = frozenset({"serialization", "metadata", "config", "ref", "cls"})


def secret_fields(adapter: TypeAdapter[Any], *, exposed_only: bool) -> list[Path]:
    """The paths of the secret fields. `exposed_only` leaves out those that a serializer of the user writes."""
    found = _search(adapter.core_schema, (), exposed_only)
    return list(dict.fromkeys(found))


def _search(node: Any, path: Path, exposed_only: bool) -> Iterator[Path]:
    if isinstance(node, list | tuple):
        for item in cast("list[Any]", node):
            yield from _search(item, path, exposed_only)
    if not isinstance(node, Mapping):
        return
    schema = cast("Mapping[str, Any]", node)
    if schema.get("type") == "dataclass-field":  # those of models are named by their keys
        path = (*path, schema["name"])
    serializer = _function_of(schema.get("serialization"))
    if _writes_asterisks(serializer):
        yield path
    elif serializer is None or not exposed_only:
        for key, child in schema.items():
            if key == "fields" and isinstance(child, Mapping):
                for name, field in cast("Mapping[str, Any]", child).items():
                    yield from _search(field, (*path, name), exposed_only)
            elif key not in _SKIPPED:
                yield from _search(child, path, exposed_only)


def _function_of(serialization: Any) -> Any:
    return cast("Mapping[str, Any]", serialization).get("function") if isinstance(serialization, Mapping) else None


def _writes_asterisks(serializer: Any) -> bool:
    """Recognizes pydantic's serializer of secrets by its name, because there is no public way. A test guards this."""
    is_pydantics = getattr(serializer, "__module__", None) == "pydantic.types"
    return is_pydantics and "secret" in getattr(serializer, "__name__", "")
