"""Detect plain `bytes`, which Pydantic serializes as UTF-8 text."""

from __future__ import annotations

from dataclasses import is_dataclass
from typing import Annotated, Any, Final, NewType, get_args, get_origin

from pydantic import AfterValidator, BeforeValidator, WrapValidator
from typing_extensions import is_typeddict

from actorjobs._support.annotations import resolve_alias

# `Base64Bytes` is not a safe alternative: its validator decodes raw data, and silently drops what is not Base64.
BINARY_ADVICE: Final = (
    "Put binary data in a Pydantic model with "
    'model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64").'
)


def has_plain_bytes(annotation: Any, parents: tuple[Any, ...] = ()) -> bool:
    """Return `True` if a type is plain `bytes`, or a union or collection that contains it.

    Records are not searched, because they have their own configuration and serializers.
    """
    annotation = resolve_alias(annotation)
    if annotation in (bytes, bytearray):
        return True
    origin = get_origin(annotation)
    if annotation in parents or is_dataclass(origin) or is_typeddict(origin):
        return False
    parts = (annotation.__supertype__,) if isinstance(annotation, NewType) else get_args(annotation)
    if origin is Annotated and any(map(_may_serialize, parts[1:])):
        return False
    return any(has_plain_bytes(part, (*parents, annotation)) for part in parts)


def _may_serialize(marker: object) -> bool:
    """Return `True` if `Annotated` metadata may replace the type's serializer."""
    is_validator = isinstance(marker, AfterValidator | BeforeValidator | WrapValidator)
    return hasattr(marker, "__get_pydantic_core_schema__") and not is_validator
