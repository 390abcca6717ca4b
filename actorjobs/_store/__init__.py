"""Stores: the durable record of runs."""

from actorjobs._store.backends.registry import is_in_memory, masked, upgrade_sql
from actorjobs._store.commit_hooks import when_over
from actorjobs._store.schema.tables import HEAD as NEEDED_VERSION
from actorjobs._store.store import Store, open_store

__all__ = ["NEEDED_VERSION", "Store", "is_in_memory", "masked", "open_store", "upgrade_sql", "when_over"]
