"""The state that a lease keeps between heartbeats."""

from __future__ import annotations

import asyncio
import math
import os
import re
from pathlib import Path
from typing import Any, NoReturn

import pytest

import actorjobs as aj
from actorjobs._model.lease import LockState, Phase
from actorjobs._store.execution.workers import MAX_LEADERS
from actorjobs._store.store import Store
from actorjobs._worker.liveness.heartbeat import VirtualHeartbeat
from actorjobs._worker.liveness.lease import Lease, Write
from actorjobs._worker.liveness.lock_file import LockFile, lock_directory, new_owner_id, read_lock
from tests.store.conformance.support import worker


async def fail(*_args: Any) -> NoReturn:
    raise aj.StoreUnavailable("The connection was refused.")


async def test_heartbeat_is_due_after_its_interval_and_sooner_after_a_failure(
    lease: Lease, store: Store, clock: aj.VirtualClock
) -> None:
    assert (lease.is_due, lease.age) == (True, 0)
    for options, seconds in (({"send": fail}, 1), ({}, 5)):
        await lease.renew(store, **options)
        assert bool(lease.last_error) == bool(options)
        await clock.advance(seconds - 0.25)
        assert not lease.is_due
        await clock.advance(0.25)
        assert lease.is_due


async def test_shutdown_is_announced_without_waiting_for_the_interval(lease: Lease, store: Store) -> None:
    await lease.renew(store)
    assert [info.is_draining for info in await store.workers.list()] == [False]
    lease.drain()
    assert lease.is_due
    await lease.renew(store)
    assert [info.is_draining for info in await store.workers.list()] == [True]


async def test_only_the_oldest_worker_is_the_leader(lease: Lease, store: Store, clock: aj.VirtualClock) -> None:
    await clock.advance(1)
    younger = Lease(clock=clock)
    await younger.renew(store)
    assert (lease.is_leader, younger.is_leader, younger.is_polling_leader) == (True, False, True)
    await younger.release(store)
    assert [info.id for info in await store.workers.list()] == [lease.owner]
    assert [path.stem for path in lock_directory().iterdir()] == [lease.owner]


async def test_surrender_is_published_in_the_last_phase_and_withdrawn_by_a_renewal(
    lease: Lease, store: Store, clock: aj.VirtualClock
) -> None:
    [info] = await store.workers.list()
    await store.workers.register(worker("peer"))
    await lease.renew(store, send=fail)
    await clock.advance(13)
    assert (lease.check(), read_lock(info)) == (Phase.CANCELING, LockState.HELD)
    await clock.advance(1)
    assert (lease.check(may_surrender=False), read_lock(info)) == (Phase.SURRENDERED, LockState.HELD)
    assert (lease.check(), read_lock(info)) == (Phase.SURRENDERED, LockState.UNKNOWN)
    await lease.renew(store)
    assert (lease.check(), read_lock(info)) == (Phase.CLAIMING, LockState.HELD)


async def test_only_a_late_renewal_starts_a_new_fresh_period(
    lease: Lease, store: Store, clock: aj.VirtualClock
) -> None:
    await clock.advance(7)
    await lease.renew(store)
    assert lease.fresh_since == 100
    await clock.advance(8)
    assert lease.fresh_since == math.inf
    await lease.renew(store)
    assert lease.fresh_since == 115


async def test_failed_registration_leaves_no_lock_file(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store.workers, "register", fail)
    lease = Lease(clock=clock)
    await lease.renew(store)
    assert (lease.owner, list(lock_directory().iterdir())) == (None, [])


@pytest.mark.parametrize("was_paused", [False, True])
async def test_only_a_paused_process_gets_time_to_renew(lease: Lease, clock: aj.VirtualClock, was_paused: bool) -> None:
    for _ in range(26):
        await clock.advance(0.5)
        if not was_paused:
            lease.record_activity()
    assert (lease.check() < Phase.CANCELING) is was_paused


@pytest.mark.parametrize(("host", "prefix"), [("web-1/a.example.com", "web-1a"), ("", "host")])
def test_owner_id_names_the_host_and_process(monkeypatch: pytest.MonkeyPatch, host: str, prefix: str) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: host)
    assert re.fullmatch(f"{prefix}-{os.getpid()}-[0-9a-f]{{12}}", new_owner_id())


async def test_virtual_heartbeat_beats_from_its_start_until_it_stops(
    lease: Lease, store: Store, clock: aj.VirtualClock
) -> None:
    await clock.advance(1)
    younger = Lease(clock=clock)
    heartbeat = VirtualHeartbeat(younger, store, clock)
    await heartbeat.start()
    assert not younger.is_leader
    await heartbeat.stop()
    await clock.advance(5)
    assert [info.id for info in await store.workers.list()] == [lease.owner]


