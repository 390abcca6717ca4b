"""The worker's lease, and the detection of dead workers.

The lease determines how long this process may trust its own claims, and when it may
declare other workers dead.

All ages are measured on this process's monotonic clock. Clocks are never compared with
each other, because they can be adjusted and computers can sleep. A lease's age counts
from when the last successful heartbeat was *sent*, so a slow response never makes the
lease seem newer than it is.

Another worker counts as silent for as long as this process sees no new heartbeat from
it. That time is counted only while this process's own heartbeats succeed, so that every
worker has time to send a heartbeat after an outage.

Each worker publishes the duration of its own lease, and other workers judge it by that
duration, so workers with different settings can share a store.

Silence does not prove death, because no Python thread runs while C code holds the GIL.
A worker whose lock file is still locked is therefore not declared dead, unless it has
given up its runs (see `Lease.surrender`).
"""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Container, Sequence, Set
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import BinaryIO
from weakref import WeakSet

from actorjobs._model.run import new_id
from actorjobs._store.engine.workers import MAX_LEADERS
from actorjobs._store.records import WorkerInfo
from actorjobs._support import platform
from actorjobs._support.clock import Clock
from actorjobs._support.lease import DEFAULT_LEASE, MIN_LEASE, LeaseTiming

PAUSE_SECONDS = 2.0
"""The time without any running thread that indicates a paused process, as in system sleep."""
SEARCH_SECONDS = 30.0
MAX_STALE_LOCKS = 500


