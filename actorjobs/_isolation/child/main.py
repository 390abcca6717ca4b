"""The program of a child process: it imports the application, then performs one attempt after another.

The worker starts it and holds the other end of the pipe. It never outlives the worker: when the pipe closes, a thread
kills this process and all that it has started. On Linux the kernel kills it a second later if that thread is blocked.
"""

from __future__ import annotations

import asyncio
import contextvars
import ctypes
import logging
import os
import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager, nullcontext, suppress
from datetime import datetime
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, cast

from actorjobs import _codec as codec
from actorjobs._engine.invoke import handle
from actorjobs._engine.outcome import CallResult, RetryBudget, classify, failed
from actorjobs._isolation import child_guard as inside
from actorjobs._isolation.child.main_thread import MainThread
from actorjobs._isolation.child.pipe import Pipe, PipeBackend, PipeDispatcher, Requests, terminate
from actorjobs._isolation.child.resource_limits import ResourceLimits, is_resource_error
from actorjobs._isolation.import_names import find, load_main
from actorjobs._isolation.logs import ForwardingHandler, set_levels
from actorjobs._isolation.messages import Message
from actorjobs._isolation.protocol import build_context, decode_retry, encode_result_message
from actorjobs._isolation.steps import PipeSteps
from actorjobs._jobs import Definition, JobContext, get_definition
from actorjobs._jobs.context import ContextInternals
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._tasks import start_task
from actorjobs.errors import PayloadInvalid
from actorjobs.telemetry._tracing.tracer import Tracer

if TYPE_CHECKING:
    import io

logger = logging.getLogger("actorjobs.worker")

PR_SET_PDEATHSIG: Final = 1
FLUSH_SECONDS: Final = 1.5
"""Time to send the last spans. Two seconds after telling a child to leave, the worker kills it."""
OOM_SCORE_MORE: Final = 300
"""Makes the kernel's out-of-memory killer choose a child before its worker."""


def main(fd: int, parent: int) -> None:
    """Serve the worker with process id `parent` through the socket `fd`, until it says leave."""
    _die_with(parent)
    _volunteer()
    inside.enter_child()
    cast("io.TextIOWrapper", sys.stdout).reconfigure(line_buffering=True)  # a killed process does not write its buffers
    pipe = Pipe(fd)
    setup = pipe.receive()
    _forward_logs(pipe, setup["levels"])
    pipe.listen()
    sys.argv[:] = setup["argv"]
    child = None
    try:
        child = Child(pipe, setup, _import_application(setup))
        if setup["is_async"]:
            asyncio.run(child.serve())
        else:
            child.main_thread.serve(beside=lambda: asyncio.run(child.serve()))
    except BaseException as error:
        if child is None or not child.is_ready:
            info = codec.truncate_error(error)
            pipe.send({"say": "unready", "name": info.name, "message": info.message, "stack": info.stack})
        else:
            logger.exception("a child process failed")
        sys.exit(1)


