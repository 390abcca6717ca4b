"""The client that dispatches jobs through RabbitMQ alone."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Generator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, NoReturn, Self

from anyio import CancelScope

from actorjobs._brokers.job_message import JobMessage, needs_database
from actorjobs._jobs.dispatch.request import DispatchMixin, RunHandle, build_request
from actorjobs._jobs.dispatch.routing import (
    Dispatcher,
    RunReader,
    close_dispatcher,
    dispatching_through,
    find_test_double,
    open_dispatcher,
    with_step_key,
)
from actorjobs._jobs.dispatch.stored_fields import to_stored_fields
from actorjobs._jobs.envelope_validation import validate_envelope
from actorjobs._jobs.middleware import DispatchMiddleware, wrap_in_middleware
from actorjobs._jobs.tenant import check_tenant_not_lost
from actorjobs._model.run import Accepted, Envelope
from actorjobs._model.transaction import Transaction
from actorjobs._runtime.arguments import check_list
from actorjobs._runtime.broker import get_destination, new_job_publisher
from actorjobs._support.url_source import load_urls, parse_url_argument
from actorjobs._tasks import portal_loop, run_on_loop
from actorjobs.config import load_settings
from actorjobs.errors import InvalidOption, NoRuntime, StoreRequired
from actorjobs.telemetry._metrics.runs import LateRunMetrics
from actorjobs.telemetry._tracing.tracer import Tracer, open_tracing

if TYPE_CHECKING:
    from actorjobs._brokers.rabbitmq import JobPublisher


@dataclass(frozen=True, slots=True, kw_only=True)
class _Session:
    """The components of an open producer."""

    publisher: JobPublisher
    tracer: Tracer
    metrics: LateRunMetrics
    loop: asyncio.AbstractEventLoop


class Producer(DispatchMixin, Dispatcher):
    """A client that dispatches jobs through RabbitMQ, without database credentials.

    A dispatch validates the payload, publishes a persistent message, and returns once
    RabbitMQ has confirmed it. The run exists only after a worker has recorded the
    message, so the returned handle offers nothing but the `id`. If an idempotency key or
    a `Unique` rule resolves the message to an earlier run, no run gets that ID.

    The worker applies its policy, dispatch middleware, and encryption when it records
    the message. Until then, RabbitMQ holds the payload unencrypted.

    A dispatch raises `UnknownQueue` if the queue does not exist in RabbitMQ, and
    `BrokerUnavailable` if RabbitMQ does not confirm the message. Anything that needs
    the database raises `StoreRequired`, including `tx=`, `after=`, chains, and results.
    A dispatch raises `InvalidOption` if the message's headers would exceed 96,000 bytes.
    If the payload has unset fields, the headers include up to one bit per field.

    Example:
        ```python
        async with aj.Producer("amqp://user:password@host/vhost"):
            await send_welcome.dispatch(user_id=42)
        ```
    """

    def __init__(
        self,
        broker: str | Callable[[], str] | None = None,
        *,
        namespace: str | None = None,
        dispatch_middleware: Sequence[DispatchMiddleware] = (),
        tracer_provider: Any = None,
        meter_provider: Any = None,
    ) -> None:
        """Create a producer without connecting, which is safe at import time.

        Args:
            broker: The RabbitMQ URL, or a function that returns it with the current
                credentials, as for `Runtime`. Defaults to `ACTORJOBS_BROKER_URL`.
            namespace: The workers' namespace. Defaults to `ACTORJOBS_NAMESPACE`, or
                else `"default"`.
            dispatch_middleware: The middleware that wraps every dispatch in this
                process, outermost first.
            tracer_provider: The OpenTelemetry tracer provider. Defaults to the global
                provider.
            meter_provider: The OpenTelemetry meter provider. Defaults to the global
                provider.

        Raises:
            InvalidOption: `broker` is not a string or a regular function, or
                `dispatch_middleware` is not a list.
        """
        check_list("dispatch_middleware", dispatch_middleware)
        self._setting_overrides = {"broker_url": parse_url_argument("broker", broker), "namespace": namespace}
        self._middleware = tuple(dispatch_middleware)
        self._tracer_provider = tracer_provider
        self._meter_provider = meter_provider
        self._opened: _Session | None = None

    def __repr__(self) -> str:
        return f"<Producer {'closed' if self._opened is None else 'open'}>"

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def open(self) -> None:
        """Connect to RabbitMQ, and keep reconnecting until `close()` is called.

        Raises:
            InvalidOption: The producer is already open, or a setting is invalid.
            BrokerUnavailable: RabbitMQ rejected the connection, for example because of
                a wrong password, or the `broker` function failed. A broker that is
                merely down is not an error.
        """
        await load_urls(self._setting_overrides)
        if self._opened is not None:
            raise InvalidOption("This producer is already open. Close it first, or create a second Producer.")
        settings = load_settings(**self._setting_overrides)
        publisher = new_job_publisher(settings)
        destination = get_destination(settings)
        tracer = open_tracing(self._tracer_provider, destination=destination, get_definition=lambda _job: None)
        metrics = LateRunMetrics(self._meter_provider, destination=destination)
        self._opened = _Session(publisher=publisher, tracer=tracer, metrics=metrics, loop=portal_loop())
        try:
            await publisher.open()
        except BaseException:
            await self.close()
            raise
        open_dispatcher(self)

    async def close(self) -> None:
        """Wait for pending confirmations, then disconnect. Closing twice has no effect."""
        session = self._opened
        self._opened = None
        close_dispatcher(self)
        if session is not None:
            with CancelScope(shield=True):
                await session.publisher.close()

    @asynccontextmanager
    async def when_reachable(self, *, embed: bool = False) -> AsyncGenerator[Self]:
        """Open the producer for the duration of a block, even if RabbitMQ is down.

        This is the same as `async with producer:`. The web integrations call it.

        Args:
            embed: Must be `False`, because a producer cannot perform runs.

        Yields:
            This producer.

        Raises:
            StoreRequired: `embed` is `True`.
        """
        if embed:
            raise StoreRequired(needs_database("An embedded worker"))
        async with self:
            yield self

    @contextmanager
    def override(self) -> Generator[Self]:
        """Route every dispatch in a block through this producer.

        Use this if a runtime or another producer is open as well.

        Yields:
            This producer.
        """
        with dispatching_through(self):
            yield self

    @property
    def health(self) -> dict[str, str]:
        """The current connection error, by component. Empty if the producer is healthy."""
        error = self._session.publisher.health
        return {} if error is None else {"broker publish": error}

    @property
    def runs(self) -> RunReader:
        """Always raises `StoreRequired`, because runs are kept in the database."""
        raise StoreRequired(needs_database("Reading or changing a run"))

    def _has_job(self, job: str) -> bool:
        """Check whether a job is registered."""
        return False

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        return await build_request(job, *args, **kwargs).send(find_test_double() or self)

    async def dispatch_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> NoReturn:
        """Reject an atomic dispatch, which RabbitMQ cannot provide.

        Args:
            envelopes: The envelopes to dispatch.
            tx: An application transaction.

        Raises:
            StoreRequired: Always. To publish many jobs, gather their dispatches.
        """
        raise StoreRequired(needs_database("Dispatching several runs atomically"))

    async def _submit(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Publish an envelope, and wait for RabbitMQ's confirmation."""
        if tx is not None:
            raise StoreRequired(needs_database("A dispatch with tx="))
        if envelope.tenant is None:
            check_tenant_not_lost()
        return await wrap_in_middleware(self._publish, self._middleware)(with_step_key(envelope))

    async def _publish(self, envelope: Envelope) -> Accepted:
        session = self._session
        if asyncio.get_running_loop() is not session.loop:
            raise InvalidOption(
                "This producer was opened on a different event loop. "
                "Call dispatch_sync from a thread that has no running event loop."
            )
        # Raise now what would otherwise make the worker reject the message.
        to_stored_fields(validate_envelope(envelope, None))
        accepted = Accepted(run_id=envelope.id, existing=False)
        measure = session.metrics.measure_dispatch([envelope])
        with session.tracer.trace_dispatch([envelope]) as [traced], measure as results:
            await session.publisher.publish(traced.queue, JobMessage.from_envelope(traced, now=datetime.now(UTC)))
            results.append(accepted)
        return accepted

    async def _submit_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        """Reject an atomic dispatch, which RabbitMQ cannot provide."""
        await self.dispatch_many(envelopes, tx=tx)

    def _submit_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Publish an envelope from a thread other than the event loop's."""
        return run_on_loop(self._session.loop, lambda: self._submit(envelope, tx=tx))

    def _submit_many_sync(self, envelopes: Sequence[Envelope], tx: Transaction | None) -> Sequence[Accepted]:
        return run_on_loop(self._session.loop, lambda: self._submit_many(envelopes, tx=tx))

    @property
    def _session(self) -> _Session:
        if self._opened is None:
            raise NoRuntime(
                "This producer is not open. Open it on an event loop. In synchronous code, use a Runtime and "
                "`with runtime.client_sync():`."
            )
        return self._opened
