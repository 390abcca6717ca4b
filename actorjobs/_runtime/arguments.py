"""Validate the shape of the arguments that `Runtime` receives."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from actorjobs._jobs import Schedule
from actorjobs._model.run import Envelope
from actorjobs.errors import InvalidOption


def check_envelope_list(envelopes: object) -> None:
    """`InvalidOption` for one envelope instead of a list."""
    if isinstance(envelopes, Envelope):
        raise InvalidOption("dispatch_many takes a list of envelopes, as in [envelope]")


def check_list(name: str, value: object) -> None:
    """`InvalidOption` unless it is a list or a tuple."""
    if not isinstance(value, list | tuple):
        raise InvalidOption(f"{name}= takes a list, as in {name}=[...], not a value of type {type(value).__name__}")


def check_names(name: str, value: Collection[object]) -> None:
    """`InvalidOption` unless it holds names. A single string would be read as its letters."""
    if isinstance(value, str) or not all(isinstance(one, str) for one in value):
        raise InvalidOption(f"{name}= takes names, as in {name}={{'acme'}}")


def check_mapping(name: str, value: object) -> None:
    """`InvalidOption` unless it is a mapping."""
    if not isinstance(value, Mapping):
        raise InvalidOption(f"{name}= takes a dict, as in {name}={{'emails': 10}}, not a {type(value).__name__}")


def check_schedules(schedules: Sequence[object]) -> None:
    """`InvalidOption` unless it is a list of schedules with different names."""
    check_list("schedules", schedules)
    names = set[str]()
    for one in schedules:
        if not isinstance(one, Schedule):
            raise InvalidOption(f"schedules= takes Schedule(...), not a value of type {type(one).__name__}")
        if one.name in names:
            raise InvalidOption(f"two schedules are called {one.name!r}: rename one of them")
        names.add(one.name)
