"""The ambient state of a dispatch: its runtime, trace, and running handler.

The state is held in context variables, so it propagates to tasks and threads that
inherit the current context. The state of an attempt expires when its handler returns.
The tenant is in `_jobs/tenant.py`.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, get_running_loop
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol, TypeVar

from actorjobs._jobs.options.unique import may_replace
from actorjobs._jobs.tenant import current_tenant, set_handler_tenant
from actorjobs._model.run import Accepted, Envelope, HistoryEntry, Run, new_traceparent
from actorjobs._model.streams import StreamEntry
from actorjobs._model.transaction import Transaction
from actorjobs._support import platform
from actorjobs._support.lifetime import ExpiringVar, Lifetime, current_lifetime, find_ended_lifetime
from actorjobs._tasks import FORKED_MESSAGE, how_to_open
from actorjobs.errors import AmbiguousRuntime, NoRuntime

T = TypeVar("T")


class RunningHandler(Protocol):
    """The subset of `JobContext` that a dispatch depends on."""

    run_id: str
    tenant: str | None
    traceparent: str | None
    attempt: int

    @property
    def chunk(self) -> Sequence[RunningHandler]: ...

    def _on_loop(self, make: Callable[[], Awaitable[T]]) -> T: ...


class EffectScope(Protocol):
    """The part of a durable handler that is executing: a step, or code between steps."""

    @property
    def is_abandoned(self) -> bool:
        """Whether this is a step that was interrupted before its function returned."""
        ...

    def effect_key(
        self, action: str, content: object, *, spans_checkpoints: bool = False, dispatch: bool = False
    ) -> tuple[str, str]:
        """Return keys that make an effect happen once, however often its step repeats.

        Args:
            action: A description for errors, such as "Dispatching 'mail:send'".
            content: A JSON value that distinguishes the effect from others in the step.
            spans_checkpoints: Whether the keys stay the same after a checkpoint.
            dispatch: Whether an error should suggest `ctx.dispatch`.

        Returns:
            A key that is unique to this run, and a key that its replays share.

        Raises:
            NotDurable: The handler is between steps.
        """
        ...


class RunReader(Protocol):
    """The methods of a runtime that a `RunHandle` uses."""

    async def get(self, run_id: str) -> Run: ...

    async def current(self, run_id: str) -> Run: ...

    async def wait(self, run_id: str, timeout: float | None) -> Run:
        """Wait for the run to finish, or raise `ResultTimeout` after `timeout` seconds."""
        ...

    async def progress(self, run_id: str) -> Mapping[str, Any] | None: ...

    def read_stream(self, run_id: str, *, after: int | str | None = None) -> AsyncIterator[StreamEntry]: ...

    def events(self, run_id: str) -> AsyncIterator[HistoryEntry]: ...

    async def cancel(
        self, run_id: str, *, reason: str | None = None, children: bool = False, force: bool = False
    ) -> Run: ...

    async def _replay_for_handle(
        self, run_id: str, *, delay: Any = None, reason: str | None = None, again: bool = False, force: bool = False
    ) -> str: ...


class Dispatcher(Protocol):
    """An object that accepts envelopes, such as a runtime or a test double."""

    @property
    def runs(self) -> RunReader: ...

    def _has_job(self, job: str) -> bool:
        """Return `True` if a job with this name is registered."""
        ...

    async def _submit(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted: ...

    async def _submit_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        """Accept the envelopes atomically."""
        ...

    def _submit_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Accept an envelope from a thread other than the event loop's thread."""
        ...

    def _submit_many_sync(self, envelopes: Sequence[Envelope], tx: Transaction | None) -> Sequence[Accepted]:
        """Accept the envelopes atomically, from a thread other than the event loop's."""
        ...


class ExternalPublisher(NamedTuple):
    """The sender of a job message. `user` is set only if RabbitMQ has verified it."""

    user: str | None


