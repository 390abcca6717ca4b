"""Nothing is acknowledged while the synchronous standby is missing.

Each test first writes with `synchronous_commit = local`, which leaves the same state as a
canceled wait, and then repeats the write.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._brokers.job_message import JobMessage
from actorjobs._model.claims import ClaimRequest, release_claim
from actorjobs._model.durable import Entry
from actorjobs._runtime.external import recorder
from actorjobs._runtime.internals import get_store
from tests.project.deploy.test_postgres_roles import SQL as ROLES_SQL
from tests.support import ROOT
from tests.support.waiting import becomes
from tests.system.replication.support import diagnose_replication, fetch_value, migrate
from tests.system.support.postgres import PostgresServer

LOCAL = "?options=-c%20synchronous_commit%3Dlocal"


@aj.job("standby:plain")
async def plain(n: int = 0) -> None: ...


@aj.job("standby:unique", unique=aj.Unique())
async def unique(n: int = 0) -> None: ...


@aj.job("standby:durable")
async def durable(ctx: aj.DurableContext) -> None: ...


keyed = plain.options(idempotency_key="key")


@pytest.fixture(scope="module")
def primary(postgres_programs: Path) -> Iterator[str]:
    """Yield the URL of a server with the roles from deploy/, whose commits wait forever."""
    server = PostgresServer(postgres_programs, settings="-c synchronous_standby_names=missing -c wal_level=logical")

    async def set_up() -> None:
        await migrate(server.url + LOCAL)
        connection = await asyncpg.connect(server.url + LOCAL)
        await connection.execute(ROLES_SQL)
        await connection.execute(
            "CREATE ROLE jobs_producer LOGIN; GRANT SELECT, INSERT ON ALL TABLES IN SCHEMA public TO jobs_producer"
        )
        await connection.close()

    asyncio.run(server.__aenter__())
    try:
        asyncio.run(set_up())
        yield server.url
    finally:
        asyncio.run(server.__aexit__(None, None, None))


def as_role(url: str, role: str) -> str:
    return url.replace("actorjobs@", f"jobs_{role}@")


@asynccontextmanager
async def open_clients(primary: str, role: str, options: str = "") -> AsyncGenerator[tuple[aj.Runtime, aj.Runtime]]:
    """Yield a client that commits locally, and a client that needs the standby."""
    shared: dict[str, Any] = {"namespace": f"n{os.urandom(4).hex()}", "jobs": [plain, unique, durable]}
    async with (
        aj.Runtime(store=primary + LOCAL, **shared).client() as local,
        aj.Runtime(store=as_role(primary, role) + options, **shared).client() as client,
    ):
        yield local, client


async def cancel_waits(primary: str, operation: Awaitable[object]) -> int:
    """Await an operation while canceling every wait for the standby, and count the waits."""
    task = asyncio.ensure_future(operation)
    count = 0
    while not task.done():
        count += await fetch_value(
            primary, "SELECT count(pg_cancel_backend(pid)) FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        )
        await asyncio.wait({task}, timeout=0.05)
    await task
    return count


async def assert_unacknowledged(primary: str, operation: Awaitable[object]) -> None:
    with pytest.raises(aj.StoreUnavailable, match="synchronous standby") as raised:
        await cancel_waits(primary, operation)
    assert raised.value.may_have_committed


async def create_batch(runtime: aj.Runtime, _run: aj.Envelope) -> None:
    async with runtime.batch("import", key="key"):
        pass


OPERATIONS: dict[str, tuple[str, Callable[[aj.Runtime, aj.Envelope], Awaitable[object]]]] = {
    "new run": ("producer", lambda runtime, _: runtime.dispatch(plain.envelope())),
    "same envelope": ("producer", lambda runtime, run: runtime.dispatch(run)),
    "same envelopes": ("producer", lambda runtime, run: runtime.dispatch_many([run])),
    "key": ("client", lambda runtime, _: runtime.dispatch(keyed.envelope())),
    "unique": ("client", lambda runtime, _: runtime.dispatch(unique.envelope())),
    "bulk": ("client", lambda runtime, _: runtime.dispatch_many([keyed.envelope(), unique.envelope()])),
    "batch": ("client", create_batch),
    "message": ("client", lambda runtime, run: runtime.runs.send(run.id, "paid", key="key")),
    "early message": ("client", lambda runtime, _: runtime.runs.send(durable.key("later"), "paid", key="key")),
    "cancel": ("client", lambda runtime, run: runtime.runs.cancel(run.id)),
    "cancel many": ("client", lambda runtime, _: runtime.runs.cancel_many(job="standby:durable")),
    "pause": ("worker", lambda runtime, _: runtime.queues.pause("default")),
}


@pytest.mark.parametrize("options", ["", "?prepared_statements=off"])
@pytest.mark.parametrize("name", OPERATIONS)
async def test_repeated_write_is_not_acknowledged(primary: str, name: str, options: str) -> None:
    role, perform = OPERATIONS[name]
    async with open_clients(primary, role, options) as (local, client):
        run = durable.envelope()
        await local.dispatch(run)
        await perform(local, run)
        await assert_unacknowledged(primary, perform(client, run))


@pytest.mark.parametrize("options", ["", "?prepared_statements=off"])
async def test_repeated_writes_of_worker_are_not_acknowledged(primary: str, options: str) -> None:
    async with open_clients(primary, "worker", options) as runtimes:
        await runtimes[0].dispatch(durable.envelope())
        local, store = map(get_store, runtimes)
        request = ClaimRequest(queue="default", jobs={"standby:durable": 1}, limit=1)
        [result] = await local.attempts.claim_due([request], "worker")
        [claim] = result.claims
        steps = [(claim.fence, Entry("charge", "step", state="done"))]
        await local.journal.save(steps)
        await assert_unacknowledged(primary, store.journal.save(steps))
        await local.attempts.settle([release_claim(claim)])
        await assert_unacknowledged(primary, store.attempts.settle([release_claim(claim)]))


@pytest.mark.parametrize("options", ["", "?prepared_statements=off"])
async def test_idle_polls_do_not_wait(primary: str, options: str) -> None:
    async with open_clients(primary, "worker", options) as (_, client):
        store = get_store(client)
        requests = [ClaimRequest(queue=queue, jobs={"standby:plain": 1}, limit=1) for queue in "ab"]
        assert not await cancel_waits(primary, store.attempts.claim_due(requests[:1], "worker"))
        assert not await cancel_waits(primary, store.attempts.claim_due(requests, "worker"))
        assert not await cancel_waits(primary, store.dependencies.sweep())


async def test_commit_of_application_waits_after_duplicate(primary: str) -> None:
    async def with_sqlalchemy() -> None:
        async with client.store.engine.begin() as connection:
            await connection.execute(text("SELECT pg_current_xact_id()"))  # An ID alone causes no wait.
            await client.dispatch_many([run], tx=connection)

    async def with_asyncpg() -> None:
        connection = await asyncpg.connect(as_role(primary, "producer"))
        async with connection.transaction():
            await client.dispatch_many([run], tx=connection)
        await connection.close()

    async with open_clients(primary, "producer") as (local, client):
        run = plain.envelope()
        await local.dispatch(run)
        for dispatch in (with_sqlalchemy, with_sqlalchemy, with_asyncpg):  # The second call tries the fast path.
            assert await cancel_waits(primary, dispatch())


DJANGO_SCRIPT = """
import django
import actorjobs as aj

