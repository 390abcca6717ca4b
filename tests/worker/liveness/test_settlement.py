"""Settlement and rescue when a run is locked or rejected, or the store is down."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, NoReturn

import pytest
from sqlalchemy import Connection, select, text

import actorjobs as aj
from actorjobs._engine import group_commit
from actorjobs._engine.events import Subscriber
from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._store.schema.tables import runs, workers
from actorjobs._store.sql.database import RowLocked
from actorjobs._store.store import Store
from actorjobs._worker.liveness.detector import FailureDetector
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.maintenance.rescue import (
    ORPHANED_AFTER_SECONDS,
    SLOW_SEARCH_INTERVAL,
    Reconciler,
    rescue,
    rescue_task,
)
from actorjobs._worker.maintenance.task import Maintenance
from tests.store.conformance.support import build_settlement, claim_new_run, worker
from tests.store.databases import opening
from tests.support.services import core_on
from tests.support.waiting import TIMEOUT_SECONDS, until

DATA_ERROR = "RAISE(ABORT, 'rejected')"
OTHER_ERROR = "abs(-9223372036854775808)"  # An integer overflow.


class Settler(Subscriber):
    """The parts of a worker that settle attempts, and the states that they report."""

    def __init__(self, store: Store, clock: aj.VirtualClock) -> None:
        self.reported: list[tuple[str, aj.RunState | None]] = []
        self.services = core_on(store, clock)
        self.services.events.subscribe(self)
        self.writer = GroupCommitWriter(self.services)
        self.detector = FailureDetector(store, Lease(clock=clock), clock)

    def settled(self, settlement: Settlement, state: aj.RunState | None) -> None:
        self.reported.append((settlement.claim.run_id, state))

    def succeed(self, claim: Claim) -> asyncio.Future[aj.RunState | None]:
        return self.writer.settlements.put(build_settlement(claim, result="1"))

    async def rescue(self) -> bool:
        return await rescue(self.services, self.detector)


@pytest.fixture
def settler(store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch) -> Settler:
    monkeypatch.setattr("actorjobs._worker.maintenance.rescue.RESCUE_LIMIT", 2)
    return Settler(store, clock)


async def execute(store: Store, statement: str) -> None:
    await store._database.write(lambda connection: connection.execute(text(statement)).close())


async def fail_updates(store: Store, condition: str, error: str = DATA_ERROR) -> None:
    """Make SQLite fail the matching updates of runs in the queue `bad`."""
    when = f"NEW.queue = 'bad' AND {condition}"
    await execute(store, f"CREATE TRIGGER fault BEFORE UPDATE ON actorjobs_runs WHEN {when} BEGIN SELECT {error}; END")


async def test_rejected_result_is_dropped_without_affecting_its_group(settler: Settler, store: Store) -> None:
    claims = [await claim_new_run(store), await claim_new_run(store, queue="bad")]
    await fail_updates(store, "NEW.result IS NOT NULL")
    assert await asyncio.gather(*map(settler.succeed, claims)) == ["succeeded"] * 2
    good, bad = [await store.runs.get(claim.run_id) for claim in claims]
    assert (good.result, good.reason, bad.result, bad.reason) == (1, None, None, RESULT_REJECTED)
    assert settler.reported == [(good.id, "succeeded"), (bad.id, "succeeded")]


async def test_only_its_owner_quarantines_a_run_that_cannot_be_settled(settler: Settler, store: Store) -> None:
    claim = await claim_new_run(store, queue="bad")
    await fail_updates(store, "NEW.state = 'succeeded'")
    assert await store.attempts.quarantine(replace(claim, owner="other").fence, "corrupt") is None
    assert await settler.succeed(claim) == (await store.runs.get(claim.run_id)).state == "dead_lettered"


async def test_failing_settlement_is_reported_until_a_retry_succeeds(
    settler: Settler, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_commit, "RETRY_DELAY", 3600)
    claims = [await claim_new_run(store, queue="bad"), await claim_new_run(store)]
    await fail_updates(store, "TRUE", OTHER_ERROR)
    bad, good = map(settler.succeed, claims)
    await settler.writer.drain(retries=False)
    assert (bad.done(), good.done()) == (False, True)
    assert settler.writer.last_error
    await execute(store, "DROP TRIGGER fault")
    settler.writer.retry()
    await until(bad.done)
    assert (bad.result(), settler.writer.last_error, settler.writer.is_idle) == ("succeeded", None, True)


async def test_group_is_not_split_during_an_outage_and_fails_at_shutdown(
    settler: Settler, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*groups: list[Settlement], **_options: Any) -> NoReturn:
        sizes.update(map(len, groups))
        raise aj.StoreUnavailable("The connection was refused.")

    sizes: set[int] = set()
    claims = [await claim_new_run(store), await claim_new_run(store)]
    monkeypatch.setattr(store.attempts, "settle", refuse)
    monkeypatch.setattr(store, "now", refuse)
    monkeypatch.setattr(group_commit, "RETRY_DELAY", 0.001)
    monkeypatch.setattr(group_commit, "DRAIN_TIMEOUT", 0)
    results = asyncio.gather(*map(settler.succeed, claims), return_exceptions=True)
    await settler.writer.stop()
    assert [type(result) for result in await results] == [aj.StoreUnavailable] * 2
    assert sizes == {2}


async def test_rescue_continues_only_after_a_full_batch(settler: Settler, store: Store, clock: aj.VirtualClock) -> None:
    claims = [await claim_new_run(store, "gone") for _ in range(3)]
    assert [await settler.rescue() for _ in range(2)] == [True, False]
    assert settler.reported == [(claim.run_id, "retrying") for claim in claims]
    await clock.advance(10)
    assert not await settler.rescue()
    assert not await settler.detector.check()  # The empty search postpones the next one.
    assert not await settler.rescue()


async def test_rescue_quarantines_only_the_corrupt_run(settler: Settler, store: Store) -> None:
    claims = [await claim_new_run(store, "gone"), await claim_new_run(store, "gone", queue="bad")]
    await fail_updates(store, "NEW.state = 'retrying'")
    await settler.rescue()
    assert [(await store.runs.get(claim.run_id)).state for claim in claims] == ["retrying", "dead_lettered"]


async def test_running_run_without_an_owner_is_rescued(settler: Settler, store: Store) -> None:
    claim = await claim_new_run(store)
    await execute(store, "UPDATE actorjobs_runs SET claimed_by = NULL")
    for _ in range(2):
        await settler.rescue()
    assert settler.reported == [(claim.run_id, "retrying")]


async def test_rescue_task_follows_the_shortest_lease_and_restarts_it_after_an_outage(
    settler: Settler, lease: Lease, store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_args: Any, **_options: Any) -> NoReturn:
        raise aj.StoreUnavailable("The connection was refused.")

    await store.workers.register(worker("peer", lease=3))
    task = rescue_task(settler.services, lease, Maintenance(settler.services, lease), count_lost_attempts=True)
    assert await task.run() == pytest.approx(0.4)
    with monkeypatch.context() as outage:
        outage.setattr(store.workers, "list", refuse)
        with pytest.raises(aj.StoreUnavailable):
            await task.run()
    await clock.advance(3)
    await task.run()
    assert not any(info.is_dead for info in await store.workers.list())


async def release_orphans(settler: Settler, lease: Lease, clock: aj.VirtualClock) -> None:
    reconciler = Reconciler(settler.services, lease)
    await reconciler.reconcile(dict, pytest.fail)
    await clock.advance(ORPHANED_AFTER_SECONDS)
    await reconciler.reconcile(dict, pytest.fail)


async def test_slow_scans_delay_only_the_search_for_orphans(
    settler: Settler, lease: Lease, store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(store.queues), "has_slow_scans", True)
    reconciler = Reconciler(settler.services, lease)
    await reconciler.reconcile(dict, pytest.fail)
    orphan, own, lost = [
        (await claim_new_run(store, str(owner))).run_id for owner in (lease.owner, lease.owner, "other")
    ]
    canceled: list[str] = []
    await reconciler.reconcile(lambda: {own: 1, lost: 1}, canceled.append)
    assert canceled == [lost]
    for seconds, state in ((SLOW_SEARCH_INTERVAL, "running"), (ORPHANED_AFTER_SECONDS, "queued")):
        await clock.advance(seconds)
        await reconciler.reconcile(lambda: {own: 1}, pytest.fail)
        assert (await store.runs.get(orphan)).state == state


async def test_draining_worker_keeps_its_orphaned_claims(
    settler: Settler, lease: Lease, store: Store, clock: aj.VirtualClock
) -> None:
    claim = await claim_new_run(store, str(lease.owner))
    lease.drain()
    await release_orphans(settler, lease, clock)
    assert (await store.runs.get(claim.run_id)).state == "running"


@asynccontextmanager
async def locking(store: Store, claim: Claim) -> AsyncGenerator[None]:
    async with store.engine.begin() as connection, asyncio.timeout(TIMEOUT_SECONDS):
        await connection.execute(select(runs.c.id).where(runs.c.id == claim.run_id).with_for_update())
        yield


class FailingHook:
    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return list(settlements)

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> NoReturn:
        raise LookupError


class TestLockedRun:
    @pytest.fixture
    async def store(self, postgres_url: str, clock: aj.VirtualClock) -> AsyncIterator[Store]:
        async with opening(postgres_url) as open_store:
            yield await open_store("default", clock)

    async def test_is_settled_after_the_rest_of_its_group(self, settler: Settler, store: Store) -> None:
        locked, free = await claim_new_run(store), await claim_new_run(store)
        async with locking(store, locked):
            delayed = settler.succeed(locked)
            await settler.succeed(free)
            assert settler.writer.last_error is None
        await delayed
        assert settler.reported == [(free.run_id, "succeeded"), (locked.run_id, "succeeded")]

    async def test_is_skipped_when_its_result_was_rejected(self, settler: Settler, store: Store) -> None:
        claim = await claim_new_run(store)
        async with locking(store, claim):
            assert isinstance(await settler.writer._settle_without_content(build_settlement(claim)), RowLocked)

    async def test_is_settled_together_with_its_hooks_or_not_at_all(
        self, store: Store, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        claim = await claim_new_run(store)
        monkeypatch.setattr(store.attempts, "_hooks", [FailingHook()])
        async with locking(store, claim):
            await store.attempts.settle([build_settlement(claim)], skip_locked=True)
        with pytest.raises(LookupError):
            await store.attempts.settle([build_settlement(claim)], skip_locked=True)
        assert (await store.runs.get(claim.run_id)).state == "running"

    async def test_is_left_for_the_next_rescue(self, settler: Settler, store: Store) -> None:
        locked, free = await claim_new_run(store, "gone"), await claim_new_run(store, "gone")
        async with locking(store, locked):
            async with locking(store, free):
                assert not await settler.rescue()
            assert await settler.rescue()
        await settler.rescue()
        assert settler.reported == [(free.run_id, "retrying"), (locked.run_id, "retrying")]

    async def test_does_not_delay_the_release_of_other_orphans(
        self, settler: Settler, lease: Lease, store: Store, clock: aj.VirtualClock
    ) -> None:
        claims = [await claim_new_run(store, str(lease.owner)) for _ in range(2)]
        async with locking(store, claims[0]):
            await release_orphans(settler, lease, clock)
        assert [(await store.runs.get(claim.run_id)).state for claim in claims] == ["running", "queued"]


async def test_checkpoint_of_a_locked_run_is_not_mistaken_for_a_stale_one(any_url: str, clock: aj.VirtualClock) -> None:
    async with opening(any_url) as open_store:
        store = await open_store("default", clock)
        claims = [await claim_new_run(store), await claim_new_run(store)]
        async with locking(store, claims[0]):
            locked, saved = await store.attempts.save_progress_updates(
                [(claim.fence, "checkpoint", "{}") for claim in claims]
            )
    assert (type(locked), saved) == (RowLocked, True)


async def test_worker_whose_row_is_locked_is_not_declared_dead(any_url: str, clock: aj.VirtualClock) -> None:
    async with opening(any_url) as open_store:
        store = await open_store("default", clock)
        for owner in ("renewing", "silent"):
            await store.workers.register(worker(owner))
        async with store.engine.begin() as connection, asyncio.timeout(TIMEOUT_SECONDS):
            await connection.execute(select(workers.c.id).where(workers.c.id == "renewing").with_for_update())
            assert await store.workers.declare_dead(await store.workers.list()) == ["silent"]
