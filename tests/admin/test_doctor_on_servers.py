"""What `doctor` says about a database server."""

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
from actorjobs._store.backends.postgres import server_info as server_info
from actorjobs._store.sql import diagnostics
from tests.conftest import MakeRuntime
from tests.store.databases import admin_engine
from tests.support.waiting import answered, becomes


@aj.job("test:nothing")
async def nothing() -> None: ...


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "OLD_TRANSACTION_SECONDS", 0.0)
    monkeypatch.setattr(server_info, "MANY_TRANSACTIONS", 0)


@pytest.fixture
async def engine(any_url: str) -> AsyncGenerator[AsyncEngine]:
    engine = admin_engine(any_url, isolation_level="REPEATABLE READ")
    yield engine
    await engine.dispose()


async def told_of(runtime: aj.Runtime, session: int, check: str = "old transaction") -> list[doctor.Finding]:
    """What is found about the transactions of this session. Those of other tests are found too."""
    await asyncio.sleep(0.15)  # InnoDB renews what it tells only if nobody has asked for a tenth of a second
    found = [one for one in await runtime.diagnose() if one.check == check]
    return [one for one in found if f" {session} (" in one.message]


async def test_a_forgotten_transaction_is_named_and_how_to_end_it(
    any_url: str, engine: AsyncEngine, make_runtime: MakeRuntime
) -> None:
    own = "pg_backend_pid()" if engine.dialect.name == "postgresql" else "connection_id()"
    query = text(f"SELECT {own}, count(*) FROM actorjobs_runs WHERE payload = 'canary'")
    async with make_runtime(nothing, store=any_url).client() as runtime, engine.connect() as forgotten:
        session = (await forgotten.execute(query)).one()[0]

        async def is_idle() -> bool:
            return any("idle in transaction), open for " in one.message for one in await told_of(runtime, session))

        async def is_gone() -> bool:
            return not await told_of(runtime, session)

        try:
            await becomes(is_idle)
            [finding] = await told_of(runtime, session)
            assert (finding.level, "canary" in str(finding)) == ("warning", False)
            async with engine.connect() as other:
                await other.execute(text(finding.advice.partition(": ")[2]))
            await becomes(is_gone)
        finally:
            await forgotten.invalidate()  # its end would fail, and hide what went wrong


async def test_a_session_that_holds_locks_is_named(
    any_url: str, engine: AsyncEngine, make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostics, "LOCKED_SECONDS", 0)
    own = "pg_backend_pid()" if engine.dialect.name == "postgresql" else "connection_id()"
    async with make_runtime(nothing, store=any_url).client() as runtime:
        run = await nothing.dispatch()
        await runtime.store.schedules.put(aj.Schedule("hourly", job=nothing, every=3600))
        async with engine.begin() as frozen:
            session = (await frozen.execute(text(f"SELECT {own}, count(*) FROM actorjobs_schedules"))).one()[0]
            assert not await told_of(runtime, session, "locks")
            await frozen.execute(text("SELECT 1 FROM actorjobs_schedules FOR UPDATE"))
            await becomes(lambda: told_of(runtime, session, "locks"))
        async with engine.begin() as frozen:
            session = (await frozen.execute(text(f"SELECT {own} FROM actorjobs_runs FOR UPDATE"))).one()[0]
            waiting = asyncio.create_task(answered(lambda: runtime.runs.cancel(run.id)))
            await becomes(lambda: told_of(runtime, session, "locks"))
        await waiting


async def test_a_fleet_that_may_open_more_connections_than_the_server_takes(
    any_url: str, make_runtime: MakeRuntime
) -> None:
    async with make_runtime(nothing, store=f"{any_url}?pool_size=1000") as runtime:

        async def is_told() -> bool:
            [finding] = [one for one in await runtime.diagnose() if one.check == "connections"]
            return finding.level == "warning" and finding.message.endswith(
                "the living workers need 333 when they are busy"
            )

        await becomes(is_told)


async def test_a_user_who_may_not_see_the_sessions_of_others_hears_nothing_of_them(
    any_url: str, engine: AsyncEngine, make_runtime: MakeRuntime
) -> None:
    name, address = f"aj{os.urandom(6).hex()}", make_url(any_url)
    if engine.dialect.name == "postgresql":
        own, user, tables = "pg_backend_pid()", name, "ALL TABLES IN SCHEMA public"
        made, gone = f"CREATE ROLE {name} LOGIN PASSWORD 'a-password'", (f"DROP OWNED BY {name}", f"DROP ROLE {name}")
    else:
        own, user, tables = "connection_id()", f"{name}@'%'", f"{address.database}.*"
        made, gone = f"CREATE USER {user} IDENTIFIED BY 'a-password'", (f"DROP USER {user}",)
    async with engine.begin() as admin:
        await admin.execute(text(made))
        await admin.execute(text(f"GRANT SELECT ON {tables} TO {user}"))
    restricted = address.set(username=name, password="a-password").render_as_string(hide_password=False)
    try:
        async with (
            make_runtime(nothing, store=any_url).client() as runtime,
            make_runtime(nothing, store=restricted).client() as reader,
            engine.connect() as forgotten,
        ):
            session = (await forgotten.execute(text(f"SELECT {own}, count(*) FROM actorjobs_runs"))).one()[0]
            await becomes(lambda: told_of(runtime, session))
            findings = await reader.diagnose()
            assert not [one for one in findings if one.check in ("old transaction", "server")]
            assert [one.check for one in findings].count("connections") == 1
    finally:
        async with engine.begin() as admin:
            for statement in gone:
                await admin.execute(text(statement))


async def test_stale_sequences_are_reported_with_a_working_repair(postgres_url: str, make_runtime: MakeRuntime) -> None:
    async with make_runtime(nothing, store=postgres_url).client() as runtime:

        async def execute(script: str) -> None:
            async with runtime.store.engine.begin() as connection:
                for statement in filter(None, script.split(";")):
                    await connection.execute(text(statement))

        async def findings() -> list[doctor.Finding]:
            return [one for one in await runtime.diagnose() if one.check == "sequences"]

        reset = "SELECT setval(oid, 1, false) FROM pg_class WHERE relkind = 'S'"
        first, second = await nothing.dispatch(), await nothing.dispatch()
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
