"""Run a single worker process until a signal stops it."""

from __future__ import annotations

import asyncio
import gc
import logging
import math
import os
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from actorjobs._brokers.notifier import is_policy_component
from actorjobs._cli.exit_status import EXIT_FAILURE, report_error
from actorjobs._cli.worker.exiting import exit_now, prepare_loop_close
from actorjobs._cli.worker.health import health_server
from actorjobs._cli.worker.systemd import SystemdNotifier
from actorjobs._engine.events import Subscriber
from actorjobs._isolation.bootstrap import may_fork
from actorjobs._model.claims import Settlement
from actorjobs._model.lease import SESSION_TRUST_SECONDS
from actorjobs._model.lifecycle import FAILURES, TERMINAL
from actorjobs._model.run import RunState
from actorjobs._runtime.internals import get_session, get_store
from actorjobs._runtime.runtime import Runtime, get_definitions
from actorjobs._runtime.session import PoolsFailing
from actorjobs._support import platform
from actorjobs._support.debugger import reject_breakpoints
from actorjobs._support.text import plural
from actorjobs._tasks import wait_for_event
from actorjobs._worker.liveness.detector import has_silent_workers
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.scheduler import CLOCK_COMPONENT
from actorjobs._worker.subprocesses import stop_subprocesses
from actorjobs.errors import InvalidOption, StoreUnavailable
from actorjobs.telemetry._metrics.prometheus import MetricsServer
from actorjobs.telemetry.logs import enable_loggers
from actorjobs.telemetry.setup import ProviderSetup, build_exit_flush, build_instance_variables, is_disabled

if TYPE_CHECKING or platform.CAN_FORK:
    from actorjobs._isolation.parent.fork_server import prefork  # type: ignore[attr-defined, unused-ignore]

logger = logging.getLogger("actorjobs.worker")

T = TypeVar("T")

EXIT_FORCED = 3
"""The exit status after a second signal, or if a canceled startup did not stop in time."""

FORCE_STOP_TIMEOUT = 8.0
STARTUP_CLEANUP_TIMEOUT = 5.0
"""The seconds after the grace period for which a canceled startup may delay the exit."""
GC_THRESHOLD = 2_000
"""Python 3.13's first garbage collection threshold. A higher value retains more of the handlers' garbage."""
RESCUE_CHECK_INTERVAL = 0.5
MAX_PURGE_WAIT = 30.0
"""The seconds for which a purge may delay the exit of a burst worker."""
IDLE_CHECK_INTERVAL = 0.05
UNHEALTHY_IDLE_CHECKS = 200
MAX_UNFINISHED_RUNS = 100_000
"""The number of runs that a burst worker remembers, so that its totals count their next attempts only once."""
OVER_MEMORY = b"m"
"""The supervisor's notice that it is restarting the process for its memory use."""
FORCE_STOP = b"f"
"""The parent's notice that it has received a second signal."""
COMMAND = (sys.executable, "-m", "actorjobs")
CHILD_VARIABLE = "ACTORJOBS_PARENT_PIPE"
"""The variable that holds the file descriptor of the pipe from the parent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerOptions:
    """The options of `actorjobs worker`. Times are in seconds, and `max_memory` is in megabytes."""

    queues: Mapping[str, int | None] | None = None
    burst: bool = False
    time_limit: float | None = None
    health_port: int | None = None
    metrics_port: int | None = None
    service_name: str = "actorjobs"
    processes: int = 1
    max_memory: int | None = None
    freeze_timeout: float | None = None

    def for_process(self, index: int) -> WorkerOptions:
        """Return the options of a supervised process. The supervisor enforces the time limit."""
        health_port = self.health_port and self.health_port + index
        metrics_port = self.metrics_port and self.metrics_port + index
        return replace(self, time_limit=None, health_port=health_port, metrics_port=metrics_port)


def parse_queues(values: list[str]) -> dict[str, int | None] | None:
    """Parse `emails:10,reports` into concurrencies by queue, or `None` if empty."""
    queues: dict[str, int | None] = {}
    for item in (part.strip() for text in values for part in text.split(",")):
        name, colon, number = item.partition(":")
        if not name or (colon and not (number.isascii() and number.isdigit() and 1 <= int(number) <= 10_000)):
            raise InvalidOption(
                f"Expected --queues to be NAME[:CONCURRENCY],... with a concurrency from 1 to 10,000, got {item!r}."
            )
        if name in queues:
            raise InvalidOption(f"Queue {name!r} appears more than once in --queues.")
        queues[name] = int(number) if colon else None
    return queues or None


def exit_status(code: int) -> int:
    """Convert a return code to a shell exit status (128 + N if killed by signal N)."""
    return code if code >= 0 else 128 - code


def needs_fork_server(runtime: Runtime) -> bool:
    """Return `True` if any of the runtime's jobs runs in a forked child process."""
    return platform.CAN_FORK and any(may_fork(get_definitions(runtime)[name]) for name in runtime.job_names)


