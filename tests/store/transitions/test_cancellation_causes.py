"""The cause of a cancellation is stored in columns, and the text of its reason decides nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

import pytest
from sqlalchemy import update

import actorjobs as aj
from actorjobs._model.lifecycle import RESULT_REJECTED, is_result_rejected
from actorjobs._model.run import Outcome, RunState, new_id
from actorjobs._runtime.internals import get_store
from actorjobs._store.schema.tables import runs
from actorjobs._store.store import Store
from tests.features.transactions.test_transaction_kinds import asyncpg_pool
from tests.store.conformance.features.dependencies import after, unblock
from tests.store.conformance.support import (
    cancel_run,
    claim_new_run,
    end,
    envelope,
    insert_runs,
    retry_run,
)
from tests.support.waiting import becomes

pytestmark = pytest.mark.slow


@pytest.fixture
async def client(every_url: str) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=every_url, jobs=[]).client() as runtime:
        yield runtime


@pytest.fixture
def store(client: aj.Runtime) -> Store:
    return get_store(client)


async def test_id_in_the_reason_of_a_batch_restores_nothing(client: aj.Runtime, store: Store) -> None:
    cause, other = [await store.batches.open(new_id(), "import") for _ in range(2)]
    [dependent] = await insert_runs(store, after(cause, other))
    await store.batches.cancel(other)
    await client.batches.cancel(cause, reason=f"useless without {other}")
    await client.batches.retry(other)
    assert (await store.runs.get(dependent)).state is RunState.CANCELED
    await client.batches.retry(cause)
    assert (await store.runs.get(dependent)).is_blocked


async def test_restored_run_can_be_canceled_separately(store: Store) -> None:
    [first] = await insert_runs(store, envelope())
    [dependent] = await insert_runs(store, after(first))
    await cancel_run(store, first)
    await unblock(store, first)
    await retry_run(store, dependent, None, None)
    await cancel_run(store, dependent, f"it waited for {first}, which was canceled")
    await retry_run(store, first, None, None)
    assert (await store.runs.get(dependent)).state is RunState.CANCELED


async def test_run_that_is_reopened_as_blocked_is_recorded_as_scheduled(client: aj.Runtime, store: Store) -> None:
    [first] = await insert_runs(store, envelope())
    [dependent] = await insert_runs(store, after(first))
    await cancel_run(store, dependent)
    await retry_run(store, dependent, None, None)
    last_entry = (await client.runs.history(dependent))[-1]
    assert (last_entry.event, last_entry.state) == ("reopened", RunState.SCHEDULED)


async def test_retry_does_not_restore_a_dependent_that_is_being_replayed(postgres_url: str) -> None:
    """Otherwise, both the dependent and its replay would run."""
    async with aj.Runtime(store=postgres_url, jobs=[]).client() as client:
        store = get_store(client)
        [first] = await insert_runs(store, envelope())
        [dependent] = await insert_runs(store, after(first))
        await cancel_run(store, first)
        await unblock(store, first)
        replay = after(first).model_copy(update={"replay_of": dependent})
        async with asyncpg_pool(postgres_url) as tx:
            await store.dispatches.insert_all([replay], tx)
            retry = asyncio.create_task(retry_run(store, first, None, None))
            waiting = "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
            await becomes(lambda: tx.fetchval(waiting))
        await retry
        run = await store.runs.get(dependent)
        assert (run.state, run.replayed_as) == (RunState.CANCELED, replay.id)


async def test_corrupt_state_does_not_fail_a_bulk_operation(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[]).client() as client:
        store = get_store(client)
        corrupt, healthy = run_ids = await insert_runs(store, envelope(), envelope())
        async with store.engine.begin() as connection:
            await connection.execute(update(runs).where(runs.c.id == corrupt).values(state="unknown"))
        await store.reschedules.reschedule_many(run_ids, None, None)
        await store.cancellations.cancel_many(run_ids, None, None)
        assert (await store.runs.get(healthy)).state is RunState.CANCELED
        await store.retries.reopen_many(run_ids, None, None)
        assert (await store.runs.get(healthy)).state is RunState.QUEUED


@pytest.mark.parametrize("outcome", [Outcome.SUCCEEDED, Outcome.CANCELED])
async def test_reason_does_not_reject_a_result(store: Store, outcome: Outcome) -> None:
    claim = await claim_new_run(store)
    await cancel_run(store, claim.run_id, RESULT_REJECTED)
    run = await end(store, claim, outcome)
    assert not is_result_rejected(run.state, run.reason)
