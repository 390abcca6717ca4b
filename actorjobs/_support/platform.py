"""The differences between Linux, other POSIX systems, and Windows.

No other module tests `sys.platform`, except that a module that is never imported on
Windows asserts so at the top.
"""

from __future__ import annotations

import asyncio
import errno
import getpass
import io
import math
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent import futures
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, BinaryIO, Final, Literal, NoReturn, TypeVar

from actorjobs.errors import InvalidOption

T = TypeVar("T")

IS_POSIX: Final = sys.platform != "win32"
CAN_FORK: Final = sys.platform == "linux" and hasattr(os, "fork")
"""Whether a fork can safely run without `exec`, which rules out macOS."""


def require_posix(option: str) -> None:
    """Raise `InvalidOption` on Windows."""
    if not IS_POSIX:
        raise InvalidOption(f"{option} requires Linux or macOS, but this is Windows. Remove it, or use WSL or Docker.")


def listen_on_all_interfaces(port: int) -> socket.socket:
    """Return a TCP socket that listens on IPv4 and, if the kernel supports it, on IPv6."""
    if socket.has_dualstack_ipv6():  # The host needs no IPv6 address for this.
        return socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("0.0.0.0", port))


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, if it exists."""
    if sys.platform != "win32" and hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


# ---- The Windows API ----

if sys.platform == "win32":
    import ctypes
    import msvcrt
    from ctypes.wintypes import HANDLE

    from actorjobs._compat.processes import get_base_executable

    _ERROR_LOCK_VIOLATION: Final = 33
    _GENERIC_WRITE: Final = 0x4000_0000
    _FILE_SHARE_ALL: Final = 0x7
    _CREATE_ALWAYS: Final = 2
    _PROCESS_SET_QUOTA_AND_TERMINATE: Final = 0x101
    _JOB_OBJECT_EXTENDED_LIMIT_INFORMATION: Final = 9
    _JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE: Final = 0x2000
    _UNIX_EPOCH_AS_FILE_TIME: Final = 116_444_736_000_000_000

    _kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
    for _function in (_kernel32.CreateFileW, _kernel32.CreateJobObjectW, _kernel32.OpenProcess):
        _function.restype = HANDLE

    def _check(result: int | None) -> int:
        """Return the handle or `BOOL` of a successful call, or raise `OSError`."""
        if not result or result == HANDLE(-1).value:
            raise ctypes.WinError(ctypes.get_last_error())
        return result

    class _JobLimits(ctypes.Structure):
        """`JOBOBJECT_EXTENDED_LIMIT_INFORMATION`, with its unused fields grouped."""

        _fields_ = (
            ("time_limits", ctypes.c_int64 * 2),
            ("flags", ctypes.c_uint32),
            ("working_set_sizes", ctypes.c_size_t * 2),
            ("active_processes", ctypes.c_uint32),
            ("affinity", ctypes.c_size_t),
            ("scheduling_classes", ctypes.c_uint32 * 2),
            ("io_counters", ctypes.c_uint64 * 6),
            ("memory_sizes", ctypes.c_size_t * 4),
        )

    def _start_in_job_object(
        arguments: Sequence[str], environment: Mapping[str, str], *, stdin: int | None = None, flags: int = 0
    ) -> tuple[subprocess.Popen[bytes], HANDLE]:
        """Start Python in a new job object, and return both.

        Closing the handle kills the process and its descendants. Windows closes it when
        this process dies.
        """
        # The python.exe of a virtual environment is a launcher, so the interpreter would have another process ID.
        # Bypass the launcher as `multiprocessing` does.
        executable = get_base_executable()
        if executable != sys.executable:
            environment = {**environment, "__PYVENV_LAUNCHER__": sys.executable}
        limits = _JobLimits(flags=_JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE)
        information = (_JOB_OBJECT_EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), ctypes.sizeof(limits))
        with ExitStack() as undo:
            job = HANDLE(_check(_kernel32.CreateJobObjectW(None, None)))
            undo.callback(_kernel32.CloseHandle, job)
            _check(_kernel32.SetInformationJobObject(job, *information))
            process = subprocess.Popen([executable, *arguments], env=environment, stdin=stdin, creationflags=flags)
            undo.enter_context(process)
            undo.callback(process.kill)
            handle = HANDLE(_check(_kernel32.OpenProcess(_PROCESS_SET_QUOTA_AND_TERMINATE, False, process.pid)))
            try:
                _check(_kernel32.AssignProcessToJobObject(job, handle))
            finally:
                _kernel32.CloseHandle(handle)
            undo.pop_all()
        return process, job


# ---- Time ----

if sys.platform == "win32":

    def time_ns() -> int:
        """Return a precise `time.time_ns()`, which ticks every 16 ms before Python 3.13."""
        ticks = ctypes.c_uint64()
        _kernel32.GetSystemTimePreciseAsFileTime(ctypes.byref(ticks))
        return (ticks.value - _UNIX_EPOCH_AS_FILE_TIME) * 100

else:
    time_ns = time.time_ns


# ---- Users ----


def user_id() -> int:
    """Return the user ID. On Windows, it is 0, as is the `st_uid` of every file."""
    if sys.platform != "win32" and hasattr(os, "getuid"):
        return os.getuid()
    return 0


def user_name() -> str:
    """Return the user's name, by ID if possible because `$USER` can be set to anything."""
    if sys.platform != "win32":
        with suppress(ImportError):
            import pwd

            try:
                return pwd.getpwuid(os.getuid()).pw_name
            except KeyError:  # Containers often have no passwd entry for the user.
                return f"uid {os.getuid()}"
    return getpass.getuser()


