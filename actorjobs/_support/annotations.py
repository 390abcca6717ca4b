"""Reads signatures and annotations on every Python. From 3.14 on, a name that was imported for type checking only would
raise a NameError here."""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Mapping
from typing import Any, Final

import typing_extensions

_ALIASES: Final = (typing_extensions.TypeAliasType, getattr(typing, "TypeAliasType", typing_extensions.TypeAliasType))
_FORMAT: Any = None
if sys.version_info >= (3, 14):
    import annotationlib

    _FORMAT = annotationlib.Format.FORWARDREF


def get_signature(function: Any) -> inspect.Signature:
    """`inspect.signature`; raises the same errors."""
    lazily = {} if _FORMAT is None else {"annotation_format": _FORMAT}
    return inspect.signature(function, **lazily)


def get_annotations(cls: type) -> Mapping[str, Any]:
    """`inspect.get_annotations` of a class."""
    lazily = {} if _FORMAT is None else {"format": _FORMAT}
    return inspect.get_annotations(cls, **lazily)


def unaliased(annotation: Any) -> Any:
    """What `type Mail = Welcome` stands for."""
    while isinstance(annotation, _ALIASES):
        annotation = annotation.__value__
    return annotation
