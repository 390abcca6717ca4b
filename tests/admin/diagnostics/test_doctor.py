"""Tests for the `doctor` checks of database servers."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator

import pytest
from sqlalchemy import text
from sqlalchemy.engine import make_url
from sqlalchemy.ext.asyncio import AsyncEngine

import actorjobs as aj
from actorjobs._admin.diagnostics import doctor
from actorjobs._store.backends.postgres import server_info
from actorjobs._store.sql import diagnostics
from tests.conftest import MakeRuntime
from tests.store.databases import admin_engine
from tests.support.waiting import answered, becomes, polling


@aj.job("test:nothing")
async def nothing() -> None: ...


@pytest.fixture(autouse=True)
def zero_thresholds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "OLD_TRANSACTION_SECONDS", 0.0)
    monkeypatch.setattr(server_info, "TRANSACTION_XID_AGE_THRESHOLD", 0)


@pytest.fixture
async def engine(any_url: str) -> AsyncGenerator[AsyncEngine]:
    engine = admin_engine(any_url, isolation_level="REPEATABLE READ")
    yield engine
    await engine.dispose()


async def session_findings(runtime: aj.Runtime, session: int, check: str = "old transaction") -> list[doctor.Finding]:
    """Return the findings about one session, ignoring the sessions of other tests."""
    await asyncio.sleep(0.15)  # InnoDB refreshes its transaction list only after 0.1 s without a read.
    findings = [finding for finding in await runtime.diagnose() if finding.check == check]
    return [finding for finding in findings if f" {session} (" in finding.message]


async def test_reports_an_idle_transaction_with_a_working_remedy(
    any_url: str, engine: AsyncEngine, make_runtime: MakeRuntime
) -> None:
    session_id_sql = "pg_backend_pid()" if engine.dialect.name == "postgresql" else "connection_id()"
    query = text(f"SELECT {session_id_sql}, count(*) FROM actorjobs_runs WHERE payload = 'canary'")
    async with make_runtime(nothing, store=any_url).client() as runtime, engine.connect() as forgotten:
        session = (await forgotten.execute(query)).one()[0]

        async def is_gone() -> bool:
            return not await session_findings(runtime, session)

        try:
            # Read only until it appears. On MySQL, the statements of other tests can make any read come up empty.
            async for _ in polling():
                findings = await session_findings(runtime, session)
                if any("idle in transaction), open for " in finding.message for finding in findings):
                    break
            [finding] = findings
            assert (finding.level, "canary" in str(finding)) == ("warning", False)
            async with engine.connect() as other:
                await other.execute(text(finding.advice.partition(": ")[2]))
            await becomes(is_gone)
        finally:
            await forgotten.invalidate()  # A rollback would fail and mask the original error.


async def test_reports_a_session_that_holds_locks(
    any_url: str, engine: AsyncEngine, make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "LOCKED_SECONDS", 0)
    session_id_sql = "pg_backend_pid()" if engine.dialect.name == "postgresql" else "connection_id()"
    async with make_runtime(nothing, store=any_url).client() as runtime:
        run = await nothing.dispatch()
        await runtime.store.schedules.put(aj.Schedule("hourly", job=nothing, every=3600))
        async with engine.begin() as frozen:
            session = (await frozen.execute(text(f"SELECT {session_id_sql}, count(*) FROM actorjobs_schedules"))).one()[
                0
            ]
            assert not await session_findings(runtime, session, "locks")
            await frozen.execute(text("SELECT 1 FROM actorjobs_schedules FOR UPDATE"))
            await becomes(lambda: session_findings(runtime, session, "locks"))
        async with engine.begin() as frozen:
            session = (await frozen.execute(text(f"SELECT {session_id_sql} FROM actorjobs_runs FOR UPDATE"))).one()[0]
            waiting = asyncio.create_task(answered(lambda: runtime.runs.cancel(run.id)))
            await becomes(lambda: session_findings(runtime, session, "locks"))
        await waiting


async def test_warns_if_workers_need_more_connections_than_the_server_allows(
    any_url: str, make_runtime: MakeRuntime
) -> None:
    async with make_runtime(nothing, store=f"{any_url}?pool_size=1000") as runtime:

        async def is_reported() -> bool:
            [finding] = [finding for finding in await runtime.diagnose() if finding.check == "connections"]
            return finding.level == "warning" and finding.message.endswith("active workers need 333 at full load")

        await becomes(is_reported)


async def test_unprivileged_user_gets_no_findings_about_other_sessions(
    any_url: str, engine: AsyncEngine, make_runtime: MakeRuntime
) -> None:
    name = f"aj{os.urandom(6).hex()}"
    url = make_url(any_url)
    if engine.dialect.name == "postgresql":
        session_id_sql = "pg_backend_pid()"
        user = name
        tables = "ALL TABLES IN SCHEMA public"
        create = f"CREATE ROLE {name} LOGIN PASSWORD 'a-password'"
        cleanup = (f"DROP OWNED BY {name}", f"DROP ROLE {name}")
    else:
        session_id_sql = "connection_id()"
        user = f"{name}@'%'"
        tables = f"{url.database}.*"
        create = f"CREATE USER {user} IDENTIFIED BY 'a-password'"
        cleanup = (f"DROP USER {user}",)
    async with engine.begin() as admin:
        await admin.execute(text(create))
        await admin.execute(text(f"GRANT SELECT ON {tables} TO {user}"))
    restricted = url.set(username=name, password="a-password").render_as_string(hide_password=False)
    try:
        async with (
            make_runtime(nothing, store=any_url).client() as runtime,
            make_runtime(nothing, store=restricted).client() as reader,
            engine.connect() as forgotten,
        ):
            session = (await forgotten.execute(text(f"SELECT {session_id_sql}, count(*) FROM actorjobs_runs"))).one()[0]
            await becomes(lambda: session_findings(runtime, session))
            findings = await reader.diagnose()
            assert not [finding for finding in findings if finding.check in ("old transaction", "server")]
            assert [finding.check for finding in findings].count("connections") == 1
            if engine.dialect.name != "postgresql":
                assert "not checked, because this user lacks permission to list them" in str(findings)
    finally:
        async with engine.begin() as admin:
            for statement in cleanup:
                await admin.execute(text(statement))


async def test_reports_that_transactions_could_not_be_listed(
    mariadb_url: str, make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Signal the error, because its real cause would affect every session of the server.
    failure = text("SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 3854")
    monkeypatch.setattr("actorjobs._store.backends.mysql.server_info._TRANSACTIONS", failure)
    async with make_runtime(nothing, store=mariadb_url).client() as runtime:
        assert "not checked, because the server could not list them" in str(await runtime.diagnose())


async def test_tables_that_anon_can_read_are_reported_with_a_working_repair(
    postgres_url: str, make_runtime: MakeRuntime
) -> None:
    async with make_runtime(nothing, store=postgres_url).client() as runtime:

        async def diagnose_after(*statements: str) -> list[doctor.Finding]:
            async with runtime.store.engine.begin() as connection:
                for statement in statements:
                    await connection.execute(text(statement))
            return [finding for finding in await runtime.diagnose() if finding.check == "privileges"]

        # A role belongs to the whole server, so this role is never dropped. It cannot log in.
        create_role = "DO $$ BEGIN CREATE ROLE anon; EXCEPTION WHEN duplicate_object THEN NULL; END $$"
        assert await diagnose_after(create_role, "CREATE TABLE orders ()", "GRANT SELECT ON orders TO anon") == []
        grants = ["GRANT ALL ON actorjobs_runs TO anon", "GRANT SELECT (id) ON actorjobs_events TO PUBLIC"]
        assert await diagnose_after(*grants, "REVOKE USAGE ON SCHEMA public FROM PUBLIC") == []

        [finding] = await diagnose_after("GRANT USAGE ON SCHEMA public TO PUBLIC")
        assert (finding.level, "2 tables" in finding.message) == ("warning", True)
        assert await diagnose_after(finding.advice.partition("run: ")[2]) == []

        [finding] = await diagnose_after(*grants, "ALTER TABLE actorjobs_runs ENABLE ROW LEVEL SECURITY")
        assert " ON public.actorjobs_events FROM " in finding.advice
        await diagnose_after("ALTER TABLE actorjobs_runs DISABLE ROW LEVEL SECURITY", "DROP TABLE orders")
        assert await diagnose_after("REVOKE ALL ON actorjobs_runs, actorjobs_events FROM PUBLIC, anon") == []


async def test_stale_sequences_are_reported_with_a_working_repair(postgres_url: str, make_runtime: MakeRuntime) -> None:
    async with make_runtime(nothing, store=postgres_url).client() as runtime:

        async def execute(script: str) -> None:
            async with runtime.store.engine.begin() as connection:
                for statement in filter(None, script.split(";")):
                    await connection.execute(text(statement))

        async def findings() -> list[doctor.Finding]:
            return [finding for finding in await runtime.diagnose() if finding.check == "sequences"]

        reset = "SELECT setval(oid, 1, false) FROM pg_class WHERE relkind = 'S'"
        first = await nothing.dispatch()
        second = await nothing.dispatch()
        await execute(reset)
        await runtime.runs.cancel(first.id)
        assert await findings() == []

        await execute(reset)
        [finding] = await findings()
        assert (finding.level, "actorjobs_events_id_seq" in finding.message) == ("error", True)
        repair = finding.advice.partition("run: ")[2]
        with pytest.raises(aj.StoreUnavailable, match="sequence that is behind its table") as raised:
            await runtime.runs.cancel(second.id)
        assert repair in str(raised.value)

        await execute(repair)
        assert await findings() == []
        await runtime.runs.cancel(second.id)
