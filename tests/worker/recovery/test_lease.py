"""The state that a lease keeps between heartbeats."""

from __future__ import annotations

import math
import os
import re
from pathlib import Path
from typing import Any, NoReturn

import pytest

import actorjobs as aj
from actorjobs._model.lease import LockState, Phase
from actorjobs._store.store import Store
from actorjobs._worker.recovery.heartbeat import VirtualHeartbeat
from actorjobs._worker.recovery.lease import Lease
from actorjobs._worker.recovery.lock_file import LockFile, lock_directory, new_owner_id, read_lock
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