class Lease:
    """A lease, which proves that this process is alive.

    The heartbeat renews the lease, and all code that claims runs checks it.
    """

    def __init__(self, *, clock: Clock, seconds: float = DEFAULT_LEASE) -> None:
        self._clock = clock
        self.configured = LeaseTiming(seconds)
        self.timing = self.configured
        """The timing in effect, which may be shorter while the worker drains."""
        self.is_draining = False
        self.is_over_memory = False
        """Whether the supervisor is restarting this process for its memory use."""
        self.rescue_interval = LeaseTiming().rescue_interval
        """The interval at which the shortest lease of any other worker must be checked."""
        self._sent_at = clock.monotonic()
        self._healthy_since = self._sent_at
        self._active_at = self._sent_at
        self._excused_until = self._sent_at
        self._seen_since: dict[tuple[str, datetime | None], float] = {}
        self._lock: LockFile | None = None
        self._active_workers: Set[str] | None = None
        self._expects_lost_until = self._sent_at
        self._search_at = self._sent_at
        self.owner: str | None = None
        """The ID under which runs are claimed, or `None` if there is no lease."""
        self.last_error: str | None = None
        """The error from the latest heartbeat, or `None` if it succeeded."""
        self.rank = 0
        """The number of older active workers. See `store.workers.heartbeat`."""
        self.checked_stale_owners: set[str] = set()
        """The owners of stale lock files that need no further checks.

        Each is either already marked as dead or not registered in this store.
        """

    @property
    def reports_draining(self) -> bool:
        """Whether other workers are told that this worker is draining.

        They then do not blame its runs if it dies. A restart for memory use is not
        reported, because a run may be its cause.
        """
        return self.is_draining and not self.is_over_memory

    @property
    def is_leader(self) -> bool:
        """Whether this worker runs the leader-only maintenance tasks."""
        return self.rank == 0

    @property
    def is_polling_leader(self) -> bool:
        """Whether this worker is one of the few that poll on behalf of all workers.

        These workers also monitor the other workers, dispatch scheduled runs, and
        expire overdue runs.
        """
        return self.rank < MAX_LEADERS

    def start_new(self, worker: WorkerInfo, lock: LockFile) -> None:
        """Start a lease with a new owner ID."""
        self._lock = lock
        self._sent_at = self._clock.monotonic()
        self._healthy_since = self._sent_at
        self.owner = worker.id

    def record_renewal(self, sent_at: float) -> None:
        if self.age >= self.timing.claim_within:
            self.record_outage()
        self._sent_at = sent_at
        if self._lock is not None:
            self._lock.mark(working=True)

    def record_outage(self) -> None:
        """Give every other worker a full lease to reconnect before it counts as silent."""
        self._healthy_since = self._clock.monotonic()

    def shorten(self) -> bool:
        """Switch to the shortest lease, unless this lease is already too old for it.

        The next heartbeat publishes the change, so the shorter deadlines always apply
        here before they apply on other workers.
        """
        timing = LeaseTiming(MIN_LEASE)
        if self.age < timing.heartbeat_interval:
            self.timing = timing
        return self.timing == timing

    def surrender(self) -> None:
        """Let other workers rescue this process's runs while it is still alive."""
        if self._lock is not None:
            self._lock.mark(working=False)

    def end(self) -> None:
        self.owner = None
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def now(self) -> float:
        """Return the monotonic time, in seconds, against which ages are measured."""
        return self._clock.monotonic()

    @property
    def age(self) -> float:
        """Seconds since the last successful heartbeat was sent.

        The age is always 0 on a virtual clock.
        """
        return 0.0 if self._clock.is_virtual else self._clock.monotonic() - self._sent_at

    def record_activity(self) -> None:
        """Record that a thread is running, which distinguishes a late heartbeat from a pause.

        The heartbeat thread calls this too, so a blocked event loop is not a pause.
        """
        now = self.now()
        if now - self._active_at > PAUSE_SECONDS:
            self._excused_until = now + self.timing.heartbeat_interval
        self._active_at = now

    def overdue(self) -> float:
        """Return the lease's age, or 0 if the process has just resumed from a pause.

        This gives a resumed process time to send another heartbeat, unless that fails.
        """
        self.record_activity()
        return 0.0 if self.now() < self._excused_until and self.last_error is None else self.age

    @property
    def claiming_owner(self) -> str | None:
        """The ID to claim runs under, or `None` if the lease is too old to claim."""
        is_fresh = self._clock.is_virtual or self._clock.monotonic() - self._sent_at < self.timing.claim_within
        return self.owner if is_fresh else None

    def find_expired(self, workers: Sequence[WorkerInfo], listed_at: float) -> list[WorkerInfo]:
        """Return the workers that have been silent for their whole lease and may be dead.

        Time during which this process's own lease was missing or stale does not count,
        because the database or this process may have been unreachable.

        `workers` must be all workers, as read at `listed_at`. Call this method
        repeatedly, because it compares heartbeats with those from earlier calls.
        """
        now = self._clock.monotonic()
        heartbeats = [(worker.id, worker.last_heartbeat_at) for worker in workers]
        self._seen_since = {heartbeat: self._seen_since.get(heartbeat, now) for heartbeat in heartbeats}
        leases = (worker.lease for worker in workers if not worker.is_dead and worker.id != self.owner)
        self.rescue_interval = LeaseTiming(max(min(leases, default=DEFAULT_LEASE), MIN_LEASE)).rescue_interval
        if self.claiming_owner is None:
            return []
        return [
            worker
            for worker, heartbeat in zip(workers, heartbeats, strict=True)
            if not worker.is_dead
            and worker.id != self.owner
            and listed_at - max(self._seen_since[heartbeat], self._healthy_since) >= worker.lease
            and has_died(worker) is not False
        ]

    def may_have_lost_runs(self, active_workers: Set[str]) -> bool:
        """Return whether it is time to search for lost runs.

        The search reads every running run. It therefore repeats only for a short time
        after the set of active workers changes, and otherwise runs every 30 seconds.
        """
        now = self._clock.monotonic()
        if active_workers != self._active_workers:
            # A worker that was declared dead may claim runs until its next heartbeat.
            self._active_workers = active_workers
            self._search_at = now
            self._expects_lost_until = now + self.timing.claim_within
        return now >= self._search_at

    def mark_no_lost_runs(self) -> None:
        now = self._clock.monotonic()
        self._search_at = now if now < self._expects_lost_until else now + SEARCH_SECONDS

    def __repr__(self) -> str:
        return f"Lease(owner={self.owner!r}, age={self.age:.1f})"


