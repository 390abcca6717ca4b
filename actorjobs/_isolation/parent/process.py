"""The worker's handle for one child process."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from actorjobs._compat.processes import get_interpreter_flags
from actorjobs._engine.instance import InstanceError
from actorjobs._isolation import messages
from actorjobs._isolation.child.pipe import DISCONNECTED
from actorjobs._isolation.logs import replay_record
from actorjobs._isolation.messages import Message, ProtocolError, encode_error
from actorjobs._isolation.process_state import capture_environment
from actorjobs._isolation.protocol import decode_result_message
from actorjobs._isolation.request_handler import RequestHandler
from actorjobs._jobs.options.isolation import Process
from actorjobs._jobs.tenant import current_tenant, tenant
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason
from actorjobs._support import platform
from actorjobs._tasks import start_task
from actorjobs.errors import ContextMissing, ProcessDied

START_SECONDS: Final = 60.0
SHUTDOWN_TIMEOUT: Final = 2.0
CANCEL_TIMEOUT: Final = 4.0
"""Seconds for a handler to stop cooperatively, within the engine's `CANCEL_GRACE_SECONDS`."""
EXIT_TIMEOUT: Final = 0.5
"""Seconds to wait for a child's exit status after it has closed its pipe."""
DRAIN_TIMEOUT: Final = 0.5
"""Seconds to keep reading after a child exits, if its forks hold the pipe open."""

_CHILD_MODULE: Final = "actorjobs._isolation.child.main"
_BOOTSTRAP_CODE: Final = (
    "import sys; sys.path[:] = sys.argv[1:]; "
    # The imports can take seconds, during which a process manager may signal every process.
    "import signal; signal.signal(signal.SIGTERM, lambda *_: None); signal.signal(signal.SIGINT, lambda *_: None); "
    "from {module} import main; main(*{arguments})"
)
_HINTS: Final = {"SIGKILL": " (probably out of memory)", "SIGXCPU": " (it exceeded its cpu= limit)"}


class ChildKind(NamedTuple):
    """The settings that jobs must have in common to share a child process.

    `is_async` determines whether the child's main thread runs the event loop or the
    `def` handlers.
    """

    limits: Process
    is_async: bool


class ProcessHandle(Protocol):
    """A process that leads its own process group."""

    @property
    def pid(self) -> int: ...

    @property
    def returncode(self) -> int | None:
        """The exit status, or `None` if the process is running or the status is lost."""

    async def wait(self) -> None:
        """Wait for the process to exit. Call this exactly once."""

    def kill(self) -> None:
        """Kill the process group."""


Fork: TypeAlias = Callable[[int], Awaitable[ProcessHandle | None]]
"""A function that forks a child for a socket descriptor, or returns `None` if it cannot."""


async def spawn(module: str, arguments: tuple[int, ...], *, pass_fds: Sequence[int]) -> ProcessHandle:
    """Start an interpreter that calls the module's `main` with the arguments.

    Raises:
        OSError: The system cannot start another process.
    """
    code = _BOOTSTRAP_CODE.format(module=module, arguments=arguments)
    # Pass this process's `sys.path`, so that the child imports the same library and its
    # working directory does not shadow any module.
    command = [*get_interpreter_flags(), "-c", code, *map(str, sys.path)]
    return await platform.SpawnedProcess.start(command, pass_fds=pass_fds)


