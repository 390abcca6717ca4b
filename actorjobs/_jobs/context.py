"""`JobContext`: what a handler knows about its attempt, and what it can do."""

# `ContextInternals` is the one class that uses the private members of `JobContext`.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, MutableMapping, Sequence
from contextvars import Context
from dataclasses import dataclass, replace
from datetime import datetime
from functools import cache
from hashlib import sha256
from inspect import iscoroutine
from typing import TYPE_CHECKING, Any, Generic, Protocol, cast, overload

from typing_extensions import ParamSpec, TypeVar, Unpack

from actorjobs import _codec as codec
from actorjobs._jobs.dispatch.batch import Batch
from actorjobs._jobs.dispatch.request import (
    ArgsDispatchable,
    Dispatchable,
    DispatchMixin,
    DispatchRequest,
    JobClass,
    RunHandle,
    build_request,
)
from actorjobs._jobs.dispatch.routing import AcceptMany, RunningHandler, current_step, running_handler, tenant
from actorjobs._jobs.options.queue import Actor
from actorjobs._jobs.options.spec import Options
from actorjobs._jobs.steps.runner import AttemptSteps, StepBackend, StepName
from actorjobs._model.run import Accepted, CancelReason, Envelope, in_trace, new_traceparent, parse_trace_id
from actorjobs._model.transaction import Transaction
from actorjobs._support.clock import Duration, seconds
from actorjobs.errors import AttemptCanceled, ContextMissing, InvalidOption, describe

if TYPE_CHECKING:
    from pydantic import BaseModel

    from actorjobs._model.lifecycle import AttemptResult

C = TypeVar("C", default=None)
ActorT = TypeVar("ActorT", bound=Actor)
P = TypeVar("P", bound="BaseModel")
R = TypeVar("R")
T = TypeVar("T")
A = ParamSpec("A")

_LOGGER = logging.getLogger("actorjobs.job")