django.setup()
from tests.system.replication.test_synchronous_standby import keyed

for _ in range(2):
    try:
        keyed.dispatch_sync()
    except aj.StoreUnavailable as error:
        assert error.may_have_committed and "synchronous standby" in str(error), error
    else:
        raise SystemExit("The dispatch was acknowledged.")
"""


async def test_django_dispatch_is_not_acknowledged(primary: str) -> None:
    variables = {
        "DATABASE_URL": as_role(primary, "client"),
        "DJANGO_SETTINGS_MODULE": "tests.integrations.django.settings",
    }
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", DJANGO_SCRIPT, env=os.environ | variables, cwd=ROOT
    )
    await cancel_waits(primary, process.wait())
    assert process.returncode == 0


async def test_published_job_stays_in_broker(primary: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A message is acknowledged if `record` returns, and rejected if `record` times out."""
    message = JobMessage(
        type="standby:plain", message_id="key", priority=None, headers={}, body=b"{}", run_id=plain.envelope().id
    )

    async def record(runtime: aj.Runtime) -> None:
        session = runtime._client
        await recorder.JobRecorder(session.services, session.pipeline, {"default": aj.Queue()}).record(
            "default", message
        )

    async with open_clients(primary, "worker") as (local, client):
        await record(local)
        await assert_unacknowledged(primary, record(client))
        monkeypatch.setattr(recorder, "RECORD_TIMEOUT", 0)
        await assert_unacknowledged(primary, record(client))
        await cancel_waits(primary, client.close())


async def test_barrier_is_hidden_from_logical_decoding(primary: str) -> None:
    async with open_clients(primary, "producer") as (local, client):
        run = plain.envelope()
        await local.dispatch(run)
        await fetch_value(primary + LOCAL, "SELECT pg_create_logical_replication_slot('cdc', 'test_decoding')")
        await assert_unacknowledged(primary, client.dispatch(run))
    changes = await fetch_value(
        primary + LOCAL, "SELECT array_agg(data) FROM pg_logical_slot_get_changes('cdc', NULL, NULL)"
    )
    assert {change.split()[0] for change in changes or ()} <= {"BEGIN", "COMMIT"}


@pytest.mark.parametrize(("options", "expected"), [("", "so writes wait"), (LOCAL, "synchronous_commit is local")])
async def test_doctor_warns(primary: str, options: str, expected: str) -> None:
    finding = await diagnose_replication(as_role(primary, "reader") + options)
    assert finding.level == "warning"
    assert expected in finding.message


async def test_dispatch_that_waits_for_the_standby_blocks_no_notification(primary: str) -> None:
    async with open_clients(primary, "client") as (_, client):
        dispatch = asyncio.create_task(client.dispatch(plain.envelope()))
        await becomes(
            lambda: fetch_value(primary, "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")
        )
        # A commit with a notification locks database 0.
        locks = await fetch_value(primary, "SELECT count(*) FROM pg_locks WHERE locktype = 'object' AND objid = 0")
        await assert_unacknowledged(primary, dispatch)
    assert locks == 0


async def test_role_that_cannot_read_the_workers_can_dispatch(primary: str) -> None:
    await fetch_value(primary + LOCAL, "REVOKE SELECT ON actorjobs_workers FROM jobs_producer")
    try:
        async with aj.Runtime(store=as_role(primary, "producer") + LOCAL, jobs=[plain]).client() as client:
            assert not (await client.dispatch(plain.envelope())).existing
    finally:
        await fetch_value(primary + LOCAL, "GRANT SELECT ON actorjobs_workers TO jobs_producer")
