"""Find the database connections that belong to an actor."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any, cast

from actorjobs._jobs.actor import Actor
from actorjobs._jobs.handler.transactions import is_connection_type, is_in_transaction

MAX_ITEMS = 100
"""The number of items to search in each collection, which may be large."""
_GLOBALS = "_actorjobs_global_connections"


def exempt_global_connections(actor: Actor) -> None:
    """Record the connections of an actor's module and of its imported modules, before the actor opens its own."""
    level = _list_parts(sys.modules.get(type(actor).__module__))
    found: list[Any] = []
    skipped: tuple[type, ...] = (list, tuple, FunctionType)  # A list of connections is a pool.
    for _ in range(4):  # This reaches Starlette's `main.app.state.db`.
        holders = {id(value): value for value in level if not issubclass(type(value), skipped)}
        found += holders.values()
        level = [part for holder in holders.values() for part in _list_parts(holder)]
        skipped = (*skipped, ModuleType, type)  # Following these any further would search every library.
    vars(actor)[_GLOBALS] = [value for value in found + level if _is_connection(value)]


def list_connections(actor: Actor, busy_actors: Iterable[Actor] = ()) -> list[Any]:
    """Return the connections among the actor's attributes and their parts.

    Those that a module had before the actor started are excluded, and so are those that the
    application context or one of `busy_actors` also has. A request or another run may be using them.
    """
    found = {id(value): value for value in _search(actor, depth=2)}
    if not found:
        return []
    shared = [value for owner in (actor.app, *busy_actors) for value in _search(owner, depth=2)]
    shared_ids = set(map(id, shared + vars(actor).get(_GLOBALS, [])))
    return [value for key, value in found.items() if key not in shared_ids]


def find_open_connections(actor: Actor, busy_actors: Iterable[Actor] = ()) -> list[Any]:
    """Return the connections of `list_connections` that are in a transaction."""
    return list(filter(is_in_transaction, list_connections(actor, busy_actors)))


def _is_connection(value: object) -> bool:
    kind: type = type(value)  # Reading `__class__` would evaluate a lazy proxy.
    return is_connection_type(kind)


def _search(value: Any, *, depth: int) -> list[object]:
    if _is_connection(value):
        return [value]
    parts = _list_parts(value) if depth else []
    return [found for part in parts for found in _search(part, depth=depth - 1)]


def _list_parts(value: Any) -> list[Any]:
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
