"""The context object that a handler receives for each attempt."""

# `ContextInternals` is the only class that uses the private members of `JobContext`.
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
from actorjobs._model.run import Accepted, CancelReason, Envelope, new_traceparent, parse_trace_id, with_inherited_trace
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
    """The operations that a `JobContext` delegates to the code that runs the attempt."""

    async def save_progress(self, fraction: float, message: str | None) -> None: ...

    async def save_checkpoint(self, state: Mapping[str, Any]) -> None: ...

    async def complete_in(self, tx: Transaction, result: Any) -> None: ...

    @property
    def steps(self) -> Callable[[], StepBackend]: ...

    def run_on_loop(self, make: Callable[[], Any]) -> Any:
        """Await `make()` on the runtime's event loop, from a handler's thread."""
        ...


@dataclass(slots=True, kw_only=True, eq=False, repr=False)
class JobContext(DispatchMixin, Generic[C]):
    """The current attempt of a run, as passed to its handler.

    Use the context to report progress, save checkpoints, run durable steps, and
    dispatch child runs. The type parameter is the type of `app`. In a `def` handler,
    call the methods that end in `_sync`. In tests, create a context with
    `actorjobs.testing.fake_context`.

    Attributes:
        run_id: The ID of the run, which is the same in every attempt.
        job: The job name.
        queue: The queue name.
        attempt: The attempt number, starting at 1.
        failures: The number of failed attempts so far. Recording a step resets it to 0.
        max_attempts: The number of failures after which the run is dead-lettered.
        tenant: The tenant that owns the run, or `None`.
        traceparent: The W3C `traceparent` of this attempt, or `None`.
        deadline: The time at which the attempt times out, or `None` if it has no
            timeout.
        app: The application context, as yielded by the runtime's `context=` function.
        batch: The batch that the run belongs to, or `None`. In a batch callback, this
            is the batch that triggered the callback.
        cancel_reason: The reason for canceling the handler. It is `None` until just
            before the cancellation.

    Example:
        ```python
        @aj.job("contacts:import")
        async def import_contacts(ctx: aj.JobContext, pages: int) -> None:
            for page in range(ctx.state.get("next_page", 0), pages):
                await import_page(page)
                await ctx.checkpoint(next_page=page + 1)
                await ctx.progress((page + 1) / pages)
        ```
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
    _backend: AttemptBackend
    _meta: str | None = None
    """The run's metadata, as JSON text."""
    _checkpoint: str | None = None
    """The last checkpoint of an earlier attempt, as JSON text."""
    _actor: Actor | None = None
    """The custom `Actor` that performs this run, if the queue has an actor class."""
    _messages: Collection[str] = ()
    """The message names that the job declares."""
    _state: dict[str, Any] | None = None
    _log: JobLogger | None = None
    _batches: Counter[str] | None = None
    """The number of batches that the handler has created, by name and callbacks."""
    _steps: AttemptSteps | None = None
    """Created when the handler first runs a step, sleeps, waits, or dispatches."""
    _after_checkpoint: Callable[[], Awaitable[None]] | None = None

    @property
    def idempotency_key(self) -> str:
        """A key that stays the same across attempts and replays.

        Pass it to services that deduplicate requests, such as payment or email
        providers. The key is the `idempotency_key` of the dispatch, or the run ID if
        the dispatch had no key. Inside a step, a slash and the step name are appended.
        """
        step = current_step.get()
        return f"{self._idempotency_key}/{step}" if step else self._idempotency_key

    @property
    def is_last_attempt(self) -> bool:
        """Whether a failure of this attempt would exhaust the run's attempts."""
        return self.failures + 1 >= self.max_attempts

    @property
    def trace_id(self) -> str | None:
        """The trace ID of this attempt as 32 hex digits, or `None` without a trace."""
        return parse_trace_id(self.traceparent)

    @property
    def log(self) -> JobLogger:
        """A logger that adds this attempt's fields to every record.

        It writes to the `actorjobs.job` logger. See `JobLogger` for the fields.
        """
        if self._log is None:
            self._log = JobLogger(self)
        return self._log

    @property
    def meta(self) -> dict[str, Any]:
        """A copy of the `meta` option of the dispatch, or an empty dictionary."""
        return cast("dict[str, Any]", codec.decode(self._meta)) if self._meta else {}

    @property
    def state(self) -> dict[str, Any]:
        """The run's latest checkpoint, or an empty dictionary if it has none.

        The checkpoint can come from this attempt or an earlier attempt. Changing the
        dictionary does not save it. Call `checkpoint` to do that.
        """
        if self._state is None:
            self._state = cast("dict[str, Any]", codec.decode(self._checkpoint)) if self._checkpoint else {}
        return self._state

    def actor(self, kind: type[ActorT]) -> ActorT:
        """Return the `Actor` instance that is performing this run.

        Args:
            kind: The queue's actor class, or a base class of it.

        Returns:
            The actor. No other run uses it during this attempt.

        Raises:
            ContextMissing: The queue has no actor of this class.
        """
        if isinstance(self._actor, kind):
            return self._actor
        raise ContextMissing(
            f"Queue {self.queue!r} has no actor of class {kind.__name__}. Configure the runtime with "
            f"queues={{{self.queue!r}: Queue(actor={kind.__name__})}}."
        )

    async def progress(self, fraction: float, message: str | None = None) -> None:
        """Report the run's progress to the dashboard and `RunHandle.events`.

        Args:
            fraction: The completed share of the work, from 0 to 1.
            message: A short status, such as `"4 of 10"`. Long messages are truncated.

        Raises:
            InvalidOption: `fraction` is out of range, or `message` is not a string.
        """
        await self._backend.save_progress(_check_fraction(fraction), _clip_message(message))

    async def checkpoint(self, **state: Any) -> None:
        """Save a checkpoint, which later attempts can read from `ctx.state`.

        Args:
            **state: JSON-compatible values, up to 256 KiB in total. They replace the
                previous checkpoint and are not merged with it.

        Raises:
            PayloadInvalid: The state is too large or cannot be stored as JSON.
        """
        stored: dict[str, Any] = _checkpoint_codec().encode(state)[0]
        await self._backend.save_checkpoint(stored)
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
        """Run a function as a durable step and record its result.

        Later attempts of the run get the recorded result without calling the function.
        If the worker dies after the call but before the result is recorded, the step
        runs again, so pass `idempotency_key` to external services or use
        `record_step_in`.

        A step has no retry policy of its own. If it raises, the attempt fails and the
        job's policy applies. If the handler catches the exception and continues, the
        exception is recorded and raised again in later attempts. See
        docs/jobs/durable-steps.md.

        Args:
            name: The step name, 1 to 100 characters without `(`, `/`, or `#`. A name
                can be reused in a loop, but concurrent steps need distinct names. For a
                renamed step, pass all of its names with the current name first, as in
                `("charge", "pay")`.
            work: The function to call. A `def` function runs in a thread. The return
                annotation determines how the result is stored and restored.
            *args: Positional arguments for `work`.
            **kwargs: Keyword arguments for `work`.

        Returns:
            The function's result after a round trip through JSON, so that every attempt
            sees the same value.

        Raises:
            InvalidOption: The name is invalid, or a step with this name is running.
            ResultInvalid: The recorded result no longer matches the return type.
            Fail: The function returned a value that cannot be stored. The run is not
                retried, because a retry would repeat the work.
            StepFailed: The step's recorded exception cannot be reconstructed.

        Example:
            ```python
            payment = await ctx.step("charge", charge, order)
            await ctx.sleep(timedelta(days=2))
            await ctx.step("ship", ship, order, payment)
            ```
        """
        return self._attempt_steps.step(name, work, args, kwargs)

    async def record_step_in(self, tx: Transaction, result: Any = None) -> None:
        """Record the current step's result inside your own transaction.

        Your changes and the step's record commit together, so the changes take effect
        exactly once. Call this method from inside a step.

        Args:
            tx: A SQLAlchemy session or connection to the store's database.
            result: The step's result. It must match the step's return annotation.

        Raises:
            LeaseLost: Another attempt has completed the step. Do not commit.
            InvalidOption: No step is running.
            ResultInvalid: `result` does not match the step's return type.
        """
        await self._attempt_steps.record_in(tx, result)

    async def sleep(self, delay: Duration, name: str = "") -> None:
        """Suspend the run and resume it after a delay.

        A suspended run does not occupy a worker slot, and it survives restarts and
        deploys. To suspend, the handler is canceled, so its `finally` blocks run. To
        resume, the handler is called again from the top, and completed steps return
        their recorded results. A sleep of one second or less does not suspend the run.

        Args:
            delay: The time to sleep, in seconds or as a `timedelta`, up to 365 days.
            name: An optional name that identifies this sleep across attempts. Sleeps
                with the same name are matched by their order.

        Raises:
            InvalidOption: `delay` is out of range, or the call is inside a step.
        """
        await self._attempt_steps.sleep(seconds(delay, "delay"), name)

    @overload
    async def wait_for(self, target: str, kind: type[T], timeout: Duration | None = None) -> T | None: ...

    @overload
    async def wait_for(self, target: RunHandle[T], *, timeout: Duration | None = None) -> T | None: ...

    async def wait_for(self, target: Any, kind: Any = None, timeout: Duration | None = None) -> Any:
        """Suspend the run until a message arrives or another run finishes.

        The run is suspended and resumed in the same way as by `sleep`. Send messages
        with `runtime.runs.send`. Messages with the same name are delivered in order,
        one per call, even if they were sent before the call.

        Args:
            target: A message name, or the `RunHandle` of the run to wait for.
            kind: The type of the message. Omit it when waiting for a run.
            timeout: The maximum time to wait, in seconds or as a `timedelta`, up to 365
                days. By default, there is no limit.

        Returns:
            The message or the other run's result, or `None` if the timeout expired.

        Raises:
            RunFailed: The other run was dead-lettered, was canceled, or expired.
            ResultInvalid: The message or result does not match its type, or the result
                could not be stored.
            InvalidOption: `target` is invalid or is missing from the job's `messages`,
                the handler is already waiting for that run, or the call is inside a
                step.

        Example:
            ```python
            approval = await ctx.wait_for("approval", Approval, timeout=3600)
            if approval is None:
                raise aj.Cancel("Not approved in time.")
            ```
        """
        timeout_seconds = None if timeout is None else seconds(timeout, "timeout")
        if isinstance(target, RunHandle):
            return await self._attempt_steps.wait_for_run(target, timeout_seconds)  # pyright: ignore[reportUnknownArgumentType]
        if not isinstance(target, str):
            raise InvalidOption(
                f"wait_for() expected a message name or a run handle, got {describe(target)}. To wait for a batch, "
                "use its then= callback, or dispatch a run with after=batch and wait for that run."
            )
        if self._messages and target not in self._messages:
            raise InvalidOption(
                f"Job {self.job!r} does not declare the message {target!r}, so it can never be sent. "
                "Add it to messages=."
            )
        return await self._attempt_steps.wait_for(target, kind, timeout_seconds, declared=bool(self._messages))

    @property
    def _attempt_steps(self) -> AttemptSteps:
        if self._steps is None:
            self._steps = AttemptSteps(self, self._backend.steps())
        return self._steps

    async def complete_in(self, tx: Transaction, result: Any = None) -> None:
        """Mark the run as succeeded inside your own transaction.

        Your changes and the run's success commit together, so the changes take effect
        exactly once. Commit and return promptly. After the commit, anything that the
        handler returns or raises is ignored.

        Args:
            tx: A SQLAlchemy session or connection to the store's database.
            result: The run's result. It must match the job's result type.

        Raises:
            LeaseLost: Another worker has taken over the run. Do not commit.
            ResultInvalid: `result` does not match the job's result type.

        Example:
            ```python
            async with sessions() as session:
                session.add(Payment(order=order))
                await ctx.complete_in(session, result="paid")
                await session.commit()
            ```
        """
        await self._backend.complete_in(tx, result)

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        return await self._send(self._as_child(build_request(job, *args, **kwargs)))

    def progress_sync(self, fraction: float, message: str | None = None) -> None:
        """Report progress from a `def` handler. See `progress`."""
        self._on_loop(lambda: self.progress(fraction, message))

    def checkpoint_sync(self, **state: Any) -> None:
        """Save a checkpoint from a `def` handler. See `checkpoint`."""
        self._on_loop(lambda: self.checkpoint(**state))

    def step_sync(self, name: StepName, work: Callable[A, T], /, *args: A.args, **kwargs: A.kwargs) -> T:
        """Run a durable step in the thread of a `def` handler. See `step`."""
        step = self._on_loop(lambda: self._attempt_steps.begin(name, work))
        if step.is_recorded:
            return cast("T", step.recorded_result())
        with step.running():
            try:
                value = work(*args, **kwargs)
            except BaseException as error:
                failure = error
                self._on_loop(lambda: self._attempt_steps.failed(step, failure))
                raise
        return cast("T", self._on_loop(lambda: self._attempt_steps.end(step, value)))

    def sleep_sync(self, delay: Duration, name: str = "") -> None:
        """Suspend the run from a `def` handler. See `sleep`."""
        self._on_loop(lambda: self.sleep(delay, name))

    @overload
    def wait_for_sync(self, target: str, kind: type[T], timeout: Duration | None = None) -> T | None: ...

    @overload
    def wait_for_sync(self, target: RunHandle[T], *, timeout: Duration | None = None) -> T | None: ...

    def wait_for_sync(self, target: Any, kind: Any = None, timeout: Duration | None = None) -> Any:
        """Wait for a message or a run from a `def` handler. See `wait_for`."""
        return self._on_loop(lambda: self.wait_for(target, kind, timeout))

    @overload
    def dispatch_sync(self, job: Dispatchable[P, R], payload: P, /, **options: Unpack[Options]) -> RunHandle[R]: ...

    @overload
    def dispatch_sync(self, job: JobClass[P, R], payload: P, /, **options: Unpack[Options]) -> RunHandle[R]: ...

    @overload
    def dispatch_sync(self, job: ArgsDispatchable[A, R], /, *args: A.args, **kwargs: A.kwargs) -> RunHandle[R]: ...

    @overload
    def dispatch_sync(self, job: Envelope, /, *, tx: Transaction | None = None) -> RunHandle[Any]: ...

    def dispatch_sync(self, job: Any, /, *args: Any, **kwargs: Any) -> RunHandle[Any]:
        """Dispatch a child run from a `def` handler. See `dispatch`."""
        request = self._as_child(build_request(job, *args, **kwargs))
        return self._on_loop(lambda: self._send(request))

    def check_canceled(self) -> None:
        """Stop the handler if its attempt is being canceled.

        Python cannot interrupt a thread, so a long-running `def` handler should call
        this method periodically.

        Raises:
            AttemptCanceled: The attempt is being canceled, for example after a timeout
                or during a shutdown.
        """
        if self.cancel_reason is not None:
            raise AttemptCanceled(self.cancel_reason)

    def _as_child(self, request: DispatchRequest[R]) -> DispatchRequest[R]:
        envelope = request.envelope
        child = envelope.model_copy(update={"parent": self.run_id, "tenant": envelope.tenant or self.tenant})
        return replace(request, envelope=with_inherited_trace(child, self.traceparent or new_traceparent()))

    async def _send(self, request: DispatchRequest[R]) -> RunHandle[R]:
        return await request.send()

    def _on_loop(self, make: Callable[[], Awaitable[T]]) -> T:
        """Await `make()` on the event loop, from the thread of a `def` handler."""
        return cast("T", self._backend.run_on_loop(make))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of run {self.run_id}, attempt {self.attempt} of job {self.job!r}>"


