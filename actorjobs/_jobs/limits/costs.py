"""Compute the number of units that a run's start uses from a `Rate` limit."""

from __future__ import annotations

from actorjobs._jobs.limits.partition_key import digest_value
from actorjobs._jobs.options.limits import MAX_RATE, Rate
from actorjobs.errors import PayloadInvalid


def _get_name(rate: Rate) -> str:
    """Return the name of a cost's field, or a constant cost as text."""
    return str(getattr(rate.cost, "__name__", rate.cost))  # A Django task reads its field with a function.


def digest_cost(rate: Rate) -> str:
    """Return a digest that changes with `cost=`, so that a deploy recomputes the costs of waiting runs."""
    return digest_value(_get_name(rate))[:8]


def check_cost(job: str, rate: Rate, cost: object) -> None:
    """Raise `PayloadInvalid` unless a dispatch's cost is an integer that fits into the limit."""
    if type(cost) is not int or not 0 <= cost <= rate.limit:
        received = f"{cost:,}" if type(cost) is int else f"a value of type {type(cost).__name__}"
        raise PayloadInvalid(
            f"Expected {_get_name(rate)!r}, the cost of {job}, to be an integer from 0 to its declared "
            f"limit of {rate.limit:,}, got {received}. Correct the value, split the work into several runs, or raise "
            "the limit in the code. An operator's override does not apply here."
        )


def to_units(cost: object) -> int:
    """Return the cost to store. An invalid cost takes one whole window, so that it cannot exceed the budget."""
    return cost if type(cost) is int and 0 <= cost <= MAX_RATE else MAX_RATE
