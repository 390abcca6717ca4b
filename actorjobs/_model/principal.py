"""Track the principal that the audit log attributes changes to."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from typing import Literal, NamedTuple, TypeAlias, cast

from actorjobs._support.lifetime import ExpiringVar
from actorjobs._support.validation import check_choice, normalize_name
from actorjobs.errors import InvalidOption, describe

Via: TypeAlias = Literal["dashboard", "api", "cli", "code"]
"""The interface through which a principal made a change."""


class Principal(NamedTuple):
    """A user or service, and the interface through which it makes changes."""

    name: str
    via: Via


_principal: ExpiringVar[Principal] = ExpiringVar("actorjobs_operator")


def current_principal() -> Principal | None:
    """Return the principal set by `acting_as`, or `None` outside such a block."""
    return _principal.get()


def principal_name() -> str | None:
    """Return the name set by `acting_as`, or `None` outside such a block."""
    principal = _principal.get()
    return None if principal is None else principal.name


@contextmanager
def acting_as(name: str, *, via: Via = "code") -> Generator[None]:
    """Attribute the changes made in a block to a principal.

    The name appears in the audit log, and in the history of the runs that the block
    cancels, retries, or reschedules. Tasks started in the block inherit the principal.
    The audit log attributes changes made outside such a block to "code".

    Args:
        name: The name of the user or service.
        via: The interface through which the changes are made.

    Raises:
        InvalidOption: `name` is not a non-empty string, or `via` is invalid.

    Example:
        ```python
        with acting_as("ann@example.org"):
            await runtime.queues.pause("emails")
        ```
    """
    if not name or not isinstance(cast(object, name), str):
        received = "an empty string" if name == "" else describe(name)
        raise InvalidOption(
            f"Expected the principal's name to be a non-empty string, such as 'ann@example.org', got {received}."
        )
    with _principal.bind(Principal(normalize_name(name), check_choice(via, "via", Via))):
        yield
