"""Find the fields to redact in a type: secrets, and fields with `repr=False`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import is_dataclass
from functools import cache
from inspect import isclass
from typing import Annotated, Any, TypeGuard, cast, get_args, get_origin, get_type_hints

from pydantic import Field, Secret, SecretStr, TypeAdapter
from pydantic.dataclasses import dataclass as pydantic_dataclass
from pydantic.fields import FieldInfo
from typing_extensions import is_typeddict

from actorjobs._codec.invalid_values import Path
from actorjobs._compat.changes import warn_incompatible
from actorjobs._compat.pydantic import is_secret_serializer
from actorjobs._support.annotations import resolve_alias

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


def walk_types(annotation: Any) -> Iterator[tuple[Any, Mapping[str, FieldInfo], Mapping[str, Any]]]:
    """Yield each type in an annotation, at any depth, with its fields and type hints."""
    seen: list[Any] = []
    types = [annotation]
    for current in map(resolve_alias, types):  # The list grows as nested types are discovered.
        if current in seen:
            continue
        seen.append(current)
        fields = get_fields(current)
        hints = get_hints(current)
        yield current, fields, hints
        types += [info.annotation for info in fields.values()]
        types += (get_origin(current), *get_args(current), *hints.values())


def no_repr_fields(annotation: Any) -> set[str]:
    """Return the names of all fields with `repr=False` in a type, at any depth."""
    names: set[str] = set()
    for _, fields, hints in walk_types(annotation):
        no_repr = [(name, info) for name, info in fields.items() if not info.repr]
        no_repr += [
            (name, marker) for name, hint in hints.items() for marker in _find_metadata(hint) if _is_no_repr(marker)
        ]
        names |= {name for field, info in no_repr for name in (field, info.alias) if name}
    return names


def _find_metadata(annotation: Any) -> Sequence[Any]:
    """Return all `Annotated` metadata, including inside wrappers such as `Required`."""
    marks = getattr(annotation, "__metadata__", ())
    return [*marks, *(marker for part in get_args(annotation) for marker in _find_metadata(part))]


def _is_no_repr(marker: object) -> TypeGuard[FieldInfo]:
    """Return `True` if the marker is `Field(repr=False)`."""
    return isinstance(marker, FieldInfo) and not marker.repr


def get_fields(kind: Any) -> Mapping[str, FieldInfo]:
    """Return the fields of a model or dataclass, or no fields for any other type."""
    if not isclass(kind):  # For example, `Annotated` metadata.
        return {}
    if not hasattr(kind, "__pydantic_fields__") and is_dataclass(kind):
        plain = cast("Any", kind)
        # This creates a subclass and leaves the original dataclass unchanged.
        kind = pydantic_dataclass(plain, frozen=plain.__dataclass_params__.frozen)
    return cast("Mapping[str, FieldInfo]", getattr(kind, "__pydantic_fields__", {}))


def get_hints(kind: Any) -> Mapping[str, Any]:
    """Return the type hints of a dataclass or `TypedDict`.

    Pydantic drops `Field(repr=False)` from these hints, so they are read directly.
    """
    if not isclass(kind) or not (is_dataclass(kind) or is_typeddict(kind)):
        return {}
    try:
        return get_type_hints(kind, include_extras=True)
    except NameError:  # A local type cannot be resolved, so search the annotation's text instead.
        hidden = Annotated[Any, Field(repr=False)]
        return {name: hidden if "repr=False" in str(hint) else hint for name, hint in kind.__annotations__.items()}
