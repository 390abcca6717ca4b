"""Observe the other workers, and declare them dead when the verdict says so."""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from datetime import datetime

from actorjobs._model.lease import DEFAULT_LEASE, MIN_LEASE, LeaseTiming, LockState, Verdict, verdict
from actorjobs._store.reports import WorkerInfo
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.liveness.lock_file import find_stale_locks, list_locks, read_lock, remove_lock_file

SEARCH_SECONDS = 30.0


class FailureDetector:
    """One worker's observations of the others.

    Polling leaders observe all workers. The rest check only the lock files on their host.
    """

    def __init__(self, store: Store, lease: Lease, clock: Clock) -> None:
        self._store = store
        self._lease = lease
        self._now = clock.monotonic
        self._first_seen: dict[tuple[str, datetime | None], float] = {}
        self._checked_locks: set[str] = set()
        self._peers: set[str] | None = None
        self._changed_at = self._search_at = -math.inf
        self.interval = LeaseTiming().rescue_interval
        """The interval at which the shortest lease of any other worker must be checked."""

    async def check(self, *, has_peers: bool = True) -> bool:
        """Declare failed workers dead, and return whether to search for lost runs.

        The search reads every running run, so it is rare unless the fleet has changed.
        """
        if not self._lease.is_polling_leader:
            if unlocked := find_stale_locks(self._checked_locks):
                await self._judge(unlocked)
                self._checked_locks = self._checked_locks.union(unlocked) & list_locks()
            return bool(unlocked)
        peers = await self._judge(None) if has_peers else set[str]()
        if peers != self._peers:
            self._peers = peers
            self._changed_at = self._search_at = self._now()
        return self._now() >= self._search_at

    def record_empty_search(self) -> None:
        # A worker that was declared dead may claim runs until its next heartbeat.
        if self._now() - self._changed_at >= self._lease.timing.claim_within:
            self._search_at = self._now() + SEARCH_SECONDS

    def record_outage(self) -> None:
        """Give every other worker a full lease to reconnect."""
        self._first_seen = {}

    async def _judge(self, ids: Sequence[str] | None) -> set[str]:
        """Apply the verdicts on the workers, and return the IDs of the survivors."""
        listed_at = self._now()
        workers = await self._store.workers.list(ids, with_metadata=False)
        if any(worker.id == self._lease.owner and worker.is_dead for worker in workers):
            self.record_outage()
        others = [worker for worker in workers if worker.id != self._lease.owner]
        active = [worker for worker in others if not worker.is_dead]
        shortest = min((worker.lease for worker in active), default=DEFAULT_LEASE)
        self.interval = LeaseTiming(max(shortest, MIN_LEASE)).rescue_interval
        heartbeats = [(worker.id, worker.last_heartbeat_at) for worker in others]
        self._first_seen = {heartbeat: self._first_seen.get(heartbeat, self._now()) for heartbeat in heartbeats}
        locks = {worker.id: read_lock(worker) for worker in others}

        def judge(worker: WorkerInfo, session_age: float = math.inf) -> Verdict:
            # Silence counts only while this worker's own heartbeats succeed, or an outage would expire every lease.
            since = max(self._first_seen[worker.id, worker.last_heartbeat_at], self._lease.fresh_since)
            return verdict(locks[worker.id], silence=listed_at - since, lease=worker.lease, session_age=session_age)

        expired = [worker for worker in active if judge(worker) is Verdict.EXPIRED]
        sessions = await self._store.workers.session_ages(expired) if expired else {}
        failed = [worker for worker in active if judge(worker, sessions.get(worker.id, math.inf)) is not Verdict.ALIVE]
        declared = await self._store.workers.declare_dead(failed) if failed else ()
        survivors = {worker.id for worker in active}.difference(declared)
        for worker in others:
            if worker.id not in survivors and locks[worker.id] is LockState.RELEASED:
                remove_lock_file(worker)
        return survivors


async def has_silent_workers(store: Store, seen: Sequence[WorkerInfo], queues: Container[str]) -> bool:
    """Return whether a worker holds runs of the queues, with no sign of life since `seen`."""
    heartbeats = {worker.id: worker.last_heartbeat_at for worker in seen}
    for worker in await store.workers.list(list(heartbeats), with_metadata=False) if seen else ():
        is_silent = worker.last_heartbeat_at == heartbeats[worker.id] and read_lock(worker) is not LockState.HELD
        if is_silent and any(claim.queue in queues for claim in await store.attempts.running(worker.id)):
            return True
    return False
