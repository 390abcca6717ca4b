"""One worker process: it performs runs until a signal stops it."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from io import BufferedRandom, BufferedWriter, TextIOWrapper
from typing import Any, NoReturn, TypeVar

from actorjobs._cli.worker.health import health_server
from actorjobs._cli.worker.systemd import SystemdNotifier
from actorjobs._runtime import PoolsFailing, Runtime
from actorjobs._store import redact_store_url
from actorjobs._tasks import wait_for_event
from actorjobs._worker.subprocesses import stop_subprocesses
from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics.prometheus import MetricsServer
from actorjobs.telemetry.setup import Telemetry, configure, is_disabled

logger = logging.getLogger("actorjobs.worker")

T = TypeVar("T")

EXIT_FAILING = 1
EXIT_HURRIED = 3
"""A second signal ended the process before running work had ended."""

HURRY_SECONDS = 8.0
THREAD_END_SECONDS = 0.5
YOUNG_OBJECTS = 10_000
"""How many new objects there are before the garbage collector looks at them."""
CHECK_SECONDS = 0.05
FAILING_CHECKS = 200
CHILD_VARIABLE = "ACTORJOBS_PARENT_PIPE"


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of `actorjobs worker` that concern one process."""

    queues: Mapping[str, int | None] | None = None
    burst: bool = False
    health_port: int | None = None
    metrics_port: int | None = None
    service_name: str = "actorjobs"


def parse_queues(given: list[str]) -> dict[str, int | None] | None:
    """`emails:10,reports` as a mapping of names to concurrencies; None if nothing was given."""
    queues: dict[str, int | None] = {}
    for item in (part.strip() for text in given for part in text.split(",")):
        name, colon, number = item.partition(":")
        if not name or (colon and not (number.isascii() and number.isdigit() and 1 <= int(number) <= 10_000)):
            raise InvalidOption(f"-Q takes queues like emails:10,reports, not {item!r}; concurrency is 1 to 10000")
        if name in queues:
            raise InvalidOption(f"-Q names the queue {name!r} twice")
        queues[name] = int(number) if colon else None
    return queues or None


def exit_status(code: int) -> int:
    """How a process ended, as a shell says it: 128 plus the number of the signal if one killed it."""
    return code if code >= 0 else 128 - code


def run_worker(runtime: Runtime, options: WorkerOptions) -> int:
    """Execute runs until a signal arrives, and return the exit status."""
    # Before the runtime opens: it measures only if something reads the metrics.
    server = None if options.metrics_port is None else MetricsServer(port=options.metrics_port)
    if server is not None and is_disabled():
        logger.warning("OTEL_SDK_DISABLED=true: --metrics-port has nothing to show")
    telemetry = configure(service_name=options.service_name, readers=[] if server is None else [server.start()])
    try:
        status = run_on_uvloop(_Process(runtime, options, telemetry).run())
    finally:
        if server is not None:
            server.stop()
    stop_subprocesses()
    if not _threads_end():  # a handler ignores its cancellation; its run has been handed back
        _exit_now(status)
    flush_open_files()
    return status


async def _exit_if_stuck(status: int) -> None:
    """Exit now if a task ignores its cancellation: the event loop would wait for it for ever."""
    left = asyncio.all_tasks() - {asyncio.current_task()}
    for task in left:
        task.cancel()
    if left and (await asyncio.wait(left, timeout=THREAD_END_SECONDS))[1]:
        _exit_now(status)


def flush_open_files() -> None:
    """Write what is left in the buffers of files that the application has kept open. At its exit Python does so only
    for files that are freed then: not after `gc.freeze()`, nor if a function refers to their module."""
    gc.unfreeze()
    for one in gc.get_objects():
        if type(one) in (TextIOWrapper, BufferedWriter, BufferedRandom):
            with suppress(OSError, ValueError):  # it is closed, or cannot be written to
                one.flush()


def _threads_end() -> bool:
    """Whether all threads end for which Python waits at its exit."""
    deadline = time.monotonic() + THREAD_END_SECONDS
    for thread in threading.enumerate():
        if thread is not threading.current_thread() and not thread.daemon:
            thread.join(max(0.0, deadline - time.monotonic()))
            if thread.is_alive():
                return False
    return True


