"""The optimistic insert of a unique run keeps the rules of the general path."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import actorjobs as aj
from tests.store.execution.test_single_insert import recording


@aj.job("unique-insert:sync")
async def sync(key: int, value: int = 0) -> None: ...


@pytest.fixture
async def client(any_url: str) -> AsyncIterator[aj.Runtime]:
    async with aj.Runtime(store=any_url, jobs=[sync]).client() as client:
        async with client.store.engine.begin() as tx:  # An engine's first dispatch takes the general path.
            await sync.options(tx=tx).dispatch(0)
        yield client


async def dispatch(client: aj.Runtime, in_tx: bool, value: int = 0, tenant: str = "acme", **rule: Any) -> Any:
    envelope = sync.options(unique=aj.Unique(by=["key"], **rule), tenant=tenant).envelope(1, value)
    if not in_tx:
        return await client.dispatch(envelope)
    async with client.store.engine.begin() as tx:
        return await client.dispatch(envelope, tx=tx)


async def test_free_key_takes_one_statement(postgres_url: str) -> None:
    async with recording(postgres_url) as (url, commands), aj.Runtime(store=url, jobs=[sync]).client():
        job = sync.options(unique=aj.Unique(by=["key"]))
        await job.dispatch(1)
        commands.clear()
        await job.dispatch(2)
        assert "BEGIN" not in commands
        assert len(commands) <= 3  # The others are the notifications of the two dispatches.


@pytest.mark.parametrize("in_tx", [False, True])
class TestRules:
    async def test_key_is_held_per_tenant_until_its_run_finishes(self, client: aj.Runtime, in_tx: bool) -> None:
        first = await dispatch(client, in_tx)
        duplicate = await dispatch(client, in_tx)
        assert (first.existing, duplicate.existing, duplicate.id) == (False, True, first.id)
        with pytest.raises(aj.DuplicateRun):
            await dispatch(client, in_tx, on_conflict="raise")
        assert not (await dispatch(client, in_tx, tenant="globex")).existing
        await first.cancel()
        assert not (await dispatch(client, in_tx)).existing

    async def test_concurrent_dispatches_create_one_run(self, client: aj.Runtime, in_tx: bool) -> None:
        runs = await asyncio.gather(*(dispatch(client, in_tx) for _ in range(4)))
        assert len({run.id for run in runs}) == 1
        assert sorted(run.existing for run in runs) == [False, True, True, True]

    async def test_key_with_a_period_matches_that_of_a_bulk_dispatch(self, client: aj.Runtime, in_tx: bool) -> None:
        period = 365 * 86400
        first = await dispatch(client, in_tx, period=period)
        envelope = sync.options(unique=aj.Unique(by=["key"], period=period), tenant="acme").envelope(1, 0)
        duplicate, _ = await client.dispatch_many([envelope, sync.envelope(2)])
        assert duplicate.id == first.id

    async def test_replacement_finds_a_duplicate_with_the_other_while(self, client: aj.Runtime, in_tx: bool) -> None:
        first = await dispatch(client, False, 1, while_="queued", on_conflict="replace")
        second = await dispatch(client, in_tx, 2, while_="active", on_conflict="replace")
        assert second.id == first.id
        assert (await first.run()).payload["value"] == 2
