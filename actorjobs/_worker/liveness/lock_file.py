"""Lock files, which tell workers on the same host whether a process is alive."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO
from weakref import WeakSet

from actorjobs._model.lease import LockState
from actorjobs._model.run import new_id
from actorjobs._store.reports import WorkerInfo
from actorjobs._support import platform

MAX_STALE_LOCKS = 500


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
        self._file = platform.create_deletable_file(temporary)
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
        self._file.close()


_held_locks: WeakSet[LockFile] = WeakSet()


def _close_inherited_locks() -> None:
    """Close inherited lock files, because a forked process may outlive the worker."""
    for lock in _held_locks:
        lock.close()


platform.register_at_fork(after_in_child=_close_inherited_locks)


def lock_directory() -> Path:
    return Path(tempfile.gettempdir()) / f"actorjobs-{platform.user_id()}"


def read_lock(worker: WorkerInfo) -> LockState:
    """Check the lock file of a worker that started on this host since the last boot.

    A missing file proves nothing, because the worker may be in a container with a
    different /tmp.
    """
    if worker.lock_path is not None and worker.host == host_name() and worker.boot_id == boot_id():
        # A corrupt row with an invalid path causes the `ValueError`.
        with suppress(OSError, ValueError), Path(worker.lock_path).open("rb") as file:
            if _lock(file):
                return LockState.RELEASED
            if not os.fstat(file.fileno()).st_size:
                return LockState.HELD
    return LockState.UNKNOWN


def _lock(file: BinaryIO) -> bool:
    """Lock the file, or return `False` if another process may hold the lock."""
    try:
        platform.lock_file(file.fileno())
    except BlockingIOError:
        return False
    return platform.HAS_FILE_LOCKS


def list_locks() -> set[str]:
    """Return the owners of all lock files."""
    return {path.stem for path in lock_directory().glob("*.lock")}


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
