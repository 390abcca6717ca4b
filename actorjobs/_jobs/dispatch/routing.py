"""What a dispatch takes from the code that makes it: its runtime, its tenant, its trace and the running handler.

Context variables hold them. Tasks and threads started below inherit them.
"""

from __future__ import annotations

import os
from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol, TypeAlias, TypeVar

from actorjobs._model.run import Accepted, Envelope, HistoryEntry, Run, new_traceparent
from actorjobs._model.transaction import Transaction
from actorjobs._tasks import FORKED
from actorjobs.errors import AmbiguousRuntime, NoRuntime

T = TypeVar("T")


class ParentRun(Protocol):
    """The fields that a dispatch inherits from the running handler."""

    run_id: str
    tenant: str | None
    traceparent: str | None


class RunningHandler(Protocol):
    """The part of `ContextInternals` that a dispatch depends on."""

    @property
    def context(self) -> ParentRun: ...

    async def accept_once(
        self, envelopes: Sequence[Envelope], accept: AcceptMany, tx: Transaction | None
    ) -> Sequence[Accepted]: ...

    def on_loop(self, make: Callable[[], Awaitable[T]]) -> T: ...


class RunReader(Protocol):
    """The methods of a runtime that a RunHandle uses."""

    async def get(self, run_id: str) -> Run: ...

    async def wait(self, run_id: str, timeout: float | None) -> Run:
        """The run once it is over. `ResultTimeout` after `timeout` seconds."""
        ...

    def events(self, run_id: str) -> AsyncIterator[HistoryEntry]: ...

    async def cancel(self, run_id: str, *, reason: str | None = None) -> Run: ...

    async def replay_run(self, run_id: str, *, delay: Any = None, reason: str | None = None) -> str: ...