def run_worker(runtime: Runtime, options: WorkerOptions) -> int:
    """Perform runs until a signal arrives, and return the exit status."""
    notifier = SystemdNotifier()  # This hides systemd's variables from the fork server.
    # Fork before telemetry and the runtime start threads and open connections.
    with prefork() if needs_fork_server(runtime) else nullcontext():
        return _run_worker(runtime, options, notifier, take_parent_pipe())


def build_child_variables(pipe: int = 0) -> dict[str, str]:
    """Return the environment variables that a parent sets for a new worker process."""
    return {CHILD_VARIABLE: str(pipe), **build_instance_variables()}


def take_parent_pipe() -> int | None:
    """Return the parent's pipe, if there is one, and keep subprocesses from reading it."""
    descriptor = os.environ.pop(CHILD_VARIABLE, None)
    if not descriptor:
        return None
    if pipe := int(descriptor):
        os.set_inheritable(pipe, False)
        return pipe
    reject_breakpoints(
        "a supervised worker process",
        "Start the worker without --processes, --max-memory and --freeze-timeout, and on Windows without --reload.",
    )
    pipe = os.dup(0)
    with Path(os.devnull).open("rb") as empty:
        os.dup2(empty.fileno(), 0)
    return pipe


def _run_worker(runtime: Runtime, options: WorkerOptions, notifier: SystemdNotifier, parent_pipe: int | None) -> int:
    server = None if options.metrics_port is None else MetricsServer(port=options.metrics_port)
    if server is not None:
        if is_disabled():
            logger.warning("--metrics-port will serve no metrics because OTEL_SDK_DISABLED=true")
        server.start()
    telemetry = ProviderSetup(options.service_name)

    def set_up_telemetry() -> None:
        telemetry.set_up_traces()
        telemetry.set_up_metrics([] if server is None else [server.create_reader()])

    telemetry.defer()
    runtime._options.after_app_startup.append(set_up_telemetry)  # pyright: ignore[reportPrivateUsage]
    try:
        return _run_loop(_WorkerProcess(runtime, options, telemetry, notifier).run(parent_pipe))
    finally:
        if server is not None:
            server.stop()


def _run_loop(work: Coroutine[Any, Any, int]) -> int:
    """Return the worker's exit status, or exit immediately if the loop cannot close."""
    with asyncio.Runner(loop_factory=_find_loop_factory()) as runner:
        try:
            status = runner.run(work)
        except BaseException as error:
            if not runner.run(prepare_loop_close()):
                exit_now(report_error(error))
            raise
        if not runner.run(prepare_loop_close()):
            exit_now(status)
        return status


def freeze_gc() -> None:
    """Exclude existing objects from garbage collection, and collect less often.

    Modules are never freed, and rescanning them takes a fifth of a short run's time.
    """
    gc.collect()
    gc.freeze()
    if 0 < gc.get_threshold()[0] < GC_THRESHOLD:  # 0 disables collection.
        gc.set_threshold(GC_THRESHOLD)