external_publisher: ContextVar[ExternalPublisher | None] = ContextVar("actorjobs_publisher", default=None)
"""The sender of the job message that is being recorded, or `None` for other dispatches."""
running_handler: ExpiringVar[RunningHandler] = ExpiringVar("actorjobs_context")
_trace: ExpiringVar[Mapping[str, str]] = ExpiringVar("actorjobs_trace")
_override: ExpiringVar[Dispatcher] = ExpiringVar("actorjobs_dispatcher")
effect_scope: ContextVar[EffectScope | None] = ContextVar("actorjobs_effect_scope", default=None)
"""The executing part of a durable handler, or `None` outside durable handlers."""
_open: dict[Dispatcher, AbstractEventLoop] = {}
"""The open dispatchers and the event loops that they were opened on."""
_opened_before_fork: list[Dispatcher] = []
_global_overrides: list[Dispatcher] = []
_default_factories: list[Callable[[], Dispatcher]] = []
application_dispatchers: list[Callable[[], Dispatcher | None]] = []
"""Functions that return the dispatcher of a framework's current application, if any."""


def bind_handler(handler: RunningHandler, dispatcher: Dispatcher) -> Lifetime:
    """Bind an attempt's handler and dispatcher to the current `contextvars` context.

    Each attempt has its own context, so the variables are never reset.

    Returns:
        A context manager to call the handler in. The variables expire when it exits.
    """
    lifetime = Lifetime(handler.run_id, handler.traceparent)
    current_lifetime.set(lifetime)
    set_handler_tenant(handler.tenant)
    running_handler.set(handler)
    _override.set(dispatcher)
    if effect_scope.get() is not None:  # A step is performing another run inline.
        effect_scope.set(None)
    return lifetime


def current_effect_scope() -> EffectScope | None:
    """Return the scope that governs the caller's effects, unless its attempt has ended.

    An abandoned step stays in effect, because its retry repeats the same effects.
    """
    scope = effect_scope.get()
    if scope is None:
        return None
    if find_ended_lifetime() is not None and not scope.is_abandoned:
        return None
    return scope


def with_step_key(envelope: Envelope) -> Envelope:
    """In a durable step, give an envelope an idempotency key unless it has one.

    Every dispatcher calls this before any I/O.

    Raises:
        NotDurable: The caller is a durable handler that is between steps.
    """
    scope = current_effect_scope()
    if scope is None:
        return envelope
    content = None
    if envelope.idempotency_key is None:
        content = (envelope.job, envelope.tenant, envelope.payload, envelope.constructor_args)
    keys = scope.effect_key(f"Dispatching {envelope.job!r}", content, dispatch=True)
    return envelope if content is None else with_keys(envelope, *keys)


def with_step_keys(envelopes: Sequence[Envelope]) -> Sequence[Envelope]:
    """Apply `with_step_key` to each envelope."""
    return envelopes if effect_scope.get() is None else [with_step_key(envelope) for envelope in envelopes]


def with_keys(envelope: Envelope, run_key: str, shared_key: str) -> Envelope:
    """Add the keys from `EffectScope.effect_key` to an envelope.

    The child's `ctx.idempotency_key` stays the same if the parent run is replayed.

    Returns:
        A copy of the envelope, unless it may replace a run, which cannot have a key.
    """
    if may_replace(envelope):
        return envelope
    keys = {"idempotency_key": run_key, "work_key": envelope.work_key or shared_key}
    return envelope.model_copy(update={**keys, "on_failed_key": "return"})


def require_step(action: str, *, dispatch: bool = False) -> None:
    """Raise `NotDurable` if the caller is a durable handler that is between steps."""
    scope = current_effect_scope()
    if scope is not None:
        scope.effect_key(action, None, dispatch=dispatch)


def dispatching_in(trace: Mapping[str, str]) -> AbstractContextManager[None]:
    """Set the `traceparent`, `tracestate`, and `baggage` of dispatches in the block.

    Dispatches from a handler use the handler's trace instead.
    """
    return _trace.bind(trace)


