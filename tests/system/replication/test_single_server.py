"""The parts of the protection against replicas that need no cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import event

import actorjobs as aj
from actorjobs._model.claims import ClaimRequest, release_claim
from actorjobs._runtime.internals import get_store
from actorjobs._store.durable import journal
from tests.support.waiting import TIMEOUT_SECONDS
from tests.system.replication.support import diagnose_replication, fetch_value


@aj.job("replication:plain")
async def plain() -> None: ...


@aj.job("replication:unique", unique=aj.Unique())
async def unique() -> None: ...


async def test_only_repeated_dispatches_need_barrier(postgres_url: str) -> None:
    statements: list[str] = []
    async with aj.Runtime(store=postgres_url, jobs=[plain, unique]).client() as client:
        database: Any = get_store(client)._database
        event.listen(database._engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
        single = [plain.envelope(), plain.options(idempotency_key="key").envelope(), unique.envelope()]
        bulk = [plain.envelope(), plain.envelope()]
        for barriers in (0, 4):
            for envelope in single:
                await client.dispatch(envelope)
            await client.dispatch_many(bulk)
            assert sum("pg_logical_emit_message" in statement for statement in statements) == barriers


async def test_reads_verify_claim(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[plain]).client() as client:
        store = get_store(client)
        await plain.dispatch()
        [result] = await store.attempts.claim_due([ClaimRequest(queue="default", jobs={plain.name: 1}, limit=1)], "me")
        [claim] = result.claims
        assert await store.journal.exist([claim.fence]) == [False]
        assert await store.attempts.find_owned("me", {claim.run_id: 1}) == {claim.run_id}
        for read in (store.journal.load, store.journal.exist):
            assert isinstance((await read([replace(claim, attempt=2).fence]))[0], aj.errors.LeaseLost)
        await store.attempts.settle([release_claim(claim)])
        assert not await store.attempts.find_owned("me", {claim.run_id: 1})


async def test_missing_claim_is_not_a_failure(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    read_claimed = journal.read_claimed
    charges: list[int] = []

    def hide_second_claim(connection: Any, query: Any, read: Any, attempts: dict[str, int]) -> list[Any]:
        return [] if 2 in attempts.values() else read_claimed(connection, query, read, attempts)

    @aj.job("replication:order", retry=aj.Retry(attempts=1))
    async def fulfill(ctx: aj.DurableContext) -> int:
        await ctx.step("charge", lambda: charges.append(ctx.attempt))
        await ctx.sleep("pause", 60)
        return ctx.attempt

    monkeypatch.setattr(journal, "read_claimed", hide_second_claim)
    clock = aj.VirtualClock()
    async with aj.Runtime(store=sqlite_url, jobs=[fulfill], clock=clock):
        handle = await fulfill.dispatch()
        await clock.advance(120)
        assert await handle.result(TIMEOUT_SECONDS) == 3
    assert charges == [1]


@pytest.mark.parametrize(
    ("name", "version"), [("CockroachDB", "CockroachDB CCL v24.3.0"), ("YugabyteDB", "PostgreSQL 15.2-YB-2.25.0.0-b0")]
)
async def test_unsupported_engines_are_rejected(postgres_url: str, name: str, version: str) -> None:
    await fetch_value(postgres_url, f"CREATE FUNCTION public.version() RETURNS text RETURN '{version}'")
    try:
        with pytest.raises(aj.InvalidOption, match=f"got {name}"):
            await diagnose_replication(f"{postgres_url}?options=-c%20search_path%3Dpublic,pg_catalog")
    finally:
        await fetch_value(postgres_url, "DROP FUNCTION public.version()")


async def test_doctor_accepts_server_without_replica(any_url: str) -> None:
    assert (await diagnose_replication(any_url)).level == "ok"