def run_on_uvloop(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on uvloop if it is installed, otherwise on the default loop."""
    with asyncio.Runner(loop_factory=_find_loop_factory()) as runner:
        return runner.run(coroutine)


def _find_loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


class _RunTotals(Subscriber):
    """The runs that this process has attempted, each counted by its latest attempt."""

    def __init__(self) -> None:
        self._finished = Counter[bool]()
        self._unfinished: dict[str, bool] = {}

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        if settlement.actor is None:  # The run was only rescued or released.
            return
        self._unfinished[settlement.claim.run_id] = settlement.outcome in FAILURES
        if state in TERMINAL:
            self._finished[self._unfinished.pop(settlement.claim.run_id)] += 1
        elif len(self._unfinished) > MAX_UNFINISHED_RUNS:  # They may finish elsewhere, or days later.
            self._finished.update(self._unfinished.values())
            self._unfinished.clear()

    def log(self) -> None:
        has_failed = self._finished + Counter(self._unfinished.values())
        logger.info("Processed %s (%d failed)", plural(has_failed.total(), "run"), has_failed[True])


class _InterruptRestorer(Subscriber):
    """A subscriber that makes Ctrl+C stop the worker again after a debugged attempt.

    pdb's `continue` installs a handler that enters the debugger, and never removes it.
    """

    def __init__(self) -> None:
        self._handler = signal.getsignal(signal.SIGINT)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        if getattr(signal.getsignal(signal.SIGINT), "__module__", None) == "pdb":
            signal.signal(signal.SIGINT, self._handler)


class _WorkerProcess:
    def __init__(
        self, runtime: Runtime, options: WorkerOptions, telemetry: ProviderSetup, notifier: SystemdNotifier
    ) -> None:
        self._runtime = runtime
        self._options = options
        self._telemetry = telemetry
        self._is_signaled = False
        self._is_forced = False
        self._opening_task: asyncio.Task[Any] | None = None
        self._is_startup_canceled = False
        self._is_started = False
        self._is_draining = False
        self._notifier = notifier
        self._lease: Lease | None = None
        self._purge_deadline = math.inf
        self._hung_since = math.inf

    async def run(self, parent_pipe: int | None) -> int:
        self._stop = asyncio.Event()
        self._watch_signals(parent_pipe)
        interrupt_restorer = _InterruptRestorer()
        if self._options.time_limit is not None:
            asyncio.get_running_loop().call_later(self._options.time_limit, self._on_time_limit)
        async with self._notifier, health_server(self._options.health_port, self._is_ready):
            if not await self._open_runtime():
                return await self._abort_startup()
            if os.isatty(0):
                get_session(self._runtime).services.events.subscribe(interrupt_restorer)
            enable_loggers()  # The application's context may have configured logging.
            totals = _RunTotals()
            if self._options.burst:
                get_session(self._runtime).services.events.subscribe(totals)
            worker = get_session(self._runtime).worker
            self._lease = None if worker is None else worker.lease
            self._is_started = True
            freeze_gc()
            queues = ",".join(self._runtime.statistics())
            status_line = f"Worker started: queues={queues} store={self._runtime.store.url}"
            logger.info("%s", status_line)
            self._notifier.ready(status_line)
            await self._wait_until_done()
            if self._options.burst:
                await self._log_backlog()
            try:
                status = await self._drain()
            finally:
                await self._flush_telemetry()
            if self._options.burst:
                totals.log()
            if worker is not None and worker.exit_settlements.pending:
                stop_subprocesses()
                await worker.exit_settlements.write()
                exit_now(status)
            return status

    async def _open_runtime(self) -> bool:
        """Open the runtime, or return `False` if the process must stop first."""
        if self._is_startup_canceled:
            return False
        task = self._opening_task = asyncio.current_task()
        try:
            with platform.watch_stop_signals(self._set_startup_deadline):
                await self._runtime.open(only=self._options.queues, worker_process=True)
        except asyncio.CancelledError:
            if task is None or not self._stop.is_set():
                raise
            task.uncancel()
            return False
        except Exception:
            self._opening_task = None  # A signal must not cancel the flush.
            await self._flush_telemetry()
            raise
        finally:
            self._opening_task = None
        return True

    async def _abort_startup(self) -> int:
        logger.info("Worker stopped during startup")
        await self._flush_telemetry()
        return EXIT_FORCED if self._is_forced else 0

    async def _flush_telemetry(self) -> None:
        async with build_exit_flush(self._telemetry.providers):
            pass  # Exiting the block flushes in a thread.

    def _set_startup_deadline(self) -> None:
        """Exit after the grace period if the canceled startup has not ended.

        This can be called from any thread.
        """
        if self._is_startup_canceled:
            return
        self._is_startup_canceled = True

        def exit_if_starting() -> None:
            if not self._is_started:
                logger.error("The startup did not stop in time. Runtime(context=...) may be blocking or slow to exit.")
                self._is_forced = True  # Stopping the subprocesses may unblock the main thread, which then exits first.
                exit_now(EXIT_FORCED)

        timer = threading.Timer(self._grace + STARTUP_CLEANUP_TIMEOUT, exit_if_starting)
        timer.daemon = True
        timer.start()

    def _is_ready(self) -> bool:
        return self._is_started and not self._is_draining and self._has_started_pools() and self._is_healthy()

    def _has_started_pools(self) -> bool:
        worker = get_session(self._runtime).worker
        return worker is None or all(pool.has_started for pool in worker.pools)

    def _is_healthy(self) -> bool:
        # A broker policy affects no run and may be permanent, so it must not block a rollout.
        # Nor must a clock that was set back, which affects old and new workers alike.
        return all(is_policy_component(name) or name == CLOCK_COMPONENT for name in self._runtime.health)

    def _watch_signals(self, parent_pipe: int | None) -> None:
        loop = asyncio.get_running_loop()
        platform.reset_sigterm_in_forks(None)  # The application may use a process pool before the worker starts.
        platform.on_stop_signal(lambda: self._on_signal(has_parent=parent_pipe is not None))
        if parent_pipe is not None:
            threading.Thread(
                target=self._watch_parent, args=(loop, parent_pipe), daemon=True, name="parent-watch"
            ).start()

    def _watch_parent(self, loop: asyncio.AbstractEventLoop, pipe: int) -> None:
        """Read the parent's pings, and stop when it exits, which closes the pipe."""
        # A buffered read would hold a lock that Python needs at exit.
        while data := os.read(pipe, 1024):
            if OVER_MEMORY in data and self._lease is not None:
                self._lease.drain(is_over_memory=True)
            if FORCE_STOP in data:
                loop.call_soon_threadsafe(self._force_stop)
        self._set_startup_deadline()
        loop.call_soon_threadsafe(self._request_stop)

    def _request_stop(self) -> None:
        if not self._is_started:
            self._set_startup_deadline()
        # Cancel only once, because a second cancellation would interrupt the cleanup.
        if self._opening_task is not None:
            self._opening_task.cancel()
            self._opening_task = None
        self._stop.set()

    def _on_time_limit(self) -> None:
        if not self._stop.is_set() and not self._is_draining:
            logger.info("Time limit reached; shutting down: grace period is %g s", self._grace)
            self._stop.set()  # The startup continues, so that its failure sets the exit status.

    def _on_signal(self, *, has_parent: bool) -> None:
        self._request_stop()
        if not self._is_signaled:
            self._is_signaled = True
            logger.info("Shutting down: grace period is %g s; signal again to skip it", self._grace)
        elif not has_parent:  # The same signal may come from both the parent and a process manager.
            self._force_stop()

    def _force_stop(self) -> None:
        self._is_forced = True
        self._request_stop()
        self._runtime.force_stop()
        # Releasing runs takes milliseconds. If it hangs, they are rescued when the lease expires.
        timer = threading.Timer(FORCE_STOP_TIMEOUT, exit_now, (EXIT_FORCED,))
        timer.daemon = True
        timer.start()

    @property
    def _grace(self) -> float:
        return self._runtime.settings.grace

    async def _wait_until_done(self) -> None:
        """Wait for a signal or, with `--burst`, for three consecutive idle checks."""
        idle_checks = 0
        may_rescue = self._options.burst
        # Wait longer while the runtime is unhealthy. An actor that cannot start then
        # has time to fail permanently, which is reflected in the exit status.
        while not self._stop.is_set() and idle_checks < (3 if self._is_healthy() else UNHEALTHY_IDLE_CHECKS):
            try:
                if may_rescue:
                    await self._wait_for_rescues()
                    may_rescue = False
                if not await wait_for_event(self._stop, IDLE_CHECK_INTERVAL if self._options.burst else None):
                    idle_checks = idle_checks + 1 if self._is_done() else 0
            except asyncio.CancelledError:
                # A handler has canceled all tasks. Only a signal may stop this process.
                logger.error("The main task was canceled, probably by a handler that cancels all tasks; continuing")
                main = asyncio.current_task()
                if main is not None:
                    main.uncancel()

    async def _wait_for_rescues(self) -> None:
        """Wait until each other busy worker has sent a heartbeat or has lost its runs.

        A worker on another host must be watched for a whole lease to be declared dead.
        """
        store = get_store(self._runtime)
        owner = None if self._lease is None else self._lease.owner
        with suppress(StoreUnavailable, TimeoutError):
            others = [worker for worker in await store.workers.list(with_metadata=False) if worker.id != owner]
            longest_lease = max((worker.lease for worker in others), default=0)
            async with asyncio.timeout(longest_lease + SESSION_TRUST_SECONDS):
                while not self._stop.is_set() and await has_silent_workers(store, others, self._runtime.statistics()):
                    if await wait_for_event(self._stop, RESCUE_CHECK_INTERVAL):
                        logger.warning(
                            "Stopping before the lease of a silent worker has expired, so its runs were not rescued. "
                            "A burst worker needs more than %g s for that.",
                            longest_lease,
                        )

    def _is_done(self) -> bool:
        idle = self._runtime._session.idle  # pyright: ignore[reportPrivateUsage]
        if idle is not None and idle.is_hung:  # Only exiting stops a thread, and it may never return.
            self._hung_since = min(self._hung_since, time.monotonic())
            return time.monotonic() - self._hung_since >= self._grace
        self._hung_since = math.inf
        return idle is None or (idle.is_idle and not idle.recheck() and not self._waits_for_purge())

    def _waits_for_purge(self) -> bool:
        """Let a purge finish. The next process would start over, and might never reach some records."""
        worker = get_session(self._runtime).worker
        purge = None if worker is None else worker.maintenance.periodics.get("retention")
        if purge is None or not purge.is_calling:
            return False
        self._purge_deadline = min(self._purge_deadline, time.monotonic() + MAX_PURGE_WAIT)
        return time.monotonic() < self._purge_deadline

    async def _log_backlog(self) -> None:
        backlog = await get_store(self._runtime).queues.backlog()
        health = self._runtime.health
        default_reason = "the worker was stopped" if self._stop.is_set() else "run `actorjobs doctor` to find out why"
        for queue in self._runtime.statistics():
            if queue in backlog.queues and (count := backlog.queues[queue].ready):
                reason = health.get(f"queue {queue}", default_reason)
                logger.warning("%s left in queue %s: %s", plural(count, "due run"), queue, reason)

    async def _drain(self) -> int:
        self._is_draining = True
        self._notifier.stopping(f"Shutting down: grace period is {self._grace:g} s")
        try:
            await self._runtime.close()
        except PoolsFailing as error:
            logger.error("%s", error)
            return EXIT_FAILURE
        return EXIT_FORCED if self._is_forced else 0
