"""Find the database connections of an actor that are in a transaction."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, cast

from actorjobs._jobs.actor import Actor
from actorjobs._jobs.handler.transactions import is_in_transaction

MAX_ITEMS = 100
"""The number of items to search in each of the actor's collections, which may be large."""


def find_open_connections(actor: Actor, busy_actors: Iterable[Actor] = ()) -> list[Any]:
    """Return the connections in a transaction among the actor's attributes and their parts.

    Those that the application context or one of `busy_actors` also has are excluded, because
    the transaction may belong to another run.
    """
    found = {id(value): value for value in _search(actor, depth=2)}
    if not found:
        return []
    shared = {id(value) for owner in (actor.app, *busy_actors) for value in _search(owner, depth=2)}
    return [value for key, value in found.items() if key not in shared]


def _search(value: object, *, depth: int) -> Iterator[object]:
    if is_in_transaction(value):
        yield value
    elif depth > 0:
        for part in _list_parts(value):
            yield from _search(part, depth=depth - 1)


def _list_parts(value: Any) -> list[object]:
    """Return the items of a collection, or the attributes of any other object."""
    kind = cast("type[object]", type(value))  # `isinstance` would make a lazy proxy load its target.
    if issubclass(kind, dict):
        return list(islice(value.values(), MAX_ITEMS))
    if issubclass(kind, list | tuple):
        return list(islice(value, MAX_ITEMS))
    try:
        state: Any = object.__getstate__(value)
    except Exception:  # An empty slot falls back to the application's `__getattr__`.
        return []
    attributes, slots = cast("tuple[Any, Any]", state if type(state) is tuple else (state, None))
    return [item for fields in (attributes, slots) if fields for item in fields.values()]
