"""The store, which keeps the durable record of runs."""

from actorjobs._store.backends.registry import is_in_memory, redact_store_url, upgrade_sql
from actorjobs._store.commit_hooks import after_transaction
from actorjobs._store.schema.tables import HEAD as NEEDED_VERSION
from actorjobs._store.store import Store, open_store

__all__ = [
    "NEEDED_VERSION",
    "Store",
    "after_transaction",
    "is_in_memory",
    "open_store",
    "redact_store_url",
    "upgrade_sql",
]
