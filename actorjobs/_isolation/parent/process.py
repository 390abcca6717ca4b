"""One child process, as its worker sees it."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Any, Final, NamedTuple

from actorjobs._isolation import messages
from actorjobs._isolation.child.pipe import DISCONNECTED
from actorjobs._isolation.logs import replay_record
from actorjobs._isolation.messages import Message, ProtocolError, encode_error
from actorjobs._isolation.protocol import decode_result_message
from actorjobs._isolation.request_handler import RequestHandler
from actorjobs._jobs import Process
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._tasks import start_task
from actorjobs.errors import ContextMissing, ProcessDied

START_SECONDS: Final = 60.0
EXIT_SECONDS: Final = 0.5
"""How long a child that has closed its pipe may take to exit, so that its exit status is known."""
DRAIN_SECONDS: Final = 0.5
"""How long to read after the child's end, if processes that it forked keep the pipe open."""

_PROGRAM: Final = (
    "import sys; sys.path[:] = sys.argv[3:]; from actorjobs._isolation.child.main import main; "
    "main(int(sys.argv[1]), int(sys.argv[2]))"
)
_HINTS: Final = {signal.SIGKILL: ": probably out of memory", signal.SIGXCPU: ": its cpu= seconds are used up"}


class ChildKind(NamedTuple):
    """What the jobs that share a child have in common. Its main thread has the event loop, or the `def` handlers."""

    limits: Process
    is_async: bool