def test_lock_file_recreates_a_deleted_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "deleted"))
    lock = LockFile("owner")
    assert lock.path.exists()
    lock.release()


async def test_lease_ages_from_the_sending_of_its_heartbeat(lease: Lease, store: Store, clock: aj.VirtualClock) -> None:
    async def send_slowly(target: Store, write: Write) -> int | None:
        await clock.advance(5)
        return await write(target)

    await clock.advance(1)
    await lease.renew(store, send=send_slowly, loop_lag=0.5)
    assert (lease.age, lease.is_due, lease.claiming_owner) == (5, True, lease.owner)
    assert [info.loop_lag for info in await store.workers.list()] == [0.5]
    await clock.advance(3)
    assert lease.claiming_owner is None


async def test_lease_of_a_dead_worker_is_revoked_once_and_replaced(store: Store, clock: aj.VirtualClock) -> None:
    revoked: list[str] = []
    lease = Lease(clock=clock, seconds=30, on_revoked=revoked.append)
    old_owner = await lease.acquire(store)
    await store.workers.declare_dead(await store.workers.list())
    await lease.renew(store)
    assert (lease.claiming_owner, lease.is_due, list(lock_directory().iterdir())) == (None, True, [])
    await lease.renew(store)
    lease.revoke(old_owner)
    alive = [(info.id, info.lease) for info in await store.workers.list() if not info.is_dead]
    assert (revoked, alive, lease.is_due) == ([old_owner], [(lease.owner, 30)], False)
    await lease.release(store)


@pytest.mark.parametrize(
    ("error", "peer", "age"),
    [
        (aj.StoreUnavailable(), "none", 0),
        (aj.StoreUnavailable(), "dead", 0),
        (aj.StoreUnavailable(), "alive", 5),
        (aj.StoreUnavailable(), "unknown", 5),
        (LookupError(), "none", 5),
    ],
)
async def test_failed_heartbeat_extends_only_a_lease_that_has_no_observers(
    lease: Lease,
    store: Store,
    clock: aj.VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    error: Exception,
    peer: str,
    age: float,
) -> None:
    async def send(*_args: Any) -> NoReturn:
        raise error

    if peer in ("alive", "dead"):
        await store.workers.register(worker("peer"))
    if peer == "dead":
        await store.workers.declare_dead(await store.workers.list(["peer"]))
    if peer == "unknown":
        monkeypatch.setattr(store.workers, "list", fail)
    await clock.advance(5)
    await lease.renew(store, send=send)
    assert lease.age == age


async def test_paused_process_gets_one_heartbeat_to_renew(lease: Lease, store: Store, clock: aj.VirtualClock) -> None:
    await store.workers.register(worker("peer"))
    phases: list[Phase] = []
    for seconds in (60, 2, 2, 0.75, 0.25, 2.25):
        await clock.advance(seconds)
        phases.append(lease.check())
    assert phases == [Phase.HOLDING] * 4 + [Phase.SURRENDERED, Phase.HOLDING]
    await lease.renew(store, send=fail)
    assert lease.check() is Phase.SURRENDERED


async def test_shutdown_that_its_runs_caused_is_never_reported_as_draining(
    store: Store, clock: aj.VirtualClock
) -> None:
    lease = Lease(clock=clock)
    lease.drain()
    await lease.acquire(store)
    assert [info.is_draining for info in await store.workers.list()] == [True]
    lease.drain(is_over_memory=True)
    lease.drain()
    assert not lease.is_draining
    await lease.release(store)


async def test_lease_ends_even_if_the_store_is_unavailable(lease: Lease, store: Store) -> None:
    await lease.release(store, send=fail)
    assert (lease.owner, list(lock_directory().iterdir())) == (None, [])


async def test_only_the_oldest_workers_poll(lease: Lease, store: Store) -> None:
    for rank, is_polling_leader in ((MAX_LEADERS - 1, True), (MAX_LEADERS, False)):
        await lease.renew(store, send=lambda _store, _write, rank=rank: asyncio.sleep(0, rank))
        assert lease.is_polling_leader is is_polling_leader


async def test_new_lease_ages_from_the_sending_of_its_registration(
    store: Store, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store.workers, "register", lambda _worker, _queues: clock.advance(3))
    lease = Lease(clock=clock)
    await clock.advance(100)
    assert await lease.acquire(store) == lease.claiming_owner
    assert (lease.age, lease.fresh_since) == (3, 103)
    await lease.release(store)


async def test_virtual_heartbeat_renews_the_lease_only_when_it_is_due(store: Store, clock: aj.VirtualClock) -> None:
    lease = Lease(clock=clock)
    heartbeat = VirtualHeartbeat(lease, store, clock)
    await heartbeat.start()
    await clock.advance(4)
    assert lease.age == 4
    await clock.advance(1)
    assert lease.age == 0
    await heartbeat.stop()
