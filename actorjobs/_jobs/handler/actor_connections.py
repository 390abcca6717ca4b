"""Find the database connections of an actor that are in a transaction."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from types import FunctionType, ModuleType
from typing import Any, cast
from weakref import WeakValueDictionary

from actorjobs._jobs.actor import Actor
from actorjobs._jobs.handler.transactions import count_changes, is_in_transaction

MAX_ITEMS = 100
"""The number of items to search in each collection, which may be large."""
_SHARING = "_actorjobs_sharing"
"""The attribute of an actor that caches whether each connection is shared, by its ID."""

_actors = WeakValueDictionary[int, Actor]()


def register_actor(actor: Actor) -> None:
    """Record an actor that has started, and may share connections with the others."""
    _actors[id(actor)] = actor
    for reference in _actors.valuerefs():  # This is a copy, so other threads can add actors.
        getattr(reference(), _SHARING, {}).clear()


def find_open_connections(actor: Actor) -> list[Any]:
    """Return the connections in a transaction among the actor's attributes and their parts.

    Those that the application context, another actor, or a module also has are excluded,
    because the transaction may belong to a request or to another run.
    """
    found = {id(value): value for value in _search(actor, is_in_transaction)}
    return [value for value in found.values() if not _is_shared(value, actor)]


def count_committed_changes(actor: Actor) -> dict[int, int]:
    """Return the number of changed rows of each SQLite connection outside a transaction, by its ID."""
    connections = _search(actor, lambda value: count_changes(value) is not None)
    return {id(db): count_changes(db) or 0 for db in connections if not is_in_transaction(db)}


def has_uncommitted_changes(actor: Actor, counts: dict[int, int]) -> bool:
    """Return `True` if a connection has changed rows since it was counted, and is in a transaction."""
    return any(id(db) in counts and count_changes(db) != counts[id(db)] for db in find_open_connections(actor))


def _is_shared(connection: object, actor: Actor) -> bool:
    # The search is too slow to repeat for every run, and `is_alive` may begin a transaction each time.
    sharing: dict[int, bool] = vars(actor).setdefault(_SHARING, {})
    is_shared = sharing.get(id(connection))
    if is_shared is None:
        owners = (actor.app, *(reference() for reference in _actors.valuerefs()))
        others = [value for owner in owners if owner is not actor for value in _search(owner, is_in_transaction)]
        is_shared = id(connection) in map(id, others) or id(connection) in map(id, _list_globals())
        sharing[id(connection)] = is_shared
    return is_shared


def _list_globals() -> list[object]:
    """Return the global variables outside the standard library, and their items and attributes."""
    modules = [
        module for name, module in sys.modules.copy().items() if name.split(".")[0] not in sys.stdlib_module_names
    ]
    variables = _list_references(modules)
    skipped = (Actor, ModuleType, FunctionType)
    holders = {id(value): value for value in variables if not issubclass(type(value), skipped)}
    return variables + _list_references(holders.values())


def _list_references(values: Iterable[object]) -> list[object]:
    """Return the items and attributes of objects without running their code, which could load a lazy proxy."""
    parts = [part for value in values for part in gc.get_referents(value)[:MAX_ITEMS]]
    return parts + gc.get_referents(*(part for part in parts if type(part) is dict))


def _search(value: object, is_wanted: Callable[[object], bool], depth: int = 2) -> Iterator[object]:
    if is_wanted(value):
        yield value
    elif depth > 0:
        for part in _list_parts(value):
            if not issubclass(type(part), Actor):  # A reference to an actor does not share its connections.
                yield from _search(part, is_wanted, depth - 1)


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
