"""Validate the shape of `Runtime` arguments. Each check raises `InvalidOption`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from actorjobs._jobs.declare.schedule import Schedule
from actorjobs._support.validation import MAX_NAMES, Tenant, check_count, normalize_tenant
from actorjobs.errors import InvalidOption


def check_list(name: str, value: object) -> None:
    """Require a list or a tuple."""
    if not isinstance(value, list | tuple):
        raise InvalidOption(
            f"Expected {name} to be a list, got a value of type {type(value).__name__}. Use {name}=[...]."
        )


def check_tenants(name: str, value: Collection[object]) -> frozenset[str]:
    """Normalize a collection of tenants, rejecting a single tenant."""
    if isinstance(value, Tenant | bytes):
        raise InvalidOption(f"Expected {name} to be a collection of tenants, such as {{'acme'}}, got a single value.")
    return frozenset(
        normalize_tenant(item, f"each item of {name}") for item in check_count(value, name, high=MAX_NAMES)
    )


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
