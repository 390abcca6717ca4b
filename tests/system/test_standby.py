"""A primary that retains dead rows for a standby or for an abandoned prepared transaction."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import asyncpg
import pytest

from actorjobs._admin.diagnostics import doctor
from actorjobs._store.backends.postgres import server_info as server_info
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from tests.support.waiting import becomes
from tests.system.support import postgres
from tests.system.support.postgres import PostgresServer


@pytest.mark.long
async def test_doctor_reports_prepared_transactions_and_replication_slots(
    postgres_programs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "OLD_TRANSACTION_SECONDS", 0.0)
    monkeypatch.setattr(server_info, "TRANSACTION_XID_AGE_THRESHOLD", 0)
    monkeypatch.setattr(server_info, "SLOT_XID_AGE_THRESHOLD", 0)
    extra_settings = "-c max_prepared_transactions=2 -c hot_standby_feedback=on -c wal_receiver_status_interval=1"
    monkeypatch.setattr(postgres, "SETTINGS", f"{postgres.SETTINGS} {extra_settings}")
    async with AsyncExitStack() as stack:
        primary = await stack.enter_async_context(PostgresServer(postgres_programs))
        store = await open_store(primary.url, namespace="default", clock=SystemClock())
        stack.push_async_callback(store.close)
        await store.migrate()

        async def doctor_reports(fragment: str) -> bool:
            return any(
                fragment in f"{finding.message} {finding.advice}" for finding in await doctor.diagnose(store, {}, {})
            )

        session = await asyncpg.connect(primary.url)
        await session.execute("BEGIN; CREATE TABLE mine (id int); PREPARE TRANSACTION 'transfer'")
        assert await doctor_reports("ROLLBACK PREPARED 'transfer'")
        await session.execute("ROLLBACK PREPARED 'transfer'")
        await session.close()
        assert not await doctor_reports("transfer")
        standby = await stack.enter_async_context(PostgresServer(postgres_programs, primary=primary))
        await becomes(lambda: doctor_reports("replication slot standby (in use)"))
        await standby.stop("fast")
        await becomes(lambda: doctor_reports("replication slot standby (not in use)"))
        await standby.start()