class AttemptBackend(Protocol):
    """What a JobContext needs of the attempt it stands for."""

    async def save_progress(self, fraction: float, message: str | None) -> None: ...

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None: ...

    async def complete_in(self, tx: Transaction, result: Any) -> None: ...

    @property
    def steps(self) -> Callable[[], StepBackend]: ...

    def run_on_loop(self, make: Callable[[], Any]) -> Any:
        """From a worker thread: await `make()` on the runtime's loop and return what it gives."""
        ...


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class JobContext(DispatchMixin, Generic[C]):
    """The current attempt of a run. `app` is the application's own context.

    `attempt` counts from 1. `failures` counts the attempts that failed; the run ends when it reaches `max_attempts`.
    `deadline` is when the attempt times out. `cancel_reason` is set just before the handler is canceled.
    `batch` is the batch that the run is in, or whose callback it is.
    """

    run_id: str
    job: str
    queue: str
    attempt: int
    failures: int
    max_attempts: int
    tenant: str | None
    traceparent: str | None
    deadline: datetime | None
    app: C
    _idempotency_key: str
    batch: Batch | None = None
    cancel_reason: CancelReason | None = None
    _link: AttemptBackend
    _meta: str | None = None
    """JSON text."""
    _checkpoint: str | None = None
    """JSON text of the last one before this attempt."""
    _actor: Actor | None = None
    """The queue's own `Actor` that performs this run."""
    _messages: Collection[str] = ()
    """The message names that the job declares."""
    _state: dict[str, Any] | None = None
    _log: JobLogger | None = None
    _batches: Counter[str] | None = None
    """How many batches of each kind the handler has made."""
    _steps: AttemptSteps | None = None
    """None until the handler uses a step, sleeps, waits or dispatches."""
    _after_checkpoint: Callable[[], Awaitable[None]] | None = None

    @property
    def idempotency_key(self) -> str:
        """The key of the dispatch, or the id of the run without one, and in a step the name of that. It is the same in
        every attempt and in a replay: pass it to a payment or mail service that recognizes repeated requests."""
        return f"{self._idempotency_key}/{step}" if (step := current_step.get()) else self._idempotency_key

    @property
    def is_last_attempt(self) -> bool:
        """Whether the run ends if this attempt fails."""
        return self.failures + 1 >= self.max_attempts

    @property
    def trace_id(self) -> str | None:
        """The trace id of this attempt, 32 hex digits."""
        return parse_trace_id(self.traceparent)

    @property
    def log(self) -> JobLogger:
        """The logger `actorjobs.job`. Every record has the run, job, attempt, tenant and trace id."""
        if self._log is None:
            self._log = JobLogger(self)
        return self._log

    @property
    def meta(self) -> dict[str, Any]:
        """The `meta` of the dispatch."""
        return cast("dict[str, Any]", codec.decode(self._meta)) if self._meta else {}

    @property
    def state(self) -> dict[str, Any]:
        """The last checkpoint of this run, from this attempt or an earlier one; empty before the first."""
        if self._state is None:
            self._state = cast("dict[str, Any]", codec.decode(self._checkpoint)) if self._checkpoint else {}
        return self._state

    def actor(self, kind: type[ActorT]) -> ActorT:
        """The `Actor` that performs this run. `ContextMissing` if the queue has no actors of this class."""
        if isinstance(self._actor, kind):
            return self._actor
        raise ContextMissing(
            f"queue {self.queue!r} has no actor of class {kind.__name__}: set it on the runtime with "
            f"queues={{{self.queue!r}: Queue(actor={kind.__name__})}}"
        )

    async def progress(self, fraction: float, message: str | None = None) -> None:
        """Report progress from 0 to 1, with an optional message."""
        await self._link.save_progress(_check_fraction(fraction), _clip_message(message))

    async def checkpoint(self, **state: Any) -> None:
        """Store `state` (JSON, at most 256 KiB) in place of the last checkpoint. Later attempts read `ctx.state`."""
        stored: dict[str, Any] = _checkpoint_codec().encode(state)[0]
        await self._link.save_checkpoint(stored)
        self._state = stored
        if self._after_checkpoint is not None:
            await self._after_checkpoint()

    @overload
    async def step(
        self, name: StepName, work: Callable[A, Awaitable[T]], /, *args: A.args, **kwargs: A.kwargs
    ) -> T: ...

    @overload
    async def step(self, name: StepName, work: Callable[A, T], /, *args: A.args, **kwargs: A.kwargs) -> T: ...

    def step(self, name: StepName, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        """Do `work(*args, **kwargs)`, record its result, and return it. Later attempts of this run return the recorded
        result, and do not do the work again. A `def` function runs in a thread. A step that was renamed has all of its
        names, the new one first: `("charge", "pay")`. See docs/durable.md."""
        return self._own_steps.step(name, work, args, kwargs)

    async def record_step_in(self, tx: Transaction, result: Any = None) -> None:
        """In a step: record its result in your own transaction, so that its effect happens exactly once. `LeaseLost` if
        another attempt has done it: do not commit then."""
        await self._own_steps.record_in(tx, result)

    async def sleep(self, delay: Duration, name: str = "") -> None:
        """Go on after `delay`: seconds or a timedelta. Meanwhile the run takes no slot. Later the handler is called
        again, and its steps return what was recorded."""
        await self._own_steps.sleep(seconds(delay, "delay"), name)

    @overload
    async def wait_for(self, what: str, kind: type[T], timeout: Duration | None = None) -> T | None: ...

    @overload
    async def wait_for(self, what: RunHandle[T], *, timeout: Duration | None = None) -> T | None: ...

    async def wait_for(self, what: Any, kind: Any = None, timeout: Duration | None = None) -> Any:
        """The next message of this name that `runs.send` sends, or the result of another run. None if it has not come
        after `timeout`. The run takes no slot meanwhile. `RunFailed` if the other run has failed or was canceled."""
        limit = None if timeout is None else seconds(timeout, "timeout")
        if isinstance(what, RunHandle):
            return await self._own_steps.wait_for_run(what, limit)  # pyright: ignore[reportUnknownArgumentType]
        if not isinstance(what, str):
            raise InvalidOption(
                f"wait_for() takes the name of a message or a run, not {describe(what)}: what follows a batch is its "
                "then=, or a run with after=batch, for which you can wait"
            )
        if self._messages and what not in self._messages:
            raise InvalidOption(
                f"{self.job} does not declare the message {what!r}, so nobody can send it: add it to messages="
            )
        return await self._own_steps.wait_for(what, kind, limit, declared=bool(self._messages))

    @property
    def _own_steps(self) -> AttemptSteps:
        if self._steps is None:
            self._steps = AttemptSteps(self, self._link.steps())
        return self._steps

    async def complete_in(self, tx: Transaction, result: Any = None) -> None:
        """Record the success of this run in your own transaction: both are committed, or neither. So the effect of the
        handler happens exactly once. Commit and return soon after; what the handler returns is ignored.

        `LeaseLost` if another worker has taken over the run: do not commit then.
        """
        await self._link.complete_in(tx, result)

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        return await self._send(self._as_child(build_request(job, *args, **kwargs)))

    def progress_sync(self, fraction: float, message: str | None = None) -> None:
        """`progress` from a `def` handler."""
        self._on_loop(lambda: self.progress(fraction, message))

    def checkpoint_sync(self, **state: Any) -> None:
        """`checkpoint` from a `def` handler."""
        self._on_loop(lambda: self.checkpoint(**state))

    def step_sync(self, name: StepName, work: Callable[A, T], /, *args: A.args, **kwargs: A.kwargs) -> T:
        """`step` from a `def` handler, in its own thread."""
        step = self._on_loop(lambda: self._own_steps.begin(name, work))
        if step.is_recorded:
            return cast("T", step.recorded_result())
        with step.running():
            try:
                value = work(*args, **kwargs)
            except BaseException as error:
                failure = error
                self._on_loop(lambda: self._own_steps.failed(step, failure))
                raise
        return cast("T", self._on_loop(lambda: self._own_steps.end(step, value)))

    def sleep_sync(self, delay: Duration, name: str = "") -> None:
        """`sleep` from a `def` handler."""
        self._on_loop(lambda: self.sleep(delay, name))

    @overload
    def wait_for_sync(self, what: str, kind: type[T], timeout: Duration | None = None) -> T | None: ...

    @overload
    def wait_for_sync(self, what: RunHandle[T], *, timeout: Duration | None = None) -> T | None: ...

    def wait_for_sync(self, what: Any, kind: Any = None, timeout: Duration | None = None) -> Any:
        """`wait_for` from a `def` handler."""
        return self._on_loop(lambda: self.wait_for(what, kind, timeout))

    @overload
    def dispatch_sync(self, job: Dispatchable[P, R], payload: P, /, **options: Unpack[Options]) -> RunHandle[R]: ...

    @overload
    def dispatch_sync(self, job: JobClass[P, R], payload: P, /, **options: Unpack[Options]) -> RunHandle[R]: ...

    @overload
    def dispatch_sync(self, job: ArgsDispatchable[A, R], /, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]: ...

    @overload
    def dispatch_sync(self, job: Envelope, /, *, tx: Transaction | None = None) -> RunHandle[Any]: ...

    def dispatch_sync(self, job: Any, /, *args: Any, **kwargs: Any) -> RunHandle[Any]:
        """`dispatch` from a `def` handler."""
        request = self._as_child(build_request(job, *args, **kwargs))
        return self._on_loop(lambda: self._send(request))

    def check_canceled(self) -> None:
        """Raise `AttemptCanceled` if the attempt is being canceled. For `def` handlers: a thread cannot be stopped."""
        if self.cancel_reason is not None:
            raise AttemptCanceled(self.cancel_reason)

    def _as_child(self, request: DispatchRequest[R]) -> DispatchRequest[R]:
        envelope = request.envelope
        child = envelope.model_copy(update={"parent": self.run_id, "tenant": envelope.tenant or self.tenant})
        return replace(request, envelope=in_trace(child, self.traceparent or new_traceparent()))

    async def _send(self, request: DispatchRequest[R]) -> RunHandle[R]:
        return await request.send()

    def _on_loop(self, make: Callable[[], Awaitable[T]]) -> T:
        """From the thread of a `def` handler: await `make()` on the event loop."""
        return cast("T", self._link.run_on_loop(make))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of run {self.run_id}, attempt {self.attempt} of job {self.job!r}>"


class ContextInternals:
    """The runtime's view of a `JobContext`, with the operations that handlers must not call.

    The view has no state of its own, so create one wherever it is needed.
    """

    __slots__ = ("context",)

    def __init__(self, context: JobContext[Any]) -> None:
        self.context = context

    @property
    def has_pending_work(self) -> bool:
        """Whether `finish` has to be awaited when the handler ends."""
        return self.context._steps is not None

    @property
    def has_busy_threads(self) -> bool:
        """Whether a step is running in a thread."""
        steps = self.context._steps
        return steps is not None and steps.in_threads > 0

    @property
    def last_progress_at(self) -> datetime | None:
        """The time of the last recorded step, from which `max_elapsed` counts."""
        steps = self.context._steps
        return None if steps is None else steps.last_progress_at

    async def finish(self, *, failed: bool) -> None:
        """Wait for the steps that a failed handler left running, and allow no more."""
        await self.context._own_steps.close(has_failed=failed)

    def redact(self, result: AttemptResult) -> AttemptResult:
        """Redact the secrets of step results and messages from the attempt's error."""
        steps = self.context._steps
        if steps is None or result.error is None:
            return result
        return replace(result, error=steps.redact(result.error))

    def new_step_backend(self) -> StepBackend:
        """Return an object that records the steps of this attempt."""
        return self.context._link.steps()

    def after_checkpoint(self, callback: Callable[[], Awaitable[None]]) -> None:
        """Make every checkpoint await `callback` and raise its errors, even in a child."""
        self.context._after_checkpoint = callback

    async def accept_once(
        self, envelopes: Sequence[Envelope], accept: AcceptMany, tx: Transaction | None
    ) -> Sequence[Accepted]:
        """Pass `accept` the envelopes that no earlier attempt recorded as dispatched."""
        return await self.context._own_steps.accept(envelopes, accept, tx)

    async def make_batch(self, identity: str, make: Callable[[str | None, str], Awaitable[str]]) -> str:
        """Return the ID of the handler's next batch with this name and these callbacks.

        `make` receives the ID that an earlier attempt recorded, if any, and a batch key
        that is the same in every attempt.
        """
        context = self.context
        if context._batches is None:
            context._batches = Counter()
        context._batches[identity] += 1
        kind = f"{context._batches[identity]}:{sha256(identity.encode()).hexdigest()[:16]}"
        return await context._own_steps.make_batch(kind, lambda known: make(known, f"{context.run_id}:{kind}"))

    def on_loop(self, make: Callable[[], Awaitable[T]]) -> T:
        """Await `make()` on the event loop, from the thread of a `def` handler."""
        return self.context._on_loop(make)


class JobLogger(logging.LoggerAdapter[logging.Logger]):
    """Adds the fields of the attempt to every record."""

    def __init__(self, context: JobContext[Any]) -> None:
        attempt = {name: getattr(context, name) for name in ("run_id", "job", "attempt", "tenant", "trace_id")}
        super().__init__(_LOGGER, attempt)

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        """Add the attempt's fields to `extra`; they replace fields of the same name."""
        kwargs["extra"] = {**(kwargs.get("extra") or {}), **(self.extra or {})}
        return msg, kwargs


def _check_fraction(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise InvalidOption(f"progress goes from 0 to 1, as in ctx.progress(0.4, '4 of 10'), not {describe(value)}")
    return float(value)


def _clip_message(value: object) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str):
        raise InvalidOption(f"the message of progress() must be a string, not {describe(value)}")
    return codec.clip(value, codec.LIMITS.progress_message)


def call_directly(handler: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a handler as a plain function, with the tenant of the test context that it receives."""
    if running_handler.get() is None:
        for argument in (*args, *kwargs.values()):
            if isinstance(argument, JobContext) and argument.tenant is not None:
                with tenant(argument.tenant):
                    result = handler(*args, **kwargs)
                return _await_as(argument.tenant, result) if iscoroutine(result) else result
    return handler(*args, **kwargs)


async def _await_as(name: str, work: Awaitable[T]) -> T:
    with tenant(name):
        return await work


def current_context() -> JobContext[Any]:
    """The `JobContext` of the running handler. `ContextMissing` outside of a handler."""
    context = running_context()
    if context is None:
        raise ContextMissing("current_context() works only inside a handler: pass what you need as an argument")
    return context


def running_context() -> JobContext[Any] | None:
    """The `JobContext` of the running handler; None outside of a handler."""
    return _context_of(running_handler.get())


def get_context_from(variables: Context) -> JobContext[Any] | None:
    """The `JobContext` in these context variables, or None. Can be called from any thread."""
    return _context_of(variables.get(running_handler))


def _context_of(handler: RunningHandler | None) -> JobContext[Any] | None:
    return handler.context if isinstance(handler, ContextInternals) else None


@cache
def _checkpoint_codec() -> codec.TypeCodec:
    return codec.TypeCodec(Any, what="checkpoint", limit=codec.LIMITS.checkpoint)