class Dispatcher(Protocol):
    """Accepts envelopes: a runtime, or a replacement in a test."""

    @property
    def runs(self) -> RunReader: ...

    def has_job(self, job: str) -> bool:
        """Whether a job with this name is registered here."""
        ...

    async def accept(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted: ...

    async def accept_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        """Accept all or none."""
        ...

    def accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """`accept` from another thread than the event loop's."""
        ...


_tenant: ContextVar[str | None] = ContextVar("actorjobs_tenant", default=None)
running_handler: ContextVar[RunningHandler | None] = ContextVar("actorjobs_context", default=None)
_dispatching: ContextVar[RunningHandler | None] = ContextVar("actorjobs_dispatching", default=None)
_trace: ContextVar[Mapping[str, str] | None] = ContextVar("actorjobs_trace", default=None)
_override: ContextVar[Dispatcher | None] = ContextVar("actorjobs_dispatcher", default=None)
current_step: ContextVar[str] = ContextVar("actorjobs_step", default="")
"""The name of the step that is at work here."""
_open: dict[Dispatcher, AbstractEventLoop] = {}
"""With the event loop that each was opened on."""
_left_to_parent: list[Dispatcher] = []
_in_place_of_all: list[Dispatcher] = []
_default: list[Callable[[], Dispatcher]] = []


def current_tenant() -> str | None:
    """The tenant set by `tenant()` or of the running handler; None outside of both."""
    return _tenant.get()


@contextmanager
def tenant(name: str | None) -> Generator[None]:
    """Dispatch, read and manage runs of this tenant inside the block."""
    token = _tenant.set(name)
    try:
        yield
    finally:
        _tenant.reset(token)


def bind_handler(handler: RunningHandler, dispatcher: Dispatcher, *, is_here: bool = True) -> None:
    """Set what the rest of this `contextvars` context dispatches with. Each attempt has its own. `is_here` is False in
    the worker of a handler that runs in a child process."""
    _tenant.set(handler.context.tenant)
    running_handler.set(handler)
    _override.set(dispatcher)
    _dispatching.set(handler if is_here else None)


AcceptMany: TypeAlias = "Callable[[Sequence[Envelope]], Awaitable[Sequence[Accepted]]]"
"""Accepts all of these envelopes or none."""


async def accept_once(
    envelopes: Sequence[Envelope], accept: AcceptMany, tx: Transaction | None = None
) -> Sequence[Accepted]:
    """Every dispatch comes through here. In a handler with steps it is a step by itself."""
    handler = _dispatching.get()
    if handler is None:
        return await accept(envelopes)
    token = _dispatching.set(None)  # what this dispatch consists of is no other step
    try:
        return await handler.accept_once(envelopes, accept, tx)
    finally:
        _dispatching.reset(token)


def dispatches_once() -> bool:
    """Whether a handler runs here whose dispatches may be steps."""
    return _dispatching.get() is not None


@contextmanager
def dispatching_in(trace: Mapping[str, str]) -> Generator[None]:
    """Give dispatches inside this block, but outside of handlers, this `traceparent`, `tracestate` and `baggage`."""
    token = _trace.set(trace)
    try:
        yield
    finally:
        _trace.reset(token)


def inherited_fields() -> dict[str, str]:
    """The envelope fields that a dispatch takes from here: the tenant, the running handler as its parent, and the trace
    of the handler or of the request. Outside of both, there is no `traceparent`."""
    handler = running_handler.get()
    if handler is None:
        fields = dict(_trace.get() or {})
    else:
        fields = {"traceparent": handler.context.traceparent or new_traceparent(), "parent": handler.context.run_id}
    if (tenant := _tenant.get()) is not None:
        fields["tenant"] = tenant
    return fields


@contextmanager
def dispatching_through(dispatcher: Dispatcher | None) -> Generator[None]:
    """Send every dispatch in this block through `dispatcher`."""
    token = _override.set(dispatcher)
    try:
        yield
    finally:
        _override.reset(token)


@contextmanager
def dispatching_everywhere_through(dispatcher: Dispatcher) -> Generator[None]:
    """The same for the whole process, except where a context has set its own. For tests, whose fixtures run in other
    contexts than the tested code."""
    _in_place_of_all.append(dispatcher)
    try:
        yield
    finally:
        _in_place_of_all.remove(dispatcher)


def dispatch_by_default(dispatcher: Callable[[], Dispatcher]) -> None:
    """Call this for a dispatcher whenever none is open."""
    _default.append(dispatcher)


def open_dispatcher(dispatcher: Dispatcher) -> None:
    """Let dispatches find it. Call this on its event loop."""
    _open[dispatcher] = get_running_loop()


def close_dispatcher(dispatcher: Dispatcher) -> None:
    _open.pop(dispatcher, None)


def _leave_to_parent() -> None:
    """In a forked process: forget the open dispatchers. Their event loops run only in the parent."""
    _left_to_parent.extend(_open)
    if _override.get() in _open:
        _override.set(None)
    _open.clear()


os.register_at_fork(after_in_child=_leave_to_parent)


def find_dispatcher(job: str) -> Dispatcher:
    """The dispatcher for a dispatch of `job`: the one that was set, or the running handler's runtime; the only open
    one; or the only open one that registers the job. `NoRuntime` or `AmbiguousRuntime` otherwise."""
    chosen = _override.get()
    if chosen is not None:
        return chosen
    if _in_place_of_all:
        return _in_place_of_all[-1]
    for lost in [one for one, loop in _open.items() if loop.is_closed()]:  # nobody has closed it
        close_dispatcher(lost)
    if len(_open) == 1:
        return next(iter(_open))
    if not _open and _default:
        return _default[-1]()
    if not _open and _left_to_parent:
        raise NoRuntime(FORKED)
    if not _open:
        raise NoRuntime(
            f"no runtime is open to accept {job!r}: enter `async with runtime:` or `async with runtime.client():` first"
        )
    knowing = [candidate for candidate in _open if candidate.has_job(job)]
    if len(knowing) == 1:
        return knowing[0]
    raise AmbiguousRuntime(
        f"{len(_open)} runtimes are open and {len(knowing)} of them register {job!r}: "
        "name one with `runtime.dispatch(...)` or `with runtime.override():`"
    )
