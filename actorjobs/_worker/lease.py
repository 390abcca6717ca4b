"""The lease: how long this process may trust its own claims, and when it may declare other workers dead.

All ages are measured with this process's monotonic clock. No two clocks are compared, because clocks are set and
computers sleep. The age of a lease counts from the moment when the last successful heartbeat was *sent*, so a slow
answer never makes it look younger.

Another worker is silent for as long as this process has seen no new heartbeat of it. That counts only while this
process's own heartbeats succeed, so that after an outage everyone has time to send one.

Silence is no proof of death: no thread of a process runs while C code holds Python's interpreter lock. So a worker
whose lock file is still locked is never dead.
"""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Container, Sequence, Set
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import TextIO
from weakref import WeakSet

from actorjobs._model.run import new_id
from actorjobs._store.engine.workers import MAX_LEADERS
from actorjobs._store.records import WorkerInfo
from actorjobs._support.clock import Clock

HEARTBEAT_INTERVAL = 5.0
HEARTBEAT_RETRY_DELAY = 1.0
DEAD_AFTER_SECONDS = 15.0
CLAIM_WITHIN_SECONDS = 8.0
CANCEL_AFTER_SECONDS = 10.0
ABANDON_AFTER_SECONDS = 14.0
SEARCH_SECONDS = 30.0
MOST_FREE = 500
PAUSE_SECONDS = 2.0
"""A process that did nothing for so long was suspended, for example because the computer slept."""
RESUME_SECONDS = 5.0
"""After that, the process gets so much time for another heartbeat."""


class Lease:
    """The proof that this process is alive. The heartbeat writes it, everything that claims runs reads it."""

    def __init__(self, *, clock: Clock) -> None:
        self._clock = clock
        self._sent_at = self._in_order_since = clock.monotonic()
        self._looked_at, self._resumed_at = self._sent_at, self._sent_at - RESUME_SECONDS
        self._seen_since: dict[tuple[str, datetime | None], float] = {}
        self._lock: LockFile | None = None
        self._living: Set[str] | None = None
        self._expects_lost_until = self._search_at = self._sent_at
        self.owner: str | None = None
        """The id under which runs are claimed. None while this process has no lease."""
        self.last_error: str | None = None
        """Why the latest heartbeat failed."""
        self.rank = 0
        """How many older workers there are, as far as that matters: see `store.workers.heartbeat`."""
        self.gone = set[str]()
        """Owners of free lock files, of whose death the store knows by now, or who are not in this store."""

    @property
    def is_leader(self) -> bool:
        """Whether this worker does what one worker does for all."""
        return self.rank == 0

    @property
    def is_polling_leader(self) -> bool:
        """Whether this worker is one of the few that look after the others, make the runs of schedules, and end runs
        whose time has passed."""
        return self.rank < MAX_LEADERS

    def start_new(self, worker: WorkerInfo, lock: LockFile) -> None:
        """Begin a lease with a new owner id."""
        self._lock = lock
        self._sent_at = self._in_order_since = self._clock.monotonic()
        self.owner = worker.id

    def renewed(self, sent_at: float) -> None:
        if self.age >= CLAIM_WITHIN_SECONDS:
            self._in_order_since = self._clock.monotonic()
        self._sent_at = sent_at
        if self._lock is not None:
            self._lock.mark(is_working=True)

    def surrender(self) -> None:
        """Let others take the runs of this process, although it lives."""
        if self._lock is not None:
            self._lock.mark(is_working=False)

    def end(self) -> None:
        self.owner = None
        if self._lock is not None:
            self._lock.release()
            self._lock = None

    def now(self) -> float:
        """Monotonic seconds, in which ages are counted."""
        return self._clock.monotonic()

    @property
    def age(self) -> float:
        """Seconds since the last successful heartbeat was sent. Always 0 under a virtual clock."""
        return 0.0 if self._clock.is_virtual else self._clock.monotonic() - self._sent_at

    def overdue(self) -> float:
        """The age, but 0 if this process has just stood still: then it first tries another heartbeat. Call it twice a
        second."""
        now = self._clock.monotonic()
        if now - self._looked_at > PAUSE_SECONDS:
            self._resumed_at = now
        self._looked_at = now
        return 0.0 if now - self._resumed_at < RESUME_SECONDS else self.age

    @property
    def claiming_owner(self) -> str | None:
        """The id to claim runs under. None while the lease is too old for that."""
        is_fresh = self._clock.is_virtual or self._clock.monotonic() - self._sent_at < CLAIM_WITHIN_SECONDS
        return self.owner if is_fresh else None

    def find_expired(self, workers: Sequence[WorkerInfo], asked_at: float) -> list[WorkerInfo]:
        """The workers without a new heartbeat for 15 s, except those that are known to live.

        None while this process had no lease, or an old one, within the last 15 s: then the database may have been away,
        or this process. `workers` are all workers, read at `asked_at`. Call it again and again: it remembers what it
        saw.
        """
        now = self._clock.monotonic()
        beats = [(worker.id, worker.last_heartbeat_at) for worker in workers]
        self._seen_since = {beat: self._seen_since.get(beat, now) for beat in beats}
        if self.claiming_owner is None or now - self._in_order_since < DEAD_AFTER_SECONDS:
            return []
        return [
            worker
            for worker, beat in zip(workers, beats, strict=True)
            if not worker.is_dead
            and worker.id != self.owner
            and asked_at - self._seen_since[beat] >= DEAD_AFTER_SECONDS
            and has_died(worker) is not False
        ]

    def may_have_lost_runs(self, living: Set[str]) -> bool:
        """Whether to search for lost runs now, which reads all running ones: for a while after the `living` workers
        have changed, and otherwise now and then."""
        now = self._clock.monotonic()
        if living != self._living:
            # A worker that was declared dead may claim runs until its next heartbeat.
            self._living, self._search_at, self._expects_lost_until = living, now, now + CLAIM_WITHIN_SECONDS
        return now >= self._search_at

    def mark_no_lost_runs(self) -> None:
        now = self._clock.monotonic()
        self._search_at = now if now < self._expects_lost_until else now + SEARCH_SECONDS

    def __repr__(self) -> str:
        return f"Lease(owner={self.owner!r}, age={self.age:.1f})"