class Child:
    """The child's settings and the application's context."""

    def __init__(self, pipe: Pipe, setup: Message, context: Any) -> None:
        self.is_ready = False
        self.main_thread = MainThread()
        self._pipe = pipe
        self._factory = context
        self._app: Any = None
        self._limits = ResourceLimits(**setup["limits"])
        self._is_worn = False
        self._jobs = frozenset[str](setup["jobs"])
        self._tracer: Tracer | None = None
        self._service_name: str | None = setup["telemetry"]

    async def serve(self) -> None:
        """Perform runs in the application's context until there are no more."""
        self._pipe.attach()
        try:
            with self._telemetry():
                await self._serve()
        finally:
            self._pipe.detach()

    @contextmanager
    def _telemetry(self) -> Generator[None]:
        """Set up the SDK if the command line has set it up in the worker too."""
        if self._service_name is None:
            yield
            return
        from actorjobs.telemetry.setup import configure_child

        telemetry = configure_child(self._service_name)
        try:
            yield
        finally:
            telemetry.close(FLUSH_SECONDS)

    async def _serve(self) -> None:
        entering = nullcontext() if self._factory is None else self._factory()
        async with entering as self._app:
            self._limits.apply()
            self._variables = contextvars.copy_context()
            self.is_ready = True
            self._pipe.send({"say": "ready"})
            while (message := await self._pipe.next_message())["say"] == "run":
                await self._perform(message)

    async def _perform(self, message: Message) -> None:
        self._limits.apply_cpu()
        self._pipe.send({"say": "taken", "run": message["run"]})
        try:
            result = await self._attempt(message)
        except Exception as error:
            logger.exception("run %s cannot be performed", message["context"]["run_id"])
            self._is_worn |= is_resource_error(error)
            result = failed(error)
        self._is_worn |= self._limits.is_near_limit()
        self._pipe.send({**encode_result_message(result), "run": message["run"], "should_recycle": self._is_worn})

    async def _attempt(self, message: Message) -> AttemptResult:
        requests = Requests(self._pipe, message["run"])
        definition = get_definition(find(message["script"]))
        variables, tracer = self._variables.copy(), self._tracer_for(message)
        dispatcher = PipeDispatcher(requests, self._jobs, tracer)
        claimed_at = datetime.fromisoformat(message["claimed_at"])
        steps = PipeSteps(requests, claimed_at, is_cancelable=definition.is_async, is_replay=message["is_replay"])
        ctx = build_context(
            message, definition, app=self._app, link=PipeBackend(requests, lambda: steps), dispatcher=dispatcher
        )
        steps.ctx = ctx
        if tracer is not None:
            variables.run(tracer.attach_context, message["trace"])
        work = self._handle(definition, message, ctx, dispatcher)
        steps.task = task = start_task(work, name=ctx.run_id, context=variables)
        await asyncio.wait({task})
        if steps.sleeps is not None:
            return steps.sleeps
        ended = asyncio.CancelledError() if task.cancelled() else task.result()
        if isinstance(ended, AttemptResult):
            return ended
        self._is_worn |= is_resource_error(ended)

        def own_delay(failures: int, error: BaseException) -> float | None:
            return definition.backoff_override(failures, error, message["constructor_args"])

        internals = ContextInternals(ctx)
        since = internals.last_progress_at or datetime.fromisoformat(message["inserted_at"])
        budget = RetryBudget(
            retry=decode_retry(message, definition),
            own_delay=own_delay,
            random=lambda: float(message["dice"]),
            failures=ctx.failures,
            elapsed=(steps.now() - since).total_seconds(),
        )
        return internals.redact(classify(ended, None, budget))

    def _tracer_for(self, message: Message) -> Tracer | None:
        """If the worker traces, the handler's spans belong below its attempt."""
        if message["trace"] is None:
            return None
        if self._tracer is None:
            from actorjobs.telemetry._tracing.tracer import open_carrier

            self._tracer = open_carrier()
        return self._tracer

    async def _handle(
        self, definition: Definition, message: Message, ctx: JobContext[Any], dispatcher: PipeDispatcher
    ) -> CallResult:
        constructor_args = message["constructor_args"]
        try:
            bound = definition.decode_payload(message["payload"], constructor_args, version=message["version"])
        except PayloadInvalid as error:
            return error
        return await handle(definition, bound, constructor_args, ctx, dispatcher=dispatcher, threads=self.main_thread)


def _die_with(parent: int) -> None:
    if sys.platform == "linux":
        # When the worker dies, the kernel sends SIGHUP (1), whose handler is the C function alarm(1). So the thread of
        # the pipe has a second to kill what this process has started; a SIGKILL would leave that running.
        libc = ctypes.CDLL(None)
        libc.signal.argtypes = (ctypes.c_int, ctypes.c_void_p)
        libc.signal.restype = ctypes.c_void_p
        libc.signal(signal.SIGHUP, ctypes.cast(libc.alarm, ctypes.c_void_p))
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, (signal.SIGHUP, signal.SIGALRM))
        libc.prctl(PR_SET_PDEATHSIG, signal.SIGHUP, 0, 0, 0)
    if os.getppid() != parent:
        terminate()  # the worker died before the kernel was asked to tell


def _volunteer() -> None:
    with suppress(OSError, ValueError), open("/proc/self/oom_score_adj", "r+") as file:
        score = min(int(file.read()) + OOM_SCORE_MORE, 1000)
        file.seek(0)
        file.write(str(score))


def _forward_logs(pipe: Pipe, levels: dict[str, int]) -> None:
    logging.root.handlers[:] = [ForwardingHandler(lambda record: pipe.send({"say": "log", "record": record}))]
    set_levels(levels)


def _import_application(setup: Message) -> Any:
    """Import the application now, so that an error fails the start and not a run. Returns the function that makes the
    context."""
    if setup["main"] is not None:
        load_main(setup["main"])
    for module in setup["first"]:
        import_module(module)
    for place in setup["handlers"]:
        find(place)
    factory = None if setup["context"] is None else find(setup["context"])
    inside.has_imported()
    return factory