def is_root() -> bool:
    if sys.platform != "win32" and hasattr(os, "geteuid"):
        return os.geteuid() == 0
    return False


# ---- Files ----

HAS_FILE_LOCKS: Final = not IS_POSIX or find_spec("fcntl") is not None
"""Whether `lock_file` has any effect. Python can be built without `fcntl`."""
_LOCK_OFFSET: Final = 1 << 20
"""The byte to lock on Windows, where locks are mandatory. It lies beyond any content."""


def lock_file(fd: int) -> None:
    """Lock a file until it is closed, or raise `BlockingIOError` if it is locked."""
    if sys.platform == "win32":
        is_locked = _kernel32.LockFile(HANDLE(msvcrt.get_osfhandle(fd)), _LOCK_OFFSET, 0, 1, 0)
        if not is_locked and ctypes.get_last_error() == _ERROR_LOCK_VIOLATION:
            raise BlockingIOError(errno.EAGAIN, "The file is locked")
        _check(is_locked)
    elif HAS_FILE_LOCKS:
        import fcntl

        # A POSIX record lock would be lost when any descriptor for the file is closed.
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def unlock_file(fd: int) -> None:
    """Release the lock of `lock_file`, if the descriptor holds it."""
    if sys.platform == "win32":
        _kernel32.UnlockFile(HANDLE(msvcrt.get_osfhandle(fd)), _LOCK_OFFSET, 0, 1, 0)
    elif HAS_FILE_LOCKS:
        import fcntl

        fcntl.flock(fd, fcntl.LOCK_UN)


def create_deletable_file(path: Path) -> BinaryIO:
    """Create a file for writing that can be renamed and deleted while it is open."""
    if sys.platform == "win32":
        handle = _kernel32.CreateFileW(str(path), _GENERIC_WRITE, _FILE_SHARE_ALL, None, _CREATE_ALWAYS, 0, None)
        return os.fdopen(msvcrt.open_osfhandle(_check(handle), os.O_NOINHERIT), "wb")
    else:
        return path.open("wb")


def copy_owner(source: os.stat_result, target: str | int) -> None:
    """Give a file the group of another file and, as root, its owner too."""
    if sys.platform != "win32" and hasattr(os, "chown"):
        os.chown(target, source.st_uid if is_root() else -1, source.st_gid)


