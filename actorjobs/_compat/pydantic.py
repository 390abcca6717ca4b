"""The internals of Pydantic."""

from __future__ import annotations

from typing import Any


def compile_schema(compiler: Any, schema: object) -> Any:
    """Build a validator or a serializer without reusing those of the schema's models.

    Older versions always reuse them, so their models still need `materialize`.
    """
    try:
        return compiler(schema, _use_prebuilt=False)
    except TypeError:
        return compiler(schema)


def is_consumed(iterator: Any) -> bool:
    """Return `True` if this is Pydantic's lazy iterator, and it has yielded an item."""
    return bool(iterator.__class__.__name__ == "ValidatorIterator" and iterator.index)


def is_secret_serializer(function: object) -> bool:
    """Return `True` for the functions that serialize secrets as asterisks.

    Nothing else marks a secret in a core schema, and the functions are private.
    `secret_fields` warns if they are no longer recognized.
    """
    return getattr(function, "__module__", None) == "pydantic.types" and "secret" in getattr(function, "__name__", "")
