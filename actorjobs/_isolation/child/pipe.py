"""The child's end of the pipe to its worker: a thread that reads, and what handlers ask for."""

from __future__ import annotations

import asyncio
import itertools
import os
import select
import signal
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager
from typing import Any, Final

from actorjobs._isolation import request_handler
from actorjobs._isolation.messages import HEADER, Message, decode_error, pack, read_size, unpack
from actorjobs._jobs import Batch
from actorjobs._jobs.dispatch.batch import BatchClient, Callbacks
from actorjobs._jobs.dispatch.routing import AcceptMany, RunReader, accept_once
from actorjobs._jobs.steps.runner import StepBackend
from actorjobs._model.run import Accepted, BatchInfo, Envelope, HistoryEntry, Run, RunState
from actorjobs._model.transaction import Transaction
from actorjobs._tasks import portal_loop, run_on_loop
from actorjobs.errors import ContextMissing, InvalidOption
from actorjobs.telemetry._tracing.tracer import Tracer

POLL_INTERVAL: Final = 1.0
"""How often a child checks that its descriptors are still open."""
MOST_IN_MESSAGE: Final = 20
"""Runs with payload and result. More might make a message too large."""
DISCONNECTED: Final = 74
"""The exit status of a child whose handler has closed the pipe: `EX_IOERR`."""