def identify_descriptor(fd: int) -> tuple[int, int] | None:
    """Return the descriptor's device and inode, or `None` if it is closed.

    On Windows, the result is always `None`, because sockets are not file descriptors.
    """
    if not IS_POSIX:
        return None
    try:
        stat = os.fstat(fd)
    except OSError:
        return None
    return stat.st_dev, stat.st_ino


def file_system(directory: Path) -> str | None:
    """Return the type of a directory's file system, or `None` if it is unknown."""
    resolved = directory.resolve()
    if not IS_POSIX:  # A mapped network drive resolves to a UNC path, which has no drive letter.
        return None if resolved.drive.endswith(":") else "cifs"
    # Every SQLite store calls this, so psutil would add its import time to clients and embedded workers.
    try:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return None
    closest_mount = Path()
    kind: str | None = None
    for line in mounts.splitlines():
        _, mount_point, mount_type, *_ = line.split(" ")
        mount = Path(mount_point.replace("\\040", " "))
        if resolved.is_relative_to(mount) and len(mount.parts) >= len(closest_mount.parts):
            closest_mount = mount
            kind = mount_type
    return kind


# ---- Standard streams ----

OUTPUT_ENCODING: Final = None if IS_POSIX or os.environ.get("PYTHONIOENCODING") else "utf-8"
"""The encoding of a command's output, or `None` for Python's default.

On Windows, the default for pipes and files is a code page that lacks most characters.
"""


def configure_output() -> None:
    """Apply `OUTPUT_ENCODING`, and escape any character that a stream cannot encode."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and stream.encoding != "utf-8":
            stream.reconfigure(encoding=OUTPUT_ENCODING, errors="backslashreplace")


def is_broken_pipe(error: OSError) -> bool:
    return isinstance(error, BrokenPipeError) or (not IS_POSIX and error.errno == errno.EINVAL)


def flush_c_streams() -> None:
    import ctypes  # It is an optional part of Python, and clients do not need it.

    ctypes.CDLL(None if IS_POSIX else "ucrtbase").fflush(None)


# ---- Sockets ----


def create_socket_pair() -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair()
    if not IS_POSIX:  # The pair is a TCP connection, which would delay small messages.
        for sock in pair:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return pair


async def open_streams(sock: socket.socket) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Wrap one socket of a pair in streams."""
    if sys.platform != "win32" and hasattr(socket, "AF_UNIX"):
        return await asyncio.open_unix_connection(sock=sock)
    return await asyncio.open_connection(sock=sock)


def create_unix_datagram_socket() -> socket.socket:
    """Create a non-blocking socket, or raise `OSError` if the platform has none."""
    if sys.platform != "win32" and hasattr(socket, "AF_UNIX"):
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sock.setblocking(False)
        return sock
    raise OSError(errno.EAFNOSUPPORT, "Unix sockets are not supported")


def set_tcp_option(sock: socket.socket, name: str, value: int) -> None:
    """Set an option such as `TCP_KEEPIDLE`, if the platform implements it."""
    if hasattr(socket, name):
        try:
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        except OSError:
            if IS_POSIX:
                raise


def wait_readable(fd: int, seconds: float) -> bool:
    """Wait until a socket is readable or closed, and return `False` on timeout."""
    if sys.platform != "win32" and hasattr(select, "poll"):  # `select` fails above descriptor 1023.
        poll = select.poll()
        poll.register(fd, select.POLLIN)
        return bool(poll.poll(seconds * 1000))
    return bool(select.select([fd], [], [], seconds)[0])


# ---- Signals ----

if sys.platform == "win32":
    STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
    NEW_PROCESS_GROUP: Final = subprocess.CREATE_NEW_PROCESS_GROUP
    """The `creationflags` that shield a child from Ctrl+C, like `start_new_session`."""
else:
    STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
    NEW_PROCESS_GROUP: Final = 0

SIGKILL: Final[int] = getattr(signal, "SIGKILL", signal.SIGTERM)
_INTERRUPT_POLL_INTERVAL: Final = 0.1