class LockFile:
    """A file that this process keeps locked for the duration of its lease.

    The kernel releases the lock when the process dies. The file is empty unless the
    process has surrendered its runs.
    """

    def __init__(self, owner: str) -> None:
        directory = lock_directory()
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.path = directory / f"{owner}.lock"
        temporary = directory / f"{owner}.new"
        self._file: BinaryIO | None = platform.create_deletable_file(temporary)
        _lock(self._file)
        temporary.rename(self.path)  # Renaming after locking means that no process ever sees the file unlocked.
        _held_locks.add(self)

    def mark(self, *, working: bool) -> None:
        with suppress(OSError):
            os.truncate(self.path, 0 if working else 1)

    def release(self) -> None:
        with suppress(OSError):
            self.path.unlink()
        self.close()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


_held_locks: WeakSet[LockFile] = WeakSet()


def _close_inherited_locks() -> None:
    """Close inherited lock files, because a forked process may outlive the worker."""
    for lock in _held_locks:
        lock.close()


platform.register_at_fork(after_in_child=_close_inherited_locks)


def lock_directory() -> Path:
    return Path(tempfile.gettempdir()) / f"actorjobs-{platform.user_id()}"


def has_died(worker: WorkerInfo) -> bool | None:
    """Return whether the worker's lock file exists and is unlocked, proving its death.

    Return `None` if that cannot be determined, or if the worker is alive but has
    surrendered its runs.

    The check works only for workers that started on this host since the last boot. A
    missing file proves nothing, because the worker may be in a container with a
    different /tmp.
    """
    if worker.lock_path is None or worker.host != host_name() or worker.boot_id != boot_id():
        return None
    try:
        with Path(worker.lock_path).open("rb") as file:
            if _lock(file):
                return True
            return None if os.fstat(file.fileno()).st_size else False
    except (OSError, ValueError):  # A corrupt row with an invalid path causes the `ValueError`.
        return None


def _lock(file: BinaryIO) -> bool:
    """Lock the file, or return `False` if another process may hold the lock."""
    try:
        platform.lock_file(file.fileno())
    except BlockingIOError:
        return False
    return platform.HAS_FILE_LOCKS


def find_stale_locks(exclude: Container[str]) -> list[str]:
    """Return the owners of up to `MAX_STALE_LOCKS` lock files that no process holds."""
    owners: list[str] = []
    for path in lock_directory().glob("*.lock"):
        if path.stem not in exclude:
            with suppress(OSError), path.open("rb") as file:
                if _lock(file):
                    owners.append(path.stem)
        if len(owners) == MAX_STALE_LOCKS:
            break
    return owners


def remove_lock_file(worker: WorkerInfo) -> None:
    """Delete the lock file of a dead worker on this host.

    The path comes from the database, so paths outside the lock directory are ignored.
    """
    path = Path(worker.lock_path or "")
    if path.parent == lock_directory():
        with suppress(OSError, ValueError):
            path.unlink()


def new_worker(lock_path: Path) -> WorkerInfo:
    """Describe this process, using the name of its lock file as the owner ID."""
    return WorkerInfo(id=lock_path.stem, host=host_name(), boot_id=boot_id(), pid=os.getpid(), lock_path=str(lock_path))


def new_owner_id() -> str:
    """Return a new owner ID that includes the host name and process ID."""
    short_host = "".join(char for char in host_name().split(".")[0] if char.isalnum() or char in "-_")[:20] or "host"
    return f"{short_host}-{os.getpid()}-{new_id()[-12:]}"


def host_name() -> str:
    return socket.gethostname()[:255]


def boot_id() -> str:
    """Return the system's boot ID, or an empty string if it has none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""
