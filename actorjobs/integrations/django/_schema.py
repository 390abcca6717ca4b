"""Migrate the actorjobs tables when Django runs its migrations."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.db import connections

from actorjobs._support.clock import SystemClock


def database() -> str:
    """Return the alias of the database that stores the runs."""
    alias: str = getattr(settings, "ACTORJOBS", {}).get("database", "default")
    return alias


def sync_schema(using: str, **kwargs: Any) -> None:
    """Migrate the actorjobs tables on `migrate`, and empty them after a `flush`.

    Django also runs `flush` at the end of each `TransactionTestCase`.
    """
    if using == database() and not _is_in_tenant_schema(using):
        from actorjobs._store.backends.external import resolve_sync
        from actorjobs._store.backends.registry import get_dialect
        from actorjobs._store.sql.migrate import check_schema, delete_all
        from actorjobs.integrations.django._database import external_database

        store = external_database(using)
        resolve_sync(check_schema(store, get_dialect(store.url, SystemClock()), migrate=True))
        if "plan" not in kwargs:  # `migrate` passes a plan, and `flush` does not.
            store.write_sync(delete_all)


def _is_in_tenant_schema(alias: str) -> bool:
    """Return `True` if django-tenants has selected one tenant, whereas all tenants share the runs."""
    public_schema = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
    return (
        hasattr(settings, "TENANT_MODEL") and getattr(connections[alias], "schema_name", public_schema) != public_schema
    )