def on_stop_signal(callback: Callable[[], object]) -> None:
    """Call `callback` on the running loop for each stop signal, until the loop closes."""
    loop = asyncio.get_running_loop()

    def handle(number: int, _frame: object) -> None:
        if loop.is_closed():
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        loop.call_soon_threadsafe(callback)

    for number in STOP_SIGNALS:
        try:
            loop.add_signal_handler(number, callback)
        except NotImplementedError:
            if signal.getsignal(number) != signal.SIG_IGN:
                signal.signal(number, handle)


@contextmanager
def watch_stop_signals(callback: Callable[[], object]) -> Generator[None]:
    """Call `callback` in a thread for each stop signal, even if the loop is blocked.

    Call `on_stop_signal` first. Its callback still runs. On Windows, this has no effect.
    """
    if not IS_POSIX:
        yield
        return

    def relay() -> None:
        while numbers := reader.recv(64):
            os.write(loop_fd, numbers)
            if any(number in STOP_SIGNALS for number in numbers):
                callback()

    # A signal handler would not run while a C library blocks the main thread.
    reader, writer = socket.socketpair()
    with reader, writer:
        writer.setblocking(False)
        loop_fd = signal.set_wakeup_fd(writer.fileno())
        thread = threading.Thread(target=relay, daemon=True, name="signal-watch")
        thread.start()
        try:
            yield
        finally:
            signal.set_wakeup_fd(loop_fd)
            writer.shutdown(socket.SHUT_WR)  # Closing is not enough if a fork has inherited the socket.
            thread.join()


def exit_on_sigterm_as_pid_1() -> None:
    """Emulate the default action of SIGTERM in a container's first process.

    Linux discards a signal for which that process has no handler.
    """

    def handle(number: int, _frame: object) -> None:
        os._exit(128 + number)

    if os.getpid() == 1:
        signal.signal(signal.SIGTERM, handle)
        reset_sigterm_in_forks(lambda: signal.getsignal(signal.SIGTERM) is handle)


@cache
def reset_sigterm_in_forks(when: Callable[[], bool] | None = None) -> None:
    """Let SIGTERM end a fork, and keep the fork's signals from reaching this process's loop.

    A fork inherits the signal handlers and the loop's wakeup socket, but `multiprocessing`
    relies on SIGTERM to stop its processes. `when` selects the forks, by default all.
    """
    if sys.platform != "win32":
        forking_threads: set[int] = set()

        def block() -> None:  # The signal can arrive before the fork has run its hooks.
            is_selected = when is None or when()
            if is_selected and signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
                forking_threads.add(threading.get_ident())

        def unblock(*, is_child: bool = False) -> None:
            if threading.get_ident() not in forking_threads:
                return
            forking_threads.remove(threading.get_ident())
            if is_child:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

        register_at_fork(before=block, after_in_parent=unblock, after_in_child=partial(unblock, is_child=True))


def _ignore_ctrl_break() -> None:
    """Leave Ctrl+Break to the parent. Unlike Ctrl+C, it reaches every process group."""
    if sys.platform == "win32":
        signal.signal(signal.SIGBREAK, signal.SIG_IGN)


def reset_terminal() -> None:
    """Turn echo and line editing back on, which an unfinished prompt leaves off."""
    if sys.platform != "win32":
        import termios

        with suppress(termios.error):  # Standard input may not be a terminal.
            input_flags, output_flags, control_flags, local_flags, *others = termios.tcgetattr(0)
            input_flags |= termios.ICRNL
            local_flags |= termios.ECHO | termios.ICANON
            termios.tcsetattr(0, termios.TCSANOW, [input_flags, output_flags, control_flags, local_flags, *others])


def pass_pipe(reader: int) -> tuple[int, dict[str, Any]]:
    """Return a pipe's descriptor in a child process, and the `Popen` options that pass it.

    The child shares standard input, except on Windows, which has no `pass_fds`.
    """
    if IS_POSIX:
        return reader, {"pass_fds": (reader,)}
    return 0, {"stdin": reader}


