"""Validate the shape of `Runtime` arguments. Each check raises `InvalidOption`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from actorjobs._jobs.declare.schedule import Schedule
from actorjobs._model.run import Envelope
from actorjobs.errors import InvalidOption, describe


def check_envelope_list(envelopes: object) -> None:
    """Reject a single envelope where a list is expected."""
    if isinstance(envelopes, Envelope):
        raise InvalidOption("Expected a list of envelopes, got a single envelope. Use dispatch_many([envelope]).")


def check_list(name: str, value: object) -> None:
    """Require a list or a tuple."""
    if not isinstance(value, list | tuple):
        raise InvalidOption(
            f"Expected {name} to be a list, got a value of type {type(value).__name__}. Use {name}=[...]."
        )


def check_names(name: str, value: Collection[object]) -> None:
    """Require a collection of strings, rejecting a bare string."""
    expected = f"Expected {name} to be a collection of strings, such as {{'acme'}}"
    if isinstance(value, str):
        raise InvalidOption(f"{expected}, got a single string.")
    for item in value:
        if not isinstance(item, str):
            raise InvalidOption(f"{expected}, got one that contains {describe(item)}.")


def check_mapping(name: str, value: object) -> None:
    """Require a mapping."""
    if not isinstance(value, Mapping):
        raise InvalidOption(
            f"Expected {name} to be a dict such as {{'emails': 10}}, got a value of type {type(value).__name__}."
        )


def check_schedules(schedules: Sequence[object]) -> None:
    """Require a list of schedules with unique names."""
    check_list("schedules", schedules)
    names: set[str] = set()
    for schedule in schedules:
        if not isinstance(schedule, Schedule):
            raise InvalidOption(
                f"Expected each schedule to be a Schedule, got a value of type {type(schedule).__name__}."
            )
        if schedule.name in names:
            raise InvalidOption(f"Two schedules are named {schedule.name!r}. Rename one of them.")
        names.add(schedule.name)
