"""Who changes runs, queues and schedules. The audit trail names them."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal, NamedTuple, TypeAlias, cast, get_args

from actorjobs.errors import InvalidOption

Via: TypeAlias = Literal["dashboard", "api", "cli", "code"]


class Principal(NamedTuple):
    """A person or a program, and the way by which its changes come."""

    name: str
    via: Via


_operator: ContextVar[Principal | None] = ContextVar("actorjobs_operator", default=None)


def current_principal() -> Principal | None:
    """Who was named by `acting_as`; None outside of it."""
    return _operator.get()


@contextmanager
def acting_as(name: str, *, via: Via = "code") -> Generator[None]:
    """Name who makes the changes inside the block, for the audit trail. Without this it says "code". Tasks that are
    started inside inherit the name. `InvalidOption` for an empty one."""
    if not name or not isinstance(cast(object, name), str):
        raise InvalidOption('acting_as takes the name of a person or a program, like "ann@example.org"')
    if via not in get_args(Via):
        raise InvalidOption(f"via is one of {', '.join(get_args(Via))}")
    token = _operator.set(Principal(name, via))
    try:
        yield
    finally:
        _operator.reset(token)