def send_sigterm(process: asyncio.subprocess.Process, pipe: int) -> None:
    """Send SIGTERM to a child that calls `receive_sigterm`.

    Windows cannot signal another process, so it gets a byte through `pipe` instead.
    """
    if IS_POSIX:
        process.send_signal(signal.SIGTERM)
    else:
        os.write(pipe, b"\0")


def receive_sigterm(take_pipe: Callable[[], int | None]) -> None:
    """On Windows, raise SIGTERM when the parent calls `send_sigterm` or dies.

    Args:
        take_pipe: A function that returns the parent's pipe, if there is one.
    """

    def relay(pipe: int) -> None:
        os.read(pipe, 1)
        signal.raise_signal(signal.SIGTERM)
        while os.read(pipe, 1):  # The parent's death must not count as a second signal.
            signal.raise_signal(signal.SIGTERM)

    if not IS_POSIX and (pipe := take_pipe()) is not None:
        _ignore_ctrl_break()
        threading.Thread(target=relay, args=(pipe,), daemon=True, name="parent-watch").start()


def wait_interruptibly(future: futures.Future[T]) -> T:
    """Return the future's result, polling so that Ctrl+C takes effect.

    A signal does not interrupt a wait on Windows. Elsewhere, it does not if it arrives
    just before the wait begins, or is delivered to another thread.
    """
    while not future.done():
        # Catching the `TimeoutError` of `future.result` would also discard one from a signal handler.
        futures.wait([future], _INTERRUPT_POLL_INTERVAL)
    return future.result()


# ---- Child processes ----

if sys.platform == "win32":

    class SpawnedProcess:
        """A new interpreter in its own job object.

        This avoids asyncio's subprocesses, which the selector event loop does not
        support. Uvicorn's `--reload` and psycopg both use that loop.
        """

        def __init__(self, process: subprocess.Popen[bytes], job: HANDLE) -> None:
            self.pid = process.pid
            self._process = process
            self._job: HANDLE | None = job
            self._exited: futures.Future[int] = futures.Future()
            self._exited.set_running_or_notify_cancel()
            threading.Thread(target=lambda: self._exited.set_result(process.wait()), daemon=True).start()

        @classmethod
        async def start(cls, arguments: Sequence[str], *, pass_fds: Sequence[int]) -> SpawnedProcess:
            """Start Python and pass it one socket, or raise `OSError`."""
            [fd] = pass_fds
            process, job = _start_in_job_object(arguments, os.environ, stdin=subprocess.PIPE, flags=NEW_PROCESS_GROUP)
            spawned = cls(process, job)
            assert process.stdin is not None
            try:
                with process.stdin, socket.socket(fileno=socket.dup(fd)) as sock:
                    process.stdin.write(sock.share(process.pid))
            except BaseException:
                spawned.kill()
                raise
            return spawned

        @property
        def returncode(self) -> int | None:
            return self._process.returncode

        async def wait(self) -> None:
            await asyncio.wrap_future(self._exited)
            self.kill()  # Its subprocesses may still be running.

        def kill(self) -> None:
            if self._job is not None:
                _kernel32.TerminateJobObject(self._job, 1)  # After closing alone, the exit status would be 0.
                _kernel32.CloseHandle(self._job)
                self._job = None

else:

    class SpawnedProcess:
        """A new interpreter that leads its own process group."""

        def __init__(self, process: asyncio.subprocess.Process) -> None:
            self.pid = process.pid
            self._process = process
            self._is_reaped = False

        @classmethod
        async def start(cls, arguments: Sequence[str], *, pass_fds: Sequence[int]) -> SpawnedProcess:
            """Start Python and pass it the descriptors, or raise `OSError`."""
            # Spawn from this thread, because a child receives its parent-death signal when
            # the thread that started it exits.
            process = await asyncio.create_subprocess_exec(
                sys.executable, *arguments, pass_fds=pass_fds, stdin=subprocess.DEVNULL, start_new_session=True
            )
            return cls(process)

        @property
        def returncode(self) -> int | None:
            return self._process.returncode

        async def wait(self) -> None:
            await self._process.wait()
            self.kill()  # Its subprocesses may still be running.
            self._is_reaped = True

        def kill(self) -> None:
            if not self._is_reaped:  # Once the process is reaped, its ID may be reused.
                with suppress(ProcessLookupError, PermissionError):
                    os.killpg(self.pid, signal.SIGKILL)