class ContextInternals:
    """The runtime's view of a `JobContext`, with operations not meant for handlers.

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
        """The time of the last recorded step. `max_elapsed` is measured from it."""
        steps = self.context._steps
        return None if steps is None else steps.last_progress_at

    async def finish(self, *, failed: bool) -> None:
        """Wait for any steps that a failed handler left running, then reject new steps."""
        await self.context._attempt_steps.close(failed=failed)

    def redact(self, result: AttemptResult) -> AttemptResult:
        """Redact the secrets of step results and messages from the attempt's error."""
        steps = self.context._steps
        if steps is None or result.error is None:
            return result
        return replace(result, error=steps.redact(result.error))

    def new_step_backend(self) -> StepBackend:
        """Return an object that records the steps of this attempt."""
        return self.context._backend.steps()

    def after_checkpoint(self, callback: Callable[[], Awaitable[None]]) -> None:
        """Await `callback` after every checkpoint and propagate its errors.

        This also applies to a handler that runs in a child process.
        """
        self.context._after_checkpoint = callback

    async def accept_once(
        self, envelopes: Sequence[Envelope], accept: AcceptMany, tx: Transaction | None
    ) -> Sequence[Accepted]:
        """Call `accept`, skipping envelopes that an earlier attempt dispatched."""
        return await self.context._attempt_steps.accept(envelopes, accept, tx)

    async def make_batch(self, identity: str, make: Callable[[str | None, str], Awaitable[str]]) -> str:
        """Return the ID of the handler's next batch with this name and these callbacks.

        `make` receives the ID that an earlier attempt recorded, if any, and a batch key
        that is the same in every attempt.
        """
        context = self.context
        if context._batches is None:
            context._batches = Counter()
        context._batches[identity] += 1
        batch_key = f"{context._batches[identity]}:{sha256(identity.encode()).hexdigest()[:16]}"
        return await context._attempt_steps.make_batch(
            batch_key, lambda recorded_id: make(recorded_id, f"{context.run_id}:{batch_key}")
        )

    def on_loop(self, make: Callable[[], Awaitable[T]]) -> T:
        """Await `make()` on the event loop, from the thread of a `def` handler."""
        return self.context._on_loop(make)