@dataclass(eq=False, repr=False)
class ChildProcess:
    """A child process that performs one run at a time.

    The `exited` task finishes once the child and all of its subprocesses have exited.
    """

    process: ProcessHandle
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    kind: ChildKind

    def __post_init__(self) -> None:
        self.pid = self.process.pid
        self._loop = asyncio.get_running_loop()
        self._started: asyncio.Future[ProcessDied | None] = self._loop.create_future()
        self._result: asyncio.Future[AttemptResult | None] = self._loop.create_future()
        self._hook_outcomes: dict[str, asyncio.Future[InstanceError | bool | None]] = {}
        self.crashed: asyncio.Future[None] = self._loop.create_future()
        """A future that is resolved if the child exits without being killed, or its actor crashes."""
        self._handler: RequestHandler | None = None
        self._requests: set[asyncio.Task[None]] = set()
        self._fault: str | None = None
        self._runs = 0
        self._has_started_run = False
        self._is_killed = False
        self._requested_recycle = False
        # Use an empty context, because the child outlives the run that starts it.
        self.exited = start_task(self._supervise(), name=f"child {self.pid}", context=Context())

    @classmethod
    async def start(cls, setup: Message, kind: ChildKind, fork: Fork | None) -> ChildProcess:
        """Fork a child, or spawn it if `fork` is `None` or fails.

        Raises:
            OSError: The system cannot start another process.
        """
        parent_socket, child_socket = platform.create_socket_pair()
        with child_socket:
            fd = child_socket.fileno()
            reader, writer = await platform.open_streams(parent_socket)
            try:
                process = None if fork is None else await fork(fd)
                if process is None:
                    process = await spawn(_CHILD_MODULE, (fd, os.getpid()), pass_fds=(fd,))
                else:
                    # The fork server has imported the application, but its environment may be outdated.
                    setup = {**setup, "main": None, "handlers": (), "environment": capture_environment()}
            except BaseException:
                writer.close()
                raise
        limits = {"memory": kind.limits.memory, "cpu": kind.limits.cpu, "files": kind.limits.files}
        writer.write(messages.pack({**setup, "limits": limits, "is_async": kind.is_async}))
        return cls(process, reader, writer, kind)

    @property
    def is_reusable(self) -> bool:
        """Whether the child can perform another run."""
        started = self._started.done() and self._started.result() is None
        return started and self._handler is None and not self._is_killed and not self.exited.done()

    @property
    def should_recycle(self) -> bool:
        """Whether the child has reached `recycle_after` runs or is near its limits."""
        max_runs = self.kind.limits.recycle_after
        return self._requested_recycle or (max_runs is not None and self._runs >= max_runs)

    async def started(self) -> None:
        """Wait until the child is ready to perform runs.

        Raises:
            ProcessDied: The child failed to start.
        """
        await asyncio.wait({self._started}, timeout=START_SECONDS)
        if not self._started.done():
            self.kill()
            raise ProcessDied(f"The child process did not start within {START_SECONDS:g} s.")
        failure = self._started.result()
        if failure is not None:
            raise failure

    def when_started(self, call: Callable[[], None]) -> None:
        self._started.add_done_callback(lambda _future: call())

    async def call_hook(self, hook: str, **params: Any) -> InstanceError | bool | None:
        """Call a hook of the child's actor, and return its outcome or the child's exit."""
        outcome: asyncio.Future[InstanceError | bool | None] = self._loop.create_future()
        self._hook_outcomes[hook] = outcome
        self._send({"kind": "hook", "hook": hook, **params})
        futures: tuple[asyncio.Future[Any], ...] = (outcome, self.exited)
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        if outcome.done():
            return outcome.result()
        return InstanceError(f"ProcessDied: The child process {self._describe_exit()}.")

    async def perform(
        self,
        message: Message,
        handler: RequestHandler,
        cooperative_reason: Callable[[], CancelReason | None] = lambda: None,
    ) -> AttemptResult | None:
        """Return an attempt's result, or `None` if the child exited before starting it.

        Canceling this call kills the child. If the child had already sent a result,
        that result is still returned. If `cooperative_reason()` returns a reason, the
        handler first gets `CANCEL_TIMEOUT` to stop by itself.

        Raises:
            ProcessDied: The child exited during the attempt.
        """
        self._runs += 1
        self._has_started_run = False
        self._handler = handler
        self._result = self._loop.create_future()
        try:
            self._send({**message, "run": self._runs, "now": handler.attempt.now().isoformat()})
            return await self._await_result(cooperative_reason)
        finally:
            self._handler = None
            for task in self._requests:
                task.cancel()

    async def _await_result(self, cooperative_reason: Callable[[], CancelReason | None]) -> AttemptResult | None:
        futures: tuple[asyncio.Future[Any], ...] = (self._result, self.exited)
        try:
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            if (reason := cooperative_reason()) is not None:
                self._send({"kind": "cancel", "reason": reason.value})
                with suppress(asyncio.CancelledError):  # A second cancellation ends the wait.
                    await asyncio.wait(futures, timeout=CANCEL_TIMEOUT, return_when=asyncio.FIRST_COMPLETED)
                if self._result.done():
                    return self._result.result()
            self.kill()
            await asyncio.shield(self.exited)
            if not self._result.done():
                raise
        if self._result.done():
            return self._result.result()
        if not self._has_started_run:
            return None
        raise ProcessDied(f"The child process {self._describe_exit()}.")

    def shut_down(self) -> None:
        """Request that an idle child close the application's context and exit."""
        self._send({"kind": "shutdown"})

    def kill(self) -> None:
        """Kill the child and all of its subprocesses."""
        self._is_killed = True
        self.process.kill()

    def _send(self, message: Message) -> None:
        if not self.exited.done() and not self.writer.is_closing():
            self.writer.write(messages.pack(message))

    async def _supervise(self) -> None:
        reading = start_task(self._listen())
        exiting = start_task(self.process.wait())
        try:
            await asyncio.wait({reading, exiting}, return_when=asyncio.FIRST_COMPLETED)
            if not self._is_killed:
                self._record_crash()
            if self._fault is None:
                await asyncio.wait({exiting}, timeout=EXIT_TIMEOUT)
                if not exiting.done():
                    self._fault = "it closed its pipe to the worker"
            self.kill()
            await exiting
            await asyncio.wait({reading}, timeout=DRAIN_TIMEOUT)
        finally:
            self.kill()
            reading.cancel()
            self.writer.close()
            await asyncio.wait({reading})
            with suppress(OSError):
                await self.writer.wait_closed()
            self._resolve_start(ProcessDied(f"The child process did not start. It {self._describe_exit()}."))

    async def _listen(self) -> None:
        try:
            while True:
                self._on_message(await messages.read(self.reader))
        except (asyncio.IncompleteReadError, OSError):
            pass
        except ProtocolError:
            self._fault = "it sent an invalid message"

    def _on_message(self, message: Message) -> None:
        try:
            match message["kind"]:
                case "ready":
                    self._resolve_start(None)
                case "start_failed":
                    self._resolve_start(start_error(message))
                case "started" if message["run"] == self._runs and self._handler is not None:
                    self._has_started_run = True
                    self._handler.attempt.child_started()
                case "result" if message["run"] == self._runs and not self._result.done():
                    self._requested_recycle = message["should_recycle"] is True
                    if message["has_left_transaction"] is True and self._handler is not None:
                        self._handler.attempt.slot.needs_restart = True
                    # Middleware may have ended the attempt while its handler is still running.
                    if message["is_busy"] is True:
                        self.kill()
                    self._result.set_result(decode_result_message(message))
                case "hook":
                    outcome = (
                        InstanceError(*map(str, message["failure"])) if "failure" in message else message["result"]
                    )
                    self._hook_outcomes.pop(message["hook"]).set_result(outcome)
                case "actor_crashed":
                    self._record_crash()
                case "request":
                    self._start_request(message, self._handler if message["run"] == self._runs else None)
                case "line":
                    if self._handler is not None and message["run"] == self._runs:
                        self._handler.route(message).keep_line(message["line"])
                case "log":
                    variables = Context() if self._handler is None else self._handler.variables.copy()
                    # Use the run's context, so that log filters can attribute the record to the run.
                    variables.run(replay_record, message["record"])
                case _:
                    raise ProtocolError("Received an invalid message.")
        except Exception:  # An invalid message can cause any kind of exception.
            raise ProtocolError("Received an invalid message.") from None

    def _record_crash(self) -> None:
        if not self.crashed.done():
            self.crashed.set_result(None)

    def _resolve_start(self, failure: ProcessDied | None) -> None:
        if not self._started.done():
            self._started.set_result(failure)

    def _start_request(self, request: Message, handler: RequestHandler | None) -> None:
        context = None if handler is None else handler.variables.copy()
        task = start_task(self._respond(request, handler), context=context)
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)

    async def _respond(self, request: Message, handler: RequestHandler | None) -> None:
        response: Message = {"kind": "response", "request_id": request.get("request_id")}
        try:
            if handler is None:
                raise _attempt_finished_error()
            with tenant(request.get("tenant", current_tenant())):
                response["value"] = await handler.route(request).handle(request)
        except asyncio.CancelledError:
            response["error"] = encode_error(_attempt_finished_error())
        except Exception as error:
            response["error"] = encode_error(error)
        self._send(response)

    def _describe_exit(self) -> str:
        """Describe the exit as a verb phrase, such as "was killed by SIGKILL"."""
        if self._fault is not None:
            return f"was killed because {self._fault}"
        return describe_status(self.process.returncode)


def _attempt_finished_error() -> ContextMissing:
    return ContextMissing("The attempt has finished, so its context can no longer be used.")


def describe_status(status: int | None) -> str:
    """Describe an exit status as a verb phrase, such as "was killed by SIGKILL"."""
    if status is None:
        return "exited unexpectedly with an unknown status"
    if status >= 0:
        hint = " (it probably closed file descriptors that it did not own)" if status == DISCONNECTED else ""
        return f"exited unexpectedly with status {status}{hint}"
    try:
        number = signal.Signals(-status)
    except ValueError:
        return f"was killed by signal {-status}"
    return f"was killed by {number.name}{_HINTS.get(number.name, '')}"


def start_error(message: Message) -> ProcessDied:
    failure = ProcessDied(f"The child process did not start: {message['name']}: {message['message']}")
    failure.add_note(str(message["stack"])[-1000:])
    return failure
