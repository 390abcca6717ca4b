"""Our tables in Django's database. They have migrations of their own, which run after Django's."""

from __future__ import annotations

from typing import Any

from django.conf import settings

from actorjobs._store.backends.external import resolve_sync
from actorjobs._store.backends.registry import get_dialect
from actorjobs._store.sql.migrate import check_schema, delete_all
from actorjobs._support.clock import SystemClock
from actorjobs.integrations.django._database import external_database


def database() -> str:
    """The alias of the database with the runs."""
    alias: str = getattr(settings, "ACTORJOBS", {}).get("database", "default")
    return alias


def follow(using: str, **kwargs: Any) -> None:
    """After `migrate`: bring our tables to the version that this code needs. After `flush`, which also ends each
    `TransactionTestCase`: empty them."""
    if using == database():
        store = external_database(using)
        resolve_sync(check_schema(store, get_dialect(store.url, SystemClock()), migrate=True))
        if "plan" not in kwargs:  # `migrate` has one
            store.write_sync(delete_all)
