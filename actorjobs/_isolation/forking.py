"""Decide whether a process is safe to fork, and separate a fork from its parent."""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import fcntl
import gc
import os
import random
import signal
import stat
import threading
import time
import warnings
from collections.abc import Collection
from contextlib import suppress
from types import ModuleType
from typing import Final

from actorjobs._isolation.process_state import flush_files
from actorjobs._support import platform
from actorjobs._support.greenlets import is_gevent_patched

THREAD_EXIT_TIMEOUT: Final = 1.0
"""Seconds to wait for a thread that has been joined to disappear from `/proc`."""

_CONNECTION_PREFIXES: Final = ("socket:", "anon_inode:[eventpoll]")
_GPU_PREFIXES: Final = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/dxg")
_SQLITE_HEADER: Final = b"SQLite format 3\0"


def find_fork_hazard(*, ignore: Collection[int] = ()) -> str | None:
    """Return the reason why forking this process is unsafe, or `None` if it is safe.

    Threads do not survive a fork, so their locks would never be released. Connections
    and event loops would be shared by all processes. A GPU driver such as CUDA is
    unusable in a fork of the process that initialized it. A random generator would
    produce the same numbers in every fork.

    Args:
        ignore: File descriptors that the caller closes after forking.
    """
    if not platform.CAN_FORK or not os.path.isdir("/proc/self/task"):
        return "forking is unsafe on this platform"
    if is_gevent_patched():
        return "gevent has patched the standard library"
    names = [thread.name for thread in threading.enumerate() if thread is not threading.main_thread()]
    if names:
        return f"importing the application starts threads ({', '.join(names)})"
    targets = _list_descriptors()
    for fd in targets:
        if fd not in ignore and (resource := _describe_unsafe_descriptor(fd, targets)):
            return f"importing the application opens {resource}"
    if generator := _find_numpy_generator() or _find_global_generator():
        return f"importing the application creates a random generator ({generator})"
    if threads := _count_unsafe_threads():
        return f"importing the application starts threads ({threads} native)"
    return None


def _find_numpy_generator() -> str | None:
    """Return the type of a generator that the OS has seeded, other than the global one."""
    module = sys.modules.get("numpy.random")
    if module is None or not hasattr(module, "get_bit_generator"):
        return None
    for value in gc.get_objects():
        if module.BitGenerator in type(value).__mro__ and value is not module.get_bit_generator():
            entropy = getattr(getattr(value, "seed_seq", None), "entropy", None)
            # The OS provides 128 bits. A shorter seed is explicit, so spawned processes would share it too.
            if isinstance(entropy, int) and entropy.bit_length() > 64:
                return f"numpy.random.{type(value).__name__}"
    return None


def _find_global_generator() -> str | None:
    """Return the name of a `random.Random` in the globals of the application's modules.

    Libraries are exempt, because many have a generator that they reseed after a fork.
    """
    exempt = {"actorjobs", *sys.stdlib_module_names}
    for name, module in list(sys.modules.items()):
        if type(module) is ModuleType and name.partition(".")[0] not in exempt:
            variables = vars(module)
            if "-packages/" not in str(variables.get("__file__")):
                for variable, value in variables.items():
                    if type(value) is random.Random:
                        return f"{name}.{variable}"
    return None


def _list_descriptors() -> dict[int, str]:
    """Return the target of each file descriptor other than the standard streams."""
    targets: dict[int, str] = {}
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # The descriptor used to list the directory is already closed.
            if int(name) > 2:
                targets[int(name)] = os.readlink(f"/proc/self/fd/{name}")
    return targets


def _describe_unsafe_descriptor(fd: int, targets: dict[int, str]) -> str | None:
    target = targets[fd]
    if target.startswith(_CONNECTION_PREFIXES):
        return "a connection or an event loop"
    if target.startswith(_GPU_PREFIXES):
        return f"a GPU ({target})"
    # An inheritable pipe came from the parent process. One with both ends here is internal, such as libuv's.
    if target.startswith("pipe:") and not os.get_inheritable(fd) and list(targets.values()).count(target) == 1:
        return "a pipe to another process"
    with suppress(OSError):
        if _is_readable_file(fd) and os.pread(fd, len(_SQLITE_HEADER), 0) == _SQLITE_HEADER:
            return f"a SQLite connection ({target})"
    return None


def _is_readable_file(fd: int) -> bool:
    return stat.S_ISREG(os.fstat(fd).st_mode) and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY


def _count_unsafe_threads() -> int:
    """Count the native threads that keep running when this process forks.

    A fork-safe thread pool stops its threads in a `pthread_atfork` handler and restarts
    them on demand. OpenBLAS, which NumPy loads, is an example. A trial fork tells such
    a pool from an unsafe one, such as GNU OpenMP's.
    """
    if not _count_threads():
        return 0
    with suppress(OSError), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        pid = os.fork()
        if pid == 0:
            os._exit(0)
        os.kill(pid, signal.SIGKILL)  # It may be deadlocked in a fork handler.
        os.waitpid(pid, 0)
    deadline = time.monotonic() + THREAD_EXIT_TIMEOUT
    while _count_threads() and time.monotonic() < deadline:
        time.sleep(0.01)
    return _count_threads()


def _count_threads() -> int:
    return len(os.listdir("/proc/self/task")) - 1


def prepare_to_fork() -> None:
    """Flush all buffers, and exclude existing objects from garbage collection.

    Otherwise, each fork would write its own copy of the buffers, and its first full
    collection would copy every page that it shares with its parent.
    """
    flush_files()
    gc.collect()
    gc.freeze()


def reseed_numpy() -> None:
    """Reseed NumPy's global generator. Unlike `random`, it has no fork handler."""
    module = sys.modules.get("numpy.random")
    if module is not None:
        module.seed()


def reopen_files() -> None:
    """Give this process its own offset and `flock` locks in the files that it inherited.

    With a shared offset, concurrent readers would silently get each other's data. Files
    that are opened with mode `w` stay shared, or writers would overwrite each other.
    """
    for fd in _list_descriptors():
        with suppress(OSError):  # The file is not seekable, or its permissions have changed.
            flags = fcntl.fcntl(fd, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND | os.O_SYNC)
            if stat.S_ISREG(os.fstat(fd).st_mode) and flags & (os.O_ACCMODE | os.O_APPEND) != os.O_WRONLY:
                offset = os.lseek(fd, 0, os.SEEK_CUR)
                copy = os.open(f"/proc/self/fd/{fd}", flags)
                os.lseek(copy, offset, os.SEEK_SET)
                os.dup2(copy, fd, inheritable=os.get_inheritable(fd))
                os.close(copy)