def _exit_now(status: int) -> NoReturn:
    stop_subprocesses()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def freeze_gc() -> None:
    """Exclude the objects that exist by now from garbage collection, and collect new ones less often.

    Modules are never freed. Looking at all of them again and again takes a fifth of the time of a short run.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, *gc.get_threshold()[1:])


def run_on_uvloop(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on uvloop if that is installed, otherwise on asyncio's own event loop."""
    run: Callable[[Coroutine[Any, Any, T]], T] = asyncio.run
    with suppress(ImportError):
        import uvloop

        run = uvloop.run
    # Not inside that block: the ImportError would become the context of every error in a handler.
    return run(work)


class _Process:
    def __init__(self, runtime: Runtime, options: WorkerOptions, telemetry: Telemetry) -> None:
        self._runtime = runtime
        self._options = options
        self._telemetry = telemetry
        self._signals = 0
        self._is_performing = self._is_draining = False
        self._notifier = SystemdNotifier()

    async def run(self) -> int:
        self._stop = asyncio.Event()
        self._watch_signals()
        async with self._notifier, health_server(self._options.health_port, self._is_ready):
            await self._runtime.open(only=self._options.queues, is_worker_process=True)
            self._is_performing = True
            freeze_gc()
            status_line = f"performing runs of {', '.join(self._runtime.statistics())}, stored at {self._store}"
            logger.info("%s", status_line)
            self._notifier.ready(status_line)
            await self._until_done()
            if self._options.burst:
                self._count_what_was_done()
                await self._name_what_is_left()
            async with self._telemetry:
                status = await self._drain()
            await _exit_if_stuck(status)
            return status

    def _is_ready(self) -> bool:
        return self._is_performing and not self._is_draining and not self._runtime.health

    def _watch_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._signaled)
        if os.environ.get(CHILD_VARIABLE):
            threading.Thread(target=self._watch_parent, args=(loop,), daemon=True, name="parent-watch").start()

    def _watch_parent(self, loop: asyncio.AbstractEventLoop) -> None:
        """Stop when the parent process ends: standard input is a pipe from it."""
        # Not sys.stdin.read(): Python needs the lock of that reader at its exit.
        while os.read(0, 1024):
            pass
        loop.call_soon_threadsafe(self._stop.set)

    def _signaled(self) -> None:
        self._signals += 1
        self._stop.set()
        if self._signals == 1:
            logger.info("stopping: running work has %g s to end; a second signal exits at once", self._grace)
            return
        self._runtime.force_stop()
        # Handing runs back takes milliseconds. If even that hangs, another worker takes them when their lease ends.
        timer = threading.Timer(HURRY_SECONDS, _exit_now, (EXIT_HURRIED,))
        timer.daemon = True
        timer.start()

    @property
    def _store(self) -> str:
        return redact_store_url(self._runtime.settings.store_url)

    @property
    def _grace(self) -> float:
        return self._runtime.settings.grace

    async def _until_done(self) -> None:
        """Wait for a signal, or with --burst until there was nothing to do three times in a row."""
        calm = 0
        # An actor that cannot start is given the time to fail for good, for the exit status.
        while not self._stop.is_set() and calm < (FAILING_CHECKS if self._runtime.health else 3):
            try:
                if not await wait_for_event(self._stop, CHECK_SECONDS if self._options.burst else None):
                    calm = calm + 1 if self._runtime.is_idle else 0
            except asyncio.CancelledError:
                # A handler has canceled all tasks. Only signals end this process.
                logger.error("the main task was canceled, as by a handler that cancels all tasks: the worker goes on")
                if (main := asyncio.current_task()) is not None:
                    main.uncancel()

    def _count_what_was_done(self) -> None:
        pools = self._runtime.statistics().values()
        performed, failed = sum(pool.performed for pool in pools), sum(pool.failed for pool in pools)
        logger.info("performed %d runs, %d of them failed", performed, failed)

    async def _name_what_is_left(self) -> None:
        backlog, health = await self._runtime.store.queues.backlog(), self._runtime.health
        for queue in self._runtime.statistics():
            if queue in backlog.queues and (count := backlog.queues[queue].ready):
                why = health.get(f"queue {queue}", "`actorjobs doctor` says why")
                logger.warning("%d due runs are left in queue %s: %s", count, queue, why)

    async def _drain(self) -> int:
        self._is_draining = True
        self._notifier.stopping(f"stopping: running work has {self._grace:g} s to end")
        try:
            await self._runtime.close()
        except PoolsFailing as error:
            logger.error("%s", error)
            return EXIT_FAILING
        return EXIT_HURRIED if self._signals > 1 else 0
