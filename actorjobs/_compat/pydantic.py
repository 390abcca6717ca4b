"""The internals of Pydantic."""

from __future__ import annotations


def is_secret_serializer(function: object) -> bool:
    """Return `True` for the functions that serialize secrets as asterisks.

    Nothing else marks a secret in a core schema, and the functions are private.
    `secret_fields` warns if they are no longer recognized.
    """
    return getattr(function, "__module__", None) == "pydantic.types" and "secret" in getattr(function, "__name__", "")