class LockFile:
    """A file that this process keeps locked as long as its lease lasts. The kernel releases the lock when the process
    dies.

    It uses `flock`, because record locks are lost when any descriptor of the file is closed. The file is empty as long
    as the process works on its runs.
    """

    def __init__(self, owner: str) -> None:
        folder = lock_directory()
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.path, new = folder / f"{owner}.lock", folder / f"{owner}.new"
        self._file: TextIO | None = new.open("w")
        _lock(self._file)
        new.rename(self.path)  # nobody ever sees it unlocked
        _held.add(self)

    def mark(self, *, is_working: bool) -> None:
        with suppress(OSError):
            os.truncate(self.path, 0 if is_working else 1)

    def release(self) -> None:
        with suppress(OSError):
            self.path.unlink()
        self.close()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


_held = WeakSet[LockFile]()


def _leave_to_parent() -> None:
    """A process that a handler forks may outlive the worker, and must not keep its files locked."""
    for lock in _held:
        lock.close()


os.register_at_fork(after_in_child=_leave_to_parent)


def lock_directory() -> Path:
    return Path(tempfile.gettempdir()) / f"actorjobs-{os.getuid()}"


def has_died(worker: WorkerInfo) -> bool | None:
    """Whether the process of this worker has died: its lock file exists and is not locked. None if this process cannot
    tell, or if that one lives and has given up its runs.

    It can tell this of workers of this host, started since the last boot. A missing file proves nothing, because the
    worker may run in a container with another /tmp.
    """
    if worker.lock_path is None or worker.host != host_name() or worker.boot_id != boot_id():
        return None
    try:
        with Path(worker.lock_path).open("r") as file:
            return _lock(file) or (None if os.fstat(file.fileno()).st_size else False)
    except (OSError, ValueError):  # a ValueError: a damaged row, whose path no file can have
        return None


def _lock(file: TextIO) -> bool:
    """Lock a file. False if another process has locked it."""
    import fcntl  # not on Windows, where clients import this module

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def find_stale_locks(but: Container[str]) -> list[str]:
    """The owners of lock files that no process holds any more, at most `MOST_FREE` of them."""
    found: list[str] = []
    for path in lock_directory().glob("*.lock"):
        if path.stem not in but:
            with suppress(OSError), path.open("r") as file:
                if _lock(file):
                    found.append(path.stem)
        if len(found) == MOST_FREE:
            break
    return found


def remove_lock_file(worker: WorkerInfo) -> None:
    """Delete the lock file of a dead worker of this host. Never deletes another file that a database names."""
    path = Path(worker.lock_path or "")
    if path.parent == lock_directory():
        with suppress(OSError, ValueError):
            path.unlink()


def new_worker(lock_path: Path) -> WorkerInfo:
    """Describe this process. The owner id is the name of its lock file."""
    return WorkerInfo(id=lock_path.stem, host=host_name(), boot_id=boot_id(), pid=os.getpid(), lock_path=str(lock_path))


def new_owner_id() -> str:
    """A new owner id that shows on which host it runs."""
    short_host = "".join(c for c in host_name().split(".")[0] if c.isalnum() or c in "-_")[:20] or "host"
    return f"{short_host}-{os.getpid()}-{new_id()[-12:]}"


def host_name() -> str:
    return socket.gethostname()[:255]


def boot_id() -> str:
    """The id of this boot. Empty where the system has none."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except OSError:
        return ""
