"""PgQueuer on PostgreSQL, with asyncpg."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any


async def connect(url: str) -> tuple[Any, Any]:
    """Return a new connection, and PgQueuer's queries on that connection."""
    pgqueuer = import_module("pgqueuer")
    connection = await import_module("asyncpg").connect(url)
    return connection, pgqueuer.Queries(pgqueuer.AsyncpgDriver(connection))


@asynccontextmanager
async def open_pool(url: str, **options: Any) -> AsyncGenerator[Any]:
    """Yield PgQueuer's queries on a new pool."""
    pgqueuer = import_module("pgqueuer")
    async with import_module("asyncpg").create_pool(url, **options) as pool:
        yield pgqueuer.Queries(pgqueuer.AsyncpgPoolDriver(pool))


async def migrate(url: str) -> None:
    connection, queries = await connect(url)
    await queries.install()
    await connection.close()


async def create_worker(url: str) -> Any:
    _, queries = await connect(url)
    return import_module("pgqueuer").PgQueuer(queries.driver)
