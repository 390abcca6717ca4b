"""Temporary database users, and a workload to rotate their passwords under."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Any

from sqlalchemy import make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.pool import NullPool

import actorjobs as aj
from tests.store.databases import admin_engine, query_sessions
from tests.support.waiting import TIMEOUT_SECONDS

SECRET = "secret-canary"


@aj.job("credentials:double")
async def double(n: int) -> int:
    await asyncio.sleep(0.05)
    return 2 * n


def new_token() -> str:
    """Return a password with the length and the metacharacters of an RDS IAM token."""
    return f"db.example:5432/?Action=connect&DBUser=a@b#{SECRET}&X-Amz-Token=%2F+{secrets.token_hex(900)}%3D"


class Account:
    """A user with access to the tables of one PostgreSQL, MariaDB, or MySQL database."""

    def __init__(self, admin_url: str) -> None:
        self._admin_url = admin_url
        self._is_postgres = admin_url.startswith("postgres")
        self.name = f"aj_{secrets.token_hex(6)}"
        self.password = ""

    @property
    def url(self) -> str:
        url = make_url(self._admin_url).set(username=self.name, password=self.password)
        return url.render_as_string(hide_password=False)

    async def __aenter__(self) -> Account:
        await self.execute(f"CREATE USER {self.name}")
        tables = "ALL TABLES IN SCHEMA public" if self._is_postgres else f"{make_url(self._admin_url).database}.*"
        await self.execute(f"GRANT ALL ON {tables} TO {self.name}")
        if self._is_postgres:
            await self.execute(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {self.name}")
        await self.rotate()
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._is_postgres:
            await self.execute(f"DROP OWNED BY {self.name}")
        await self.execute(f"DROP USER {self.name}")

    async def execute(self, sql: str) -> list[Any]:
        """Run a statement as the administrator, and return its first column."""
        async with admin_engine(self._admin_url, isolation_level="AUTOCOMMIT", poolclass=NullPool).connect() as admin:
            result = await admin.execute(text(sql))
            return list(result.scalars()) if result.returns_rows else []

    async def rotate(self) -> None:
        """Change the password, and kill the user's connections."""
        if self._is_postgres:
            self.password = new_token()
            await self.execute(f"ALTER USER {self.name} PASSWORD '{self.password}'")
            sessions = f"pg_stat_activity WHERE usename = '{self.name}'"
            await self.execute(f"SELECT pg_terminate_backend(pid, 60000) FROM {sessions}")
            return
        self.password = new_token()[:200]  # Without TLS, MySQL's login encrypts it as a single RSA block.
        await self.execute(f"ALTER USER {self.name} IDENTIFIED BY '{self.password}'")
        query = f"SELECT id FROM information_schema.processlist WHERE user = '{self.name}'"
        async with admin_engine(self._admin_url, poolclass=NullPool).connect() as admin:
            session_ids = await query_sessions(admin, query)
        for session in session_ids:
            with suppress(DBAPIError):  # The session has already ended.
                await self.execute(f"KILL {session}")


@asynccontextmanager
async def steady_load(client: aj.Runtime) -> AsyncGenerator[None]:
    """Dispatch runs throughout a block, then check that every run has succeeded."""
    handles = [await client.dispatch(double.envelope(0))]
    await handles[0].result(timeout=TIMEOUT_SECONDS)
    stop = asyncio.Event()

    async def dispatch() -> None:
        while not stop.is_set():
            await asyncio.sleep(0.03)
            handles.append(await client.dispatch(double.envelope(len(handles))))

    handles += [await client.dispatch(double.envelope(n)) for n in range(1, 30)]
    task = asyncio.create_task(dispatch())
    try:
        yield
    finally:
        stop.set()
        await task
    assert [await handle.result(timeout=TIMEOUT_SECONDS) for handle in handles] == [2 * n for n in range(len(handles))]
