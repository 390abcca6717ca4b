"""The grants in `deploy/` prevent the application from changing the audit log."""

from __future__ import annotations

import os
from collections.abc import AsyncGenerator
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from sqlalchemy import text, update
from sqlalchemy.engine import make_url
from sqlalchemy.exc import DBAPIError

import actorjobs as aj
from actorjobs._store.schema.tables import audit_log
from actorjobs.web import Dashboard, Tokens, User
from tests.project.deploy.test_postgres_roles import PASSWORD, Database, database, flaky
from tests.store.conformance.retention import purge
from tests.store.databases import admin_engine
from tests.support import ROOT
from tests.support.waiting import becomes

__all__ = ["database"]

GRANTS = (ROOT / "deploy" / "mysql-grants.sql").read_text(encoding="utf-8")
TOKEN = "token-of-ann-0123"


@pytest.fixture
async def restricted_url(mariadb_url: str) -> AsyncGenerator[str]:
    name = f"aj{os.getpid()}{os.urandom(3).hex()}"
    engine = admin_engine(mariadb_url, isolation_level="AUTOCOMMIT")
    async with engine.connect() as connection:
        await connection.execute(text(f"CREATE USER {name} IDENTIFIED BY '{PASSWORD}'"))
        try:
            for grant in (await connection.execute(text(GRANTS.replace("jobs_worker", name)))).scalars().all():
                await connection.execute(text(grant))
            yield make_url(mariadb_url).set(username=name, password=PASSWORD).render_as_string(hide_password=False)
        finally:
            await connection.execute(text(f"DROP USER {name}"))
    await engine.dispose()


async def test_audit_log_is_append_only_on_postgres(database: Database) -> None:
    await check_append_only(database.url_for("worker"), owner_url=database.url_for("owner"))
    async with aj.Runtime(store=database.url_for("reader")).client() as reader, new_browser(reader) as browser:
        assert (await browser.post("/signin", data={"token": TOKEN})).status_code == 200
        assert (await browser.post("/signout")).status_code == 401


@pytest.mark.quick_everywhere
async def test_audit_log_is_append_only_on_mariadb_and_mysql(restricted_url: str, mariadb_url: str) -> None:
    await check_append_only(restricted_url, owner_url=mariadb_url)


def new_browser(runtime: aj.Runtime) -> httpx.AsyncClient:
    transport = httpx.ASGITransport(Dashboard(runtime, authorize=Tokens({TOKEN: User(name="ann", role="operator")})))
    return httpx.AsyncClient(transport=transport, base_url="http://test", follow_redirects=True)


async def check_append_only(url: str, *, owner_url: str) -> None:
    async with aj.Runtime(store=owner_url).client() as owner:
        await owner.audit.record("old", "it")
        async with owner.store.engine.begin() as connection:
            await connection.execute(update(audit_log).values(at=datetime.now(UTC) - timedelta(days=400)))
    async with aj.Runtime(store=url, jobs=[flaky]) as runtime, new_browser(runtime) as browser:
        assert (await browser.post("/signin", data={"token": TOKEN})).status_code == 200
        run = (await browser.post("/api/v1/runs", json={"job": flaky.name, "payload": {}})).json()["id"]
        await runtime.runs.wait(run, 60)
        await runtime.dispatch(flaky.options(delay=3600))
        started = (await browser.post("/api/v1/bulk", json={"action": "cancel", "q": "state:scheduled"})).json()

        async def is_finished() -> bool:
            return bool((await browser.get(f"/api/v1/operations/{started['operation']}")).json()["is_finished"])

        await becomes(is_finished)
        await browser.post("/signout")
        await runtime.queues.pause("default")
        expected = ["old", "sign in", "dispatch", "cancel", "cancel details", "cancel finished", "sign out", "pause"]
        for statement in (
            "UPDATE actorjobs_audit_log SET action = 'x'",
            "DELETE FROM actorjobs_audit_log",
            "TRUNCATE actorjobs_audit_log",
        ):
            with pytest.raises(DBAPIError, match="denied"):
                async with runtime.store.engine.begin() as connection:
                    await connection.execute(text(statement))
        with pytest.raises(aj.errors.StorePermissionDenied):
            await runtime.audit.purge(datetime.now(UTC))
        assert runtime.health == {}
    # The first retention sweep is denied permission to delete the old entry.
    async with aj.Runtime(store=url).client() as client:
        assert await purge(client.store, dict.fromkeys(aj.RunState, 0.0)) == 2
        assert [entry.action async for entry in client.audit.export()] == expected
    async with aj.Runtime(store=owner_url).client() as owner:
        assert await owner.audit.purge(datetime.now(UTC) - timedelta(days=365)) == 1
        assert [entry.action async for entry in owner.audit.export()] == [*expected[1:], "purge"]