class JobLogger(logging.LoggerAdapter[logging.Logger]):
    """The logger adapter returned by `ctx.log`.

    It adds `run_id`, `job`, `attempt`, `tenant`, and `trace_id` to every log record.
    """

    def __init__(self, context: JobContext[Any]) -> None:
        fields = {name: getattr(context, name) for name in ("run_id", "job", "attempt", "tenant", "trace_id")}
        super().__init__(_LOGGER, fields)

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        """Add the attempt's fields to a logging call.

        Args:
            msg: The log message.
            kwargs: The keyword arguments of the logging call. The attempt's fields
                override entries of the same name in `extra`.

        Returns:
            The unchanged message and the updated keyword arguments.
        """
        kwargs["extra"] = {**(kwargs.get("extra") or {}), **(self.extra or {})}
        return msg, kwargs


def _check_fraction(value: object) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise InvalidOption(
            f"Progress must be a number from 0 to 1, as in ctx.progress(0.4, '4 of 10'), got {describe(value)}."
        )
    return float(value)


def _clip_message(value: object) -> str | None:
    if value is None:
        return None
    if not isinstance(value, str):
        raise InvalidOption(f"The progress message must be a string, got {describe(value)}.")
    return codec.clip(value, codec.LIMITS.progress_message)


def call_directly(handler: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a handler as a plain function, under the tenant of its test context."""
    if running_handler.get() is None:
        for argument in (*args, *kwargs.values()):
            if isinstance(argument, JobContext) and argument.tenant is not None:
                with tenant(argument.tenant):
                    result = handler(*args, **kwargs)
                return _await_as_tenant(argument.tenant, result) if iscoroutine(result) else result
    return handler(*args, **kwargs)


async def _await_as_tenant(name: str, work: Awaitable[T]) -> T:
    with tenant(name):
        return await work


def current_context() -> JobContext[Any]:
    """Return the context of the running handler.

    This works in any code that the handler calls, including its tasks and threads.

    Returns:
        The `JobContext` of the current attempt.

    Raises:
        ContextMissing: No handler is running.
    """
    context = running_context()
    if context is None:
        raise ContextMissing(
            "current_context() was called outside a handler. Pass the values that you need as arguments instead."
        )
    return context


def running_context() -> JobContext[Any] | None:
    """Return the context of the running handler, or `None` outside a handler."""
    return _get_context(running_handler.get())


def get_context_from(variables: Context) -> JobContext[Any] | None:
    """Return the `JobContext` in a `contextvars` context, if any. Thread-safe."""
    return _get_context(variables.get(running_handler))


def _get_context(handler: RunningHandler | None) -> JobContext[Any] | None:
    return handler.context if isinstance(handler, ContextInternals) else None


@cache
def _checkpoint_codec() -> codec.TypeCodec:
    return codec.TypeCodec(Any, what="checkpoint", limit=codec.LIMITS.checkpoint)