class ChildProcess:
    """Starts, performs one run at a time, and ends. `gone` is done when the child and all that it started have
    ended."""

    def __init__(
        self,
        process: asyncio.subprocess.Process,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        kind: ChildKind,
    ) -> None:
        self.kind = kind
        self.pid = process.pid
        self._process = process
        self._reader = reader
        self._writer = writer
        self._loop = asyncio.get_running_loop()
        self._started: asyncio.Future[ProcessDied | None] = self._loop.create_future()
        self._result: asyncio.Future[AttemptResult | None] = self._loop.create_future()
        self._handler: RequestHandler | None = None
        self._asks: set[asyncio.Task[None]] = set()
        self._fault: str | None = None
        self._runs = 0
        self._was_taken = False
        self._is_killed = False
        self._says_worn = False
        self._is_over = False
        # Context(): messages of the child belong to no run
        self.exited = start_task(self._attend(), name=f"child {self.pid}", context=Context())

    @classmethod
    async def spawn(cls, setup: Message, kind: ChildKind) -> ChildProcess:
        """Start the interpreter. `OSError` when the system cannot start another process."""
        limited = {"memory": kind.limits.memory, "cpu": kind.limits.cpu, "files": kind.limits.files}
        first_words = messages.pack({**setup, "limits": limited, "is_async": kind.is_async})
        ours, theirs = socket.socketpair()
        with theirs:
            reader, writer = await asyncio.open_unix_connection(sock=ours)
            try:
                # In this thread, because a child gets its parent-death signal when the thread ends that started it.
                process = await asyncio.create_subprocess_exec(
                    *_command(theirs.fileno()),
                    pass_fds=(theirs.fileno(),),
                    stdin=subprocess.DEVNULL,
                    start_new_session=True,
                )
            except BaseException:
                writer.close()
                raise
        writer.write(first_words)
        return cls(process, reader, writer, kind)

    @property
    def is_reusable(self) -> bool:
        """Whether it can perform another run."""
        started = self._started.done() and self._started.result() is None
        return started and self._handler is None and not self._is_killed and not self.exited.done()

    @property
    def should_recycle(self) -> bool:
        """Whether another child should take its place: after so many runs, or near its limits."""
        most = self.kind.limits.recycle_after
        return self._says_worn or (most is not None and self._runs >= most)

    async def started(self) -> None:
        """Return when it can perform runs. `ProcessDied` if it cannot start."""
        await asyncio.wait({self._started}, timeout=START_SECONDS)
        if not self._started.done():
            self.kill()
            raise ProcessDied(f"the child process did not start within {START_SECONDS:g} s")
        failure = self._started.result()
        if failure is not None:
            raise failure

    def when_started(self, call: Callable[[], None]) -> None:
        self._started.add_done_callback(lambda _future: call())

    async def perform(self, message: Message, handler: RequestHandler) -> AttemptResult | None:
        """The result of an attempt. None if the child ended before it had begun the run. `ProcessDied` if it ended
        later.

        When this is canceled, it kills the child. If the child had sent a result before, that is returned.
        """
        self._runs += 1
        self._was_taken = False
        self._handler, self._result = handler, self._loop.create_future()
        try:
            self._send({**message, "run": self._runs})
            return await self._await_result()
        finally:
            self._handler = None
            for ask in self._asks:
                ask.cancel()

    async def _await_result(self) -> AttemptResult | None:
        ends: tuple[asyncio.Future[Any], ...] = (self._result, self.exited)
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self.kill()
            await asyncio.shield(self.exited)
            if not self._result.done():
                raise
        if self._result.done():
            return self._result.result()
        if not self._was_taken:
            return None
        raise ProcessDied(self._how_it_ended())

    def shut_down(self) -> None:
        """Ask an idle child to leave the application's context and exit."""
        self._send({"say": "leave"})

    def kill(self) -> None:
        """Kill it with every process that it has started."""
        self._is_killed = True
        if not self._is_over:  # later another process may have this id
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signal.SIGKILL)

    def _send(self, message: Message) -> None:
        if not self.exited.done() and not self._writer.is_closing():
            self._writer.write(messages.pack(message))

    # the life of the process

    async def _attend(self) -> None:
        reading = start_task(self._listen())
        exiting = start_task(self._process.wait())
        try:
            await asyncio.wait({reading, exiting}, return_when=asyncio.FIRST_COMPLETED)
            if self._fault is None:
                await asyncio.wait({exiting}, timeout=EXIT_SECONDS)
                if not exiting.done():
                    self._fault = "it closed its pipe to the worker"
            self.kill()  # processes that it started may still run
            await exiting
            self._is_over = True
            await asyncio.wait({reading}, timeout=DRAIN_SECONDS)
        finally:
            self.kill()
            reading.cancel()
            self._writer.close()
            await asyncio.wait({reading})
            with suppress(OSError):
                await self._writer.wait_closed()
            self._start(ProcessDied(f"the child process did not start: {self._how_it_ended()}"))

    async def _listen(self) -> None:
        try:
            while True:
                self._hear(await messages.read(self._reader))
        except (asyncio.IncompleteReadError, OSError):
            pass
        except ProtocolError as garbled:
            self._fault = str(garbled)

    def _hear(self, message: Message) -> None:
        try:
            match message["say"]:
                case "ready":
                    self._start(None)
                case "unready":
                    self._start(_failed_start(message))
                case "taken" if message["run"] == self._runs and self._handler is not None:
                    self._was_taken = True
                    self._handler.on_start()
                case "ended" if message["run"] == self._runs and not self._result.done():
                    self._says_worn = message["should_recycle"] is True
                    self._result.set_result(decode_result_message(message))
                case "ask":
                    self._begin(message, self._handler if message["run"] == self._runs else None)
                case "log":
                    variables = Context() if self._handler is None else self._handler.variables.copy()
                    variables.run(
                        replay_record, message["record"]
                    )  # so that filters see which run the record belongs to
                case _:
                    raise ProtocolError("it sent an invalid message")
        except Exception:  # invalid messages may raise anything
            raise ProtocolError("it sent an invalid message") from None

    def _start(self, failure: ProcessDied | None) -> None:
        if not self._started.done():
            self._started.set_result(failure)

    def _begin(self, ask: Message, handler: RequestHandler | None) -> None:
        context = None if handler is None else handler.variables.copy()
        task = start_task(self._answer(ask, handler), context=context)
        self._asks.add(task)
        task.add_done_callback(self._asks.discard)

    async def _answer(self, ask: Message, handler: RequestHandler | None) -> None:
        answer: Message = {"say": "answer", "number": ask.get("number")}
        try:
            if handler is None:
                raise _over()
            answer["value"] = await handler.handle(ask)
        except asyncio.CancelledError:
            answer["failure"] = encode_error(_over())
        except Exception as error:
            answer["failure"] = encode_error(error)
        self._send(answer)

    def _how_it_ended(self) -> str:
        if self._fault is not None:
            return f"the child process was killed: {self._fault}"
        status = self._process.returncode or 0
        if status >= 0:
            hint = ": probably it closed descriptors that were not its own" if status == DISCONNECTED else ""
            return f"the child process ended with exit status {status} in the middle of its run{hint}"
        try:
            number = signal.Signals(-status)
        except ValueError:
            return f"the child process was killed by signal {-status}"
        return f"the child process was killed by {number.name}{_HINTS.get(number, '')}"

    def __repr__(self) -> str:
        state = "gone" if self.exited.done() else "at work" if self._handler else "idle"
        return f"<child process {self.pid}, {state}, {self._runs} runs>"


def _over() -> ContextMissing:
    return ContextMissing("the attempt has ended: nothing can be done on its behalf any more")


def _command(fd: int) -> list[str]:
    # With the path of this process, so that the child finds the same library, and nothing in its current directory
    # first.
    return [sys.executable, *_flags(), "-c", _PROGRAM, str(fd), str(os.getpid()), *map(str, sys.path)]


def _flags() -> list[str]:
    """The interpreter's options, as `multiprocessing` passes them on. No public function returns them."""
    tell: Callable[[], list[str]] | None = getattr(subprocess, "_args_from_interpreter_flags", None)
    return [] if tell is None else tell()


def _failed_start(message: Message) -> ProcessDied:
    failure = ProcessDied(f"the child process did not start: {message['name']}: {message['message']}")
    failure.add_note(str(message["stack"])[-1000:])
    return failure
