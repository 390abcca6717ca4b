"""Find the `SecretStr`, `SecretBytes`, and `Secret[...]` fields of a type."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, cast

from pydantic import Secret, SecretStr, TypeAdapter

from actorjobs._codec.invalid_values import Path
from actorjobs._compat.changes import warn_incompatible
from actorjobs._compat.pydantic import is_secret_serializer

_SKIPPED = frozenset({"serialization", "metadata", "config", "ref", "cls"})


def secret_fields(adapter: TypeAdapter[Any], *, exposed_only: bool) -> list[Path]:
    """Return the paths of the secret fields.

    With `exposed_only`, skip the fields that have a custom serializer, leaving those
    that Pydantic would serialize as asterisks.
    """
    _check_secrets_are_found()
    paths = _search(adapter.core_schema, (), exposed_only)
    return list(dict.fromkeys(paths))


@cache
def _check_secrets_are_found() -> None:
    for kind in (SecretStr, Secret[int]):
        if not list(_search(TypeAdapter[Any](kind).core_schema, (), exposed_only=True)):
            warn_incompatible("Pydantic", "secret fields may be shown in plaintext or stored as asterisks")


def _search(node: Any, path: Path, exposed_only: bool) -> Iterator[Path]:
    if isinstance(node, list | tuple):
        for item in cast("list[Any]", node):
            yield from _search(item, path, exposed_only)
    if not isinstance(node, Mapping):
        return
    schema = cast("Mapping[str, Any]", node)
    if schema.get("type") == "dataclass-field":  # Model fields are named by their keys instead.
        path = (*path, schema["name"])
    serializer = _get_serializer(schema.get("serialization"))
    if is_secret_serializer(serializer):
        yield path
    elif serializer is None or not exposed_only:
        for key, child in schema.items():
            if key == "fields" and isinstance(child, Mapping):
                for name, field in cast("Mapping[str, Any]", child).items():
                    yield from _search(field, (*path, name), exposed_only)
            elif key not in _SKIPPED:
                yield from _search(child, path, exposed_only)


def _get_serializer(serialization: Any) -> Any:
    return cast("Mapping[str, Any]", serialization).get("function") if isinstance(serialization, Mapping) else None