class Pipe:
    """Messages to and from the worker. This process ends when the worker ends."""

    def __init__(self, fd: int) -> None:
        self._socket: socket.socket | None = socket.socket(fileno=fd)
        self._socket.set_inheritable(False)
        self._pipe_needs = {fd: _kind(fd)}
        self._needed = self._pipe_needs
        self._sending = threading.Lock()
        self._numbers = itertools.count(1)
        self._asked: dict[int, Future[Any]] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._messages: asyncio.Queue[Message] = asyncio.Queue()
        os.register_at_fork(after_in_child=self._leave_to_parent)

    def _leave_to_parent(self) -> None:
        """A process that the handler forks must not use the pipe or keep it open."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def send(self, message: Mapping[str, Any]) -> bool:
        """Send a message, from any thread. False in a process without a pipe."""
        if self._socket is None:
            return False
        data = pack(message)
        read_size(data[: HEADER.size])  # the worker would kill this process for a message that is too large
        with self._sending:
            self._check_descriptors()
            try:
                self._socket.sendall(data)
            except OSError:
                terminate()
        return True

    def _check_descriptors(self) -> None:
        """End this process if a handler has closed the pipe or what the event loop needs. Another file may have got the
        same number, and must not be written to."""
        if any(_kind(fd) != kind for fd, kind in self._needed.items()):
            os._exit(DISCONNECTED)  # the worker ends what this process has started

    def receive(self) -> Message:
        return unpack(self._exactly(read_size(self._exactly(HEADER.size))))

    def _exactly(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            more = b"" if self._socket is None else self._socket.recv(size - len(data))
            if not more:
                raise EOFError
            data += more
        return bytes(data)

    def listen(self) -> None:
        """Read messages in a separate thread, because handlers may block the event loop."""
        threading.Thread(target=self._listen, daemon=True, name="worker-pipe").start()

    def _listen(self) -> None:
        try:
            while True:
                self._await_message()
                self._heard(self.receive())
        finally:
            terminate()

    def _await_message(self) -> None:
        poll = select.poll()
        poll.register(next(iter(self._pipe_needs)), select.POLLIN)
        while True:
            is_there = poll.poll(POLL_INTERVAL * 1000)
            self._check_descriptors()
            if is_there:
                return

    def _heard(self, message: Message) -> None:
        if message["say"] != "answer":
            assert self._loop is not None
            self._loop.call_soon_threadsafe(self._messages.put_nowait, message)
        elif (future := self._asked.pop(message["number"], None)) is not None:
            if "failure" in message:
                future.set_exception(decode_error(message["failure"]))
            else:
                future.set_result(message["value"])

    def attach(self) -> None:
        """Deliver messages to the running event loop."""
        self._loop = asyncio.get_running_loop()
        self._needed = self._pipe_needs | {fd: _kind(fd) for fd in _descriptors_of(self._loop)}

    def detach(self) -> None:
        """The event loop ends, so its descriptors may be closed."""
        self._needed = self._pipe_needs

    async def next_message(self) -> Message:
        return await self._messages.get()

    def request(self, run: int, what: str, **facts: Any) -> Future[Any]:
        """Ask the worker to do something for this run, from any thread. The future holds the answer or the error."""
        self.check()
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        number = next(self._numbers)
        self._asked[number] = future
        self.send({"say": "ask", "what": what, "run": run, "number": number, **facts})
        return future

    def check(self) -> None:
        """`ContextMissing` in a process without a pipe."""
        if self._socket is None:
            raise ContextMissing("a process forked by a handler cannot speak for it: let the handler say it")

    @property
    def is_loops_thread(self) -> bool:
        try:
            return asyncio.get_running_loop() is self._loop
        except RuntimeError:
            return False


class Requests:
    """The requests of one attempt. Tasks that it left running cannot ask in the name of a later one."""

    def __init__(self, pipe: Pipe, run: int) -> None:
        self.pipe = pipe
        self._run = run

    def send(self, what: str, **facts: Any) -> Future[Any]:
        return self.pipe.request(self._run, what, **facts)

    async def request(self, what: str, **facts: Any) -> Any:
        return await asyncio.wrap_future(self.send(what, **facts))


def _kind(fd: int) -> tuple[int, int] | None:
    """The identity of the open file. None if the descriptor is closed."""
    try:
        facts = os.fstat(fd)
    except OSError:
        return None
    return facts.st_dev, facts.st_ino


def _descriptors_of(loop: asyncio.AbstractEventLoop) -> list[int]:
    """An event loop that loses these neither wakes up nor fails. No public function returns them."""
    parts: list[Any] = [getattr(loop, name, None) for name in ("_selector", "_ssock", "_csock")]
    return [part.fileno() for part in parts if hasattr(part, "fileno")]


def terminate() -> None:
    """End this process and all that it has started."""
    if os.getpgrp() == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os._exit(1)


class PipeBackend:
    """Writes progress and checkpoints through the worker."""

    def __init__(self, requests: Requests, steps: Callable[[], StepBackend]) -> None:
        self.steps = steps
        self._requests = requests
        self._loop = portal_loop()

    async def save_progress(self, fraction: float, message: str | None) -> None:
        await self._requests.request("progress", fraction=fraction, message=message)

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None:
        await self._requests.request("checkpoint", state=dict(state))

    async def complete_in(self, tx: Transaction, result: Any) -> None:
        raise InvalidOption("complete_in() does not work in a child process: leave out isolation=")

    def run_on_loop(self, make: Callable[[], Awaitable[Any]]) -> Any:
        self._requests.pipe.check()
        return run_on_loop(self._loop, make)


class PipeDispatcher:
    """Dispatches through the worker's runtime."""

    def __init__(self, requests: Requests, jobs: frozenset[str], tracer: Tracer | None = None) -> None:
        self._requests = requests
        self._jobs = jobs
        self._tracer = tracer
        self.runs: RunReader = PipeReader(requests)
        self.batches: BatchClient = PipeBatches(requests)

    def has_job(self, job: str) -> bool:
        return job in self._jobs

    async def accept(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        return (await self.accept_many([envelope], tx=tx))[0]

    async def accept_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        async def accept(some: Sequence[Envelope]) -> Sequence[Accepted]:
            written = [_written(envelope, tx) for envelope in some]
            answers = await self._requests.request("accept", envelopes=written, trace=self._trace)
            return [Accepted(**answer) for answer in answers]

        return await accept_once(envelopes, accept)

    def accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        written = _written(envelope, tx)
        if self._requests.pipe.is_loops_thread:
            raise InvalidOption("this would block the event loop: use await here")
        return Accepted(**self._requests.send("accept", envelopes=[written], trace=self._trace).result()[0])

    @property
    def _trace(self) -> Mapping[str, str] | None:
        """The current span, as the parent of the worker's span."""
        return None if self._tracer is None else self._tracer.carried()


def _written(envelope: Envelope, tx: Transaction | None) -> dict[str, Any]:
    if tx is not None:
        raise InvalidOption(
            "a transaction of a child process does not reach its worker: dispatch without tx=, or through a runtime "
            "of your own (async with runtime.client())"
        )
    # only what was set: the runtime adds its defaults
    return {**envelope.model_dump(mode="json", exclude_unset=True), "id": envelope.id}


class PipeReader:
    """Reads and manages runs through the worker's runtime."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests

    async def get(self, run_id: str) -> Run:
        return request_handler.decode_run(await self._requests.request("get", run_id=run_id))

    async def wait(self, run_id: str, timeout: float | None) -> Run:
        return request_handler.decode_run(await self._requests.request("wait", run_id=run_id, timeout=timeout))

    async def cancel(self, run_id: str, *, reason: str | None = None) -> Run:
        return request_handler.decode_run(await self._requests.request("cancel", run_id=run_id, reason=reason))

    async def replay_run(self, run_id: str, *, delay: Any = None, reason: str | None = None) -> str:
        return str(await self._requests.request("replay", run_id=run_id, delay=delay, reason=reason))

    def events(self, run_id: str) -> AsyncIterator[HistoryEntry]:
        raise InvalidOption("events() does not work in a child process: use run() or result()")


class PipeBatches:
    """Reads batches through the worker's runtime."""

    def __init__(self, requests: Requests) -> None:
        self._requests = requests

    async def get(self, batch_id: str) -> BatchInfo:
        return request_handler.decode_batch(await self._requests.request("batch", batch_id=batch_id))

    async def page(
        self, batch_id: str, state: RunState, *, limit: int, cursor: str | None
    ) -> tuple[Sequence[Run], str | None]:
        few = min(limit, MOST_IN_MESSAGE)
        page = await self._requests.request("page", batch_id=batch_id, state=state, limit=few, cursor=cursor)
        return [request_handler.decode_run(run) for run in page["runs"]], page["cursor"]

    def fill(
        self,
        name: str,
        *,
        key: str | None,
        outer: Batch | None,
        tenant: str | None,
        then: Callbacks,
        catch: Callbacks,
        finally_: Callbacks,
    ) -> AbstractAsyncContextManager[Batch]:
        raise InvalidOption("a child process makes no batches: dispatch a job that does, and runs in the worker")

    def skip_to(self, batch: Batch) -> AcceptMany:
        raise InvalidOption("a child process does not know what an earlier attempt has dispatched")
