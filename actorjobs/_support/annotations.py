"""Read signatures and annotations on every supported Python version.

From Python 3.14, annotations are evaluated on access, which raises `NameError` for a
name that is imported only for type checking. These helpers return such names as forward
references.
"""

from __future__ import annotations

import inspect
import sys
import typing
from collections.abc import Callable, Mapping
from functools import partial
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import typing_extensions

_ALIASES: Final = (typing_extensions.TypeAliasType, getattr(typing, "TypeAliasType", typing_extensions.TypeAliasType))
_FORMAT: Any = None
if sys.version_info >= (3, 14):
    import annotationlib

    _FORMAT = annotationlib.Format.FORWARDREF


def get_signature(function: Any) -> inspect.Signature:
    """Return `inspect.signature(function)`, tolerating undefined names."""
    options = {} if _FORMAT is None else {"annotation_format": _FORMAT}
    return inspect.signature(function, **options)


def get_annotations(owner: Any) -> Mapping[str, Any]:
    """Return `inspect.get_annotations(owner)`, tolerating undefined names."""
    options = {} if _FORMAT is None else {"format": _FORMAT}
    return inspect.get_annotations(owner, **options)


def get_markers(parameter: inspect.Parameter) -> tuple[Any, ...]:
    """Return a parameter's default and its `Annotated` metadata."""
    return (parameter.default, *getattr(parameter.annotation, "__metadata__", ()))


def resolve_alias(annotation: Any) -> Any:
    """Resolve an alias such as `type Email = Welcome` to its underlying type."""
    while isinstance(annotation, _ALIASES):
        annotation = annotation.__value__
    return annotation


def list_union_members(annotation: Any) -> list[Any]:
    """Return the members of a union, or else the type itself, without aliases or `Annotated` metadata."""
    annotation = resolve_alias(annotation)
    origin = get_origin(annotation)
    if origin is Annotated:
        return list_union_members(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return [member for part in get_args(annotation) for member in list_union_members(part)]
    return [annotation]


def unwrap_partial(work: Any) -> Any:
    while isinstance(work, partial):
        work = work.func
    return work


def is_async(work: Callable[..., Any]) -> bool:
    """Return `True` if the callable is known to be a coroutine function."""
    work = unwrap_partial(work)
    return inspect.iscoroutinefunction(work) or inspect.iscoroutinefunction(getattr(work, "__call__", None))  # noqa: B004
