"""Reject the attributes of a job class that look like options or hooks, but have no effect."""

from __future__ import annotations

from collections.abc import Iterable
from inspect import getattr_static, iscoroutinefunction
from types import FunctionType
from typing import Any, Final

from actorjobs._jobs.dispatch.hints import FOREIGN_METHODS
from actorjobs._jobs.options.foreign import FOREIGN_HOOKS, FOREIGN_OPTIONS, RETRY_HINT
from actorjobs._jobs.options.spec import JOB_CHECKS
from actorjobs._support.annotations import get_annotations
from actorjobs._support.text import find_misspelled
from actorjobs.errors import InvalidOption, describe

_OPTIONS: Final = ("name", "chunk", "backoff", *JOB_CHECKS)
_HOOKS: Final = ("perform", "perform_chunk", "backoff", "upcast")
_ORDINARY_ATTRIBUTES: Final = frozenset(
    {"delays", "encryptor", "failed", "message", "migrations", "names", "tile", "tracer"}
)
"""Names that resemble an option or a hook, but are more likely to be the application's."""


def check_attributes(cls: type[Any], base: type) -> None:
    """Check the attributes that `cls` defines, or inherits from any class other than `base`.

    Annotated, uppercase, and underscored names belong to the application.

    Raises:
        InvalidOption: An attribute is misspelled, belongs to another library, or is
            hidden by `base`, or `backoff` cannot be called.
    """
    _check_backoff(cls.backoff)
    owners = [owner for owner in cls.__mro__ if owner is not base]
    annotated = {name for owner in owners for name in get_annotations(owner)}
    # As in attribute lookup, the first class in the method resolution order wins.
    owner_by_name = {name: owner for owner in reversed(owners) for name in vars(owner)}
    for name, owner in owner_by_name.items():
        if name in annotated or not name[0].islower():
            continue
        value = vars(owner)[name]
        if name in _OPTIONS:
            if getattr_static(cls, name) is not value and name not in FOREIGN_METHODS:  # Their hints defer to a mixin.
                raise InvalidOption(
                    f"{owner.__name__}.{name} has no effect, because {base.__name__} overrides it. "
                    f"List {owner.__name__} first among the base classes."
                )
        elif isinstance(value, FunctionType | classmethod | staticmethod):
            _check_method(name)
        elif not hasattr(value, "__get__"):  # Properties and other descriptors are the application's.
            _check_unknown_attribute(name)


def _check_backoff(backoff: object) -> None:
    expected = "Expected backoff to be a method, as in `def backoff(self, failures, error)`"
    if not callable(backoff):
        raise InvalidOption(f"{expected}, got {describe(backoff)}. {RETRY_HINT}")
    if iscoroutinefunction(backoff):
        raise InvalidOption(f"{expected}, got a coroutine function. Remove `async`.")


def _check_method(name: str) -> None:
    hint = FOREIGN_HOOKS.get(name) or _suggest(name, _HOOKS)
    if hint is not None and name not in _HOOKS:
        raise InvalidOption(f"Unknown hook {name!r}. {hint} If the method is your own, rename it to _{name}.")


def _check_unknown_attribute(name: str) -> None:
    hint = FOREIGN_OPTIONS.get(name) or FOREIGN_HOOKS.get(name) or _suggest(name, _OPTIONS)
    if hint is not None and name not in _ORDINARY_ATTRIBUTES:
        raise InvalidOption(
            f"Unknown option {name!r}. {hint} "
            f"If the attribute is your own, annotate it as a ClassVar or rename it to {name.upper()}."
        )


def _suggest(name: str, known_names: Iterable[str]) -> str | None:
    """Return a question that names the correct spelling, or `None` if `name` is unrelated."""
    match = find_misspelled(name, known_names)
    return None if match is None else f"Did you mean {match!r}?"