def inherited_fields() -> dict[str, str]:
    """Return the envelope fields that a dispatch inherits from the current context.

    These are the tenant, the parent run, and the trace of the handler or web request.
    `traceparent` is absent outside a handler or a request.
    """
    handler = running_handler.get()
    if handler is None:
        fields = dict(_trace.get() or {})
    else:
        fields = {"traceparent": handler.traceparent or new_traceparent()}
        if len(handler.chunk) <= 1:  # A shared call belongs to none of its runs.
            fields["parent"] = handler.run_id
    tenant = current_tenant()
    if tenant is not None:
        fields["tenant"] = tenant
    return fields


def dispatching_through(dispatcher: Dispatcher | None) -> AbstractContextManager[None]:
    """Send every dispatch in this block through `dispatcher`."""
    return _override.bind(dispatcher)


@contextmanager
def dispatching_everywhere_through(dispatcher: Dispatcher) -> Generator[None]:
    """Send every dispatch in the process through `dispatcher` during the block.

    A context-local override still takes precedence. Tests need this because fixtures
    run in a different context from the code under test.
    """
    _global_overrides.append(dispatcher)
    try:
        yield
    finally:
        _global_overrides.remove(dispatcher)


def dispatch_by_default(dispatcher: Callable[[], Dispatcher]) -> None:
    """Register a factory that supplies a dispatcher when none is open."""
    _default_factories.append(dispatcher)


def load_default_dispatcher() -> None:
    """Load the framework's runtime, if there is one, which imports the application's jobs."""
    if _default_factories:
        _default_factories[-1]()


def open_dispatcher(dispatcher: Dispatcher) -> None:
    """Make a dispatcher available to `find_dispatcher`. Call this on its event loop."""
    _open[dispatcher] = get_running_loop()


def close_dispatcher(dispatcher: Dispatcher) -> None:
    _open.pop(dispatcher, None)


def _reset_after_fork() -> None:
    """Forget the open dispatchers after a fork, because their loops run in the parent."""
    _opened_before_fork.extend(_open)
    if _override.get() in _open:
        _override.set(None)
    _open.clear()


platform.register_at_fork(after_in_child=_reset_after_fork)


def find_override() -> Dispatcher | None:
    """Return the dispatcher that a block, a test, or the running handler has selected."""
    override = _override.get()
    return _global_overrides[-1] if override is None and _global_overrides else override


def find_test_double() -> Dispatcher | None:
    """Return the active test double, which also captures the dispatches that name a runtime or a producer."""
    override = find_override()
    return override if getattr(override, "_is_test_double", False) else None


def find_dispatcher(job: str) -> Dispatcher:
    """Return the dispatcher to use for a job.

    An override or the running handler's runtime takes precedence, followed by the
    current application's. Otherwise, if only one dispatcher is open, it is used. If
    several are open, the one that has the job registered is used. If none is open, the
    default factory supplies one.

    Raises:
        NoRuntime: No dispatcher is open, and there is no default.
        AmbiguousRuntime: Several dispatchers are open, and the job is not registered
            with exactly one of them.
    """
    override = find_override()
    if override is not None:
        return override
    for get_dispatcher in application_dispatchers:
        if (current := get_dispatcher()) is not None:
            return current
    # Drop dispatchers that were still open when their event loop closed.
    for stale in [dispatcher for dispatcher, loop in _open.items() if loop.is_closed()]:
        close_dispatcher(stale)
    if len(_open) == 1:
        return next(iter(_open))
    if not _open and _default_factories:
        return _default_factories[-1]()
    if not _open and _opened_before_fork:
        raise NoRuntime(FORKED_MESSAGE)
    if not _open:
        raise NoRuntime(f"No runtime is open to dispatch {job!r}. {how_to_open()}")
    candidates = [candidate for candidate in _open if candidate._has_job(job)]  # pyright: ignore[reportPrivateUsage]
    if len(candidates) == 1:
        return candidates[0]
    raise AmbiguousRuntime(
        f"{len(_open)} runtimes are open, and {job!r} is registered in {len(candidates)} of them. "
        "Choose one with `runtime.dispatch(...)` or `with runtime.override():`."
    )