_PR_SET_PDEATHSIG: Final = 1


def attach_to_parent(parent: int, fd: int) -> int:
    """Tie a `SpawnedProcess` to its parent's life, and return its copy of socket `fd`."""
    if sys.platform == "linux":
        import ctypes

        # When the worker dies, the kernel sends SIGHUP (signal 1). The signal handler is the C function `alarm`, so the
        # signal calls `alarm(1)`, which ends this process a second later. That gives the pipe's thread time to kill
        # this process's subprocesses, which an immediate SIGKILL would leave running.
        libc = ctypes.CDLL(None)
        libc.signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
        libc.signal.restype = ctypes.c_void_p
        libc.signal(signal.SIGHUP, ctypes.cast(libc.alarm, ctypes.c_void_p))
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGHUP, signal.SIGALRM))
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGHUP, 0, 0, 0)
    if sys.platform == "win32":
        _ignore_ctrl_break()
        # The parent writes this after assigning the job object, so no subprocess can escape.
        fd = socket.fromshare(sys.stdin.buffer.read()).detach()
    elif os.getppid() != parent:
        exit_with_descendants()  # The worker died before the parent-death signal was set up.
    return fd


def exit_with_descendants() -> NoReturn:
    """Kill this child and its subprocesses. On Windows, its job object does the latter."""
    if sys.platform != "win32" and os.getpgrp() == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os._exit(1)


def list_session_processes() -> dict[int, int]:
    """Return the parent ID of each live process in this session. This requires Linux."""
    parents: dict[int, int] = {}
    if sys.platform == "linux":
        import psutil  # Only a worker that owns its process needs it.

        try:
            pids = psutil.pids()
        except (OSError, IndexError):  # No descriptor is free, or `/proc` is empty, which psutil 7 does not expect.
            pids = []
        for pid in pids:
            with suppress(OSError, psutil.Error):  # The process has just exited.
                if os.getsid(pid) == os.getsid(0):
                    process = psutil.Process(pid)
                    if process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD):
                        parents[pid] = process.ppid()
    return parents


def exec_python(arguments: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    """Replace this process with a new interpreter.

    On Windows, `execve` would return to the shell immediately, so wait for a child.
    """
    if sys.platform == "win32":
        for number in STOP_SIGNALS:  # The console signals the child too.
            signal.signal(number, lambda _number, _frame: None)
        process, _job = _start_in_job_object(arguments, environment)
        sys.exit(process.wait())
    else:
        os.execve(sys.executable, [sys.executable, *arguments], environment)


# ---- Resource limits ----


def lower_limit(name: Literal["memory", "files"], value: int) -> None:
    """Lower the soft and hard limits, so that the handler cannot raise them again.

    An existing hard limit that is lower stays in effect.
    """
    require_posix(f"Process({name}=)")
    if sys.platform != "win32":
        import resource

        # RLIMIT_AS would also count the address space that allocators and mapped files only reserve.
        kind = resource.RLIMIT_DATA if name == "memory" else resource.RLIMIT_NOFILE
        hard = resource.getrlimit(kind)[1]
        value = value if hard == resource.RLIM_INFINITY else min(value, hard)
        resource.setrlimit(kind, (value, value))


def extend_cpu_limit(seconds: float) -> None:
    """Allow another `seconds` of CPU time, rounded up to a whole second."""
    require_posix("Process(cpu=)")
    if sys.platform != "win32":
        import resource

        usage = resource.getrusage(resource.RUSAGE_SELF)
        soft = math.ceil(usage.ru_utime + usage.ru_stime + seconds)
        hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
        resource.setrlimit(resource.RLIMIT_CPU, (soft if hard == resource.RLIM_INFINITY else min(soft, hard), hard))
