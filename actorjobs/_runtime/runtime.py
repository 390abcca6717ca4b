"""The runtime: the application's jobs, the store of their runs, and the pools that perform them."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from random import Random, SystemRandom
from types import TracebackType
from typing import Any, Self, TypeVar
from weakref import WeakSet

from anyio import CancelScope
from anyio.from_thread import start_blocking_portal
from typing_extensions import Unpack

from actorjobs._admin.audit import Audit
from actorjobs._admin.batches import Batches
from actorjobs._admin.diagnostics.doctor import Finding, diagnose, diagnose_broker, repair_store
from actorjobs._admin.diagnostics.pending import PendingReport, check_pending
from actorjobs._admin.error_groups import Errors
from actorjobs._admin.limits import Limits
from actorjobs._admin.privacy import Privacy
from actorjobs._admin.queues import Queues
from actorjobs._admin.runs import Runs
from actorjobs._admin.schedules import Schedules
from actorjobs._brokers.notifier import Notifier
from actorjobs._codec.encryption import Keys
from actorjobs._engine.dispatch import check_envelope
from actorjobs._isolation.child_guard import forbid_runtime_in_child
from actorjobs._jobs import (
    Batch,
    Definition,
    Dispatchable,
    JobDefaults,
    Queue,
    RunHandle,
    Schedule,
    build_request,
)
from actorjobs._jobs.dispatch.batch import Callbacks
from actorjobs._jobs.dispatch.envelopes import Envelopes, outline
from actorjobs._jobs.dispatch.request import DispatchMixin
from actorjobs._jobs.dispatch.routing import (
    Dispatcher,
    accept_once,
    close_dispatcher,
    dispatches_once,
    dispatching_through,
    open_dispatcher,
)
from actorjobs._jobs.middleware import DispatchMiddleware, Hooks, Middleware, Observer
from actorjobs._jobs.options.spec import EnvelopeOptions
from actorjobs._jobs.policy import Guard, Policy
from actorjobs._jobs.registry import Registry
from actorjobs._model.run import Accepted, Envelope
from actorjobs._model.transaction import Transaction
from actorjobs._runtime.app_context import AppFactory, check_context
from actorjobs._runtime.arguments import (
    check_envelope_list,
    check_list,
    check_mapping,
    check_names,
    check_schedules,
)
from actorjobs._runtime.inline import perform_inline
from actorjobs._runtime.notebook import replaced_by
from actorjobs._runtime.session import RuntimeSession, SessionOptions
from actorjobs._runtime.startup_checks import find_startup_errors
from actorjobs._store import Store
from actorjobs._store.admin.key_rotation import Rotation
from actorjobs._support.clock import Clock, SystemClock
from actorjobs._support.greenlets import enter_on_native_loop, is_gevent_patched
from actorjobs._tasks import run_on_loop, start_task
from actorjobs.config import Settings, load_settings
from actorjobs.errors import ActorJobsError, InvalidOption, NoRuntime, StorePermissionDenied, StoreUnavailable
from actorjobs.telemetry._metrics.instruments import MeterProvider

T = TypeVar("T")

logger = logging.getLogger("actorjobs.runtime")

RECONNECT_SECONDS = 1.0


_all = WeakSet["Runtime"]()
_left_to_parent: list[RuntimeSession] = []
"""In a forked process: what the parent has opened. It is kept, because deleting it would close connections."""


def _forked() -> None:
    for runtime in list(_all):
        runtime._leave_to_parent()  # pyright: ignore[reportPrivateUsage]


os.register_at_fork(after_in_child=_forked)


class Runtime(DispatchMixin, Dispatcher):
    """Jobs, store, broker and pools in one object. Creating it connects to nothing and reads no environment variables.

    `async with runtime:` dispatches and performs runs in this event loop. `async with runtime.client():` only
    dispatches and manages. You can open a runtime again after closing it, and several may be open at once.
    """

    def __init__(
        self,
        *,
        broker: str | None = None,
        store: str | None = None,
        namespace: str | None = None,
        jobs: Sequence[Any] = (),
        queues: Mapping[str, int | Queue] | None = None,
        schedules: Sequence[Schedule] = (),
        context: AppFactory | None = None,
        defaults: JobDefaults | None = None,
        policy: Policy | None = None,
        encryption: Keys | None = None,
        middleware: Sequence[Middleware] = (),
        dispatch_middleware: Sequence[DispatchMiddleware] = (),
        observers: Sequence[Observer] = (),
        grace: float | None = None,
        tracer_provider: Any = None,
        clock: Clock | None = None,
        random: Random | None = None,
        meter_provider: MeterProvider | None = None,
        metric_tenants: Collection[str] = (),
    ) -> None:
        """`jobs` are definitions, modules, or names of modules and packages. `queues` maps a name to the number of runs
        that a process performs at once. `schedules` run jobs again and again. `context` creates the application's own
        async context manager, which each process enters once: `ctx.app`. `policy` decides who may do what. With
        `encryption`, payloads, results and errors are stored encrypted. `middleware` runs around every attempt and
        `dispatch_middleware` around every dispatch, the first one outermost. `observers` get everything that happens
        here. `grace` is seconds. `tracer_provider` and `meter_provider` are OpenTelemetry's, by default the global
        ones. Metrics name only the tenants in `metric_tenants`. Everything else comes from `ACTORJOBS_*` variables or
        the defaults."""
        self._given = {"broker_url": broker, "store_url": store, "namespace": namespace, "grace": grace}
        check_list("jobs", jobs)
        check_list("middleware", middleware)
        check_list("dispatch_middleware", dispatch_middleware)
        check_list("observers", observers)
        check_mapping("queues", {} if queues is None else queues)
        if context is not None:
            check_context(context)
        check_schedules(schedules)
        check_names("metric_tenants", metric_tenants)
        if not isinstance(encryption, Keys | None):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise InvalidOption("encryption= takes Keys(...), as in encryption=Keys(new_key, old_key)")
        self._registry = Registry(queues or {}, defaults)
        self._registry.add(jobs)
        self._guard = Guard(policy)
        self._hooks = Hooks(
            middleware=tuple(middleware), dispatch_middleware=tuple(dispatch_middleware), observers=tuple(observers)
        )
        self._options = SessionOptions(
            registry=self._registry,
            clock=clock or SystemClock(),
            random=random or SystemRandom(),  # forked processes would share the state of another
            guard=self._guard,
            hooks=self._hooks,
            meter_provider=meter_provider,
            metric_tenants=frozenset(metric_tenants),
            tracer_provider=tracer_provider,
            app=context,
            schedules=tuple(schedules),
            encryption=encryption,
        )
        self._opened: RuntimeSession | None = None
        self._closing: RuntimeSession | None = None
        self._loop_thread: int | None = None
        self._waits_for: ActorJobsError | None = None
        """Why `when_reachable` has not opened it yet."""
        _all.add(self)

    def _leave_to_parent(self) -> None:
        """In a forked process: count as closed, so that this process can open the runtime for itself."""
        if session := self._opened or self._closing:
            _left_to_parent.append(session)
            self._opened = self._closing = self._loop_thread = None
            self._registry.reopen()

    # opening and closing

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def open(self, *, only: Mapping[str, int | None] | None = None, is_worker_process: bool = False) -> None:
        """Connect and start the pools, as `async with` does.

        `only` limits the pools to these queues, each with another concurrency if given. A worker process exits when its
        event loop is blocked for minutes; an embedded runtime only gives up its lease.
        """
        forbid_runtime_in_child(pools=True)
        served = self._registry.served(only)
        for old in replaced_by(self):
            if old._opened is not None and old._opened.loop is asyncio.get_running_loop():
                await old.close()
        opened = await self._connect()
        self._registry.close()
        try:
            await opened.start_worker(
                queues=served, startup_errors=self.startup_errors, exit_when_stuck=is_worker_process
            )
        except BaseException:
            await self.close()
            raise

    async def close(self) -> None:
        """Claim nothing more, give running handlers `grace` seconds, hand the rest back, and disconnect. Does nothing
        when closed."""
        opened, self._opened = self._opened, None
        if opened is None:
            return
        try:
            # handlers that finish now may still dispatch through this runtime
            self._closing = opened
            with CancelScope(shield=True):  # a canceled scope of anyio would cancel every step of this
                await opened.close()
        finally:
            self._closing = None
            self._loop_thread = None
            self._registry.reopen()
            close_dispatcher(self)

    @asynccontextmanager
    async def client(self) -> AsyncGenerator[Self]:
        """Dispatch and manage only. Performs nothing."""
        await self._connect()
        try:
            yield self
        finally:
            await self.close()

    @contextmanager
    def client_sync(self) -> Generator[Self]:
        """The same for code without an event loop: `job.dispatch_sync(...)`, `runtime.run_sync(...)`."""
        if is_gevent_patched():
            with enter_on_native_loop(self.client()):
                yield self
        else:
            with start_blocking_portal("asyncio") as portal, portal.wrap_async_context_manager(self.client()):
                yield self

    @asynccontextmanager
    async def when_reachable(self, *, embed: bool = False) -> AsyncGenerator[Self]:
        """`client()`, or with `embed` the whole runtime, for an application that has to start while the store is away.
        Then it tries again each second, and until it is open, its methods raise `StoreUnavailable`."""
        opening = self.open if embed else self._connect
        trying: asyncio.Task[None] | None = None
        try:
            await opening()
        except StorePermissionDenied:
            raise
        except StoreUnavailable as error:
            self._wait_for(error)
            trying = start_task(self._keep_trying(opening), name="actorjobs opening")
        try:
            yield self
        finally:
            if trying is not None:
                trying.cancel()
                with CancelScope(shield=True):
                    await asyncio.wait({trying})
                self._waits_for = None
                close_dispatcher(self)
            await self.close()

    def _wait_for(self, error: ActorJobsError) -> None:
        if type(error) is not type(self._waits_for):
            logger.error("the runtime is not open yet, and keeps trying: %s", error)
        self._waits_for = error
        open_dispatcher(self)

    async def _keep_trying(self, opening: Callable[[], Awaitable[object]]) -> None:
        while True:
            await asyncio.sleep(RECONNECT_SECONDS)
            try:
                await opening()
            except ActorJobsError as error:  # also an old schema: it may be migrated in a moment
                self._wait_for(error)
            except Exception:
                self._waits_for = None
                logger.exception("the runtime cannot be opened: restart the application")
                return
            else:
                logger.info("the store answers: the runtime is open")
                return

    async def _connect(self) -> RuntimeSession:
        if self._opened is not None or self._closing is not None:
            raise InvalidOption("this runtime is open already: make a second Runtime for a second opening")
        forbid_runtime_in_child(pools=False)
        opened = RuntimeSession(settings=self.settings, options=self._options, dispatcher=self)
        self._opened = opened
        try:
            await opened.open()
        except BaseException:
            self._opened = None
            raise
        self._loop_thread, self._waits_for = threading.get_ident(), None
        open_dispatcher(self)
        return opened

    def force_stop(self) -> None:
        """While closing: cancel running handlers now and hand their runs back."""
        opened = self._opened or self._closing
        if opened is not None:
            opened.force_stop.set()

    @contextmanager
    def override(self) -> Generator[Self]:
        """Send every dispatch in this block through this runtime."""
        with dispatching_through(self):
            yield self

    # dispatching

    def has_job(self, job: str) -> bool:
        return job in self._registry.jobs

    async def _dispatch(self, job: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> RunHandle[Any]:
        if isinstance(job, Envelope):
            check_envelope(job, self._open_one.core.registry)
        request = build_request(job, *args, **kwargs)
        return request.build_handle(await self.accept(request.envelope, tx=request.tx), self)

    async def dispatch_many(
        self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None
    ) -> list[RunHandle[Any]]:
        """Accept all envelopes or none, in one transaction. The error of a bad one names its index."""
        check_envelope_list(envelopes)
        given = envelopes if isinstance(envelopes, Envelopes) else list(envelopes)
        accepted = await self.accept_many(given, tx=tx)
        decoders = {job: self._registry.decoder(job) for job in {one.job for one in outline(given)}}
        return [
            RunHandle(answer.run_id, job=one.job, decode=decoders[one.job], dispatcher=self, existing=answer.existing)
            for answer, one in zip(accepted, outline(given), strict=True)
        ]

    def batch(
        self,
        name: str,
        *,
        key: str | None = None,
        tenant: str | None = None,
        then: Callbacks = None,
        catch: Callbacks = None,
        finally_: Callbacks = None,
    ) -> AbstractAsyncContextManager[Batch]:
        """Make a batch: `async with runtime.batch("import", then=report) as batch`, and in this block `await
        batch.dispatch(job, payload)`. Leaving the block seals it.

        `then` runs when all runs of the batch have succeeded, `catch` when the first one has been given up, `finally_`
        when the batch is over, after the others. Each is a job that needs no arguments, an envelope, or a list of them.

        If the block raises an error, the batch stays open. With a `key`, entering it again goes on with the tenant's
        batch that has this key. In a handler a batch has a key of its own, by which the next attempt finds it. Without
        a `tenant` it is that of the caller: see `actorjobs.tenant`."""
        return self._open_one.batches.fill(name, key=key, tenant=tenant, then=then, catch=catch, finally_=finally_)

    def envelope(self, job: str, payload: Any, **options: Unpack[EnvelopeOptions]) -> Envelope:
        """Build and validate an envelope for a registered job from a JSON payload, without sending it."""
        return Dispatchable[Any, Any](self._registry.jobs[job]).envelope(payload, **options)

    async def accept(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """Accept one envelope."""
        pipeline = self._open_one.pipeline
        if not dispatches_once():
            return await pipeline.accept(envelope, tx)

        async def accept(some: Sequence[Envelope]) -> Sequence[Accepted]:
            return [await pipeline.accept(some[0], tx)]

        return (await accept_once([envelope], accept, tx))[0]

    async def accept_many(self, envelopes: Sequence[Envelope], *, tx: Transaction | None = None) -> Sequence[Accepted]:
        """Accept all envelopes or none. The error of a bad one names its index."""
        pipeline = self._open_one.pipeline
        return await accept_once(envelopes, lambda some: pipeline.accept_many(some, tx), tx)

    # what it consists of

    @property
    def settings(self) -> Settings:
        """The settings in force. `InvalidOption` names the wrong variable."""
        return load_settings(**self._given)

    @property
    def is_open(self) -> bool:
        """Whether it can dispatch."""
        return self._opened is not None and self._waits_for is None

    @property
    def runs(self) -> Runs:
        """Reads and manages runs."""
        return self._open_one.runs

    @property
    def batches(self) -> Batches:
        """Reads and manages batches."""
        return self._open_one.batches

    @property
    def queues(self) -> Queues:
        """Pauses, resumes and scales queues."""
        return self._open_one.queues

    @property
    def limits(self) -> Limits:
        """Shows and changes limits, and pauses tenants."""
        return self._open_one.limits

    @property
    def errors(self) -> Errors:
        """Groups failed runs by cause."""
        return self._open_one.errors

    @property
    def privacy(self) -> Privacy:
        """Finds, exports and erases the data of one person."""
        return self._open_one.privacy

    @property
    def schedules(self) -> Schedules:
        """Makes, pauses, resumes and deletes schedules."""
        return self._open_one.schedules

    @property
    def audit(self) -> Audit:
        """Reads the audit trail: who changed what."""
        return self._open_one.audit

    @property
    def store(self) -> Store:
        """The store; `runtime.store.engine` is a SQLAlchemy engine on its database."""
        return self._open_one.store

    @property
    def broker(self) -> Notifier:
        """What wakes the workers. `broker.connection` is the connection to RabbitMQ, or None."""
        return self._open_one.broker

    @property
    def job_names(self) -> tuple[str, ...]:
        """All registered names and aliases, sorted."""
        return self._registry.names

    def definition(self, job: str) -> Definition:
        """The registered job with this name or alias. `UnknownJob` if there is none."""
        return self._registry.jobs[job]

    def find(self, job: str) -> Definition | None:
        """The same; None if there is none."""
        return self._registry.jobs.get(job)

    @property
    def declared_queues(self) -> dict[str, Queue]:
        """The queues that this runtime serves."""
        return self._registry.queues

    def register(self, *jobs: Any) -> None:
        """Add jobs. `RegistrationClosed` once the pools run, `DuplicateJob` for a name that is taken."""
        self._registry.add(jobs)

    @property
    def health(self) -> dict[str, str]:
        """What is wrong, by part. Empty when all is well."""
        if self._waits_for is not None:
            return {"store": str(self._waits_for)}
        opened = self._open_one
        if self._loop_thread is None:
            return {"runtime": "it is still being opened"}
        return dict(opened.broker.health) | ({} if opened.worker is None else opened.worker.status.health)

    @property
    def is_idle(self) -> bool:
        """True when nothing is performed here and the last look for due runs found none."""
        idle = self._open_one.idle
        return idle is None or idle.is_idle

    @property
    def startup_errors(self) -> dict[str, str]:
        """Jobs and schedules that no worker can serve, with the reasons, as in `{"job reports:build": ...}`. Workers
        serve all others."""
        options = self._options
        return find_startup_errors(self._registry, options.schedules, context=options.app)

    async def check_pending(self) -> PendingReport:
        """Find the waiting and running runs that this code could not perform: unknown jobs, newer versions, invalid
        payloads. It reads all of them; use it before a deployment."""
        await self._guard.runs()
        return await check_pending(self._open_one.store, self._registry)

    async def rotate_keys(self, *, dry_run: bool = False, decrypt: bool = False) -> Rotation:
        """Store all values of the namespace as they would be stored now: with the first key, and as `encrypt=` and
        `plaintext_fields=` of their jobs say. With `decrypt`, as plain text. Workers may go on meanwhile, and it can be
        repeated. `InvalidOption` without keys."""
        await self._guard.runs()
        rotator = self.store.rotator(decrypt=decrypt, dry_run=dry_run)
        if not dry_run:
            await self.audit.record_start(
                "decrypt" if decrypt else "rotate keys", "the stored values of this namespace"
            )
        return await rotator.rotate()

    async def diagnose(self, *, repair: bool = False) -> list[Finding]:
        """The findings of `actorjobs doctor`. `repair` first takes back the runs of dead workers."""
        await self._guard.runs()
        opened = self._open_one
        repaired: list[Finding] = []
        if repair:
            repaired = await repair_store(opened.core, count_lost_attempts=opened.settings.count_lost_attempts)
            await opened.audit.record_done("repair", "the runs of dead workers")
        return [
            *repaired,
            *await diagnose(opened.store, self.startup_errors),
            *await diagnose_broker(opened.broker, opened.store),
        ]

    def statistics(self) -> dict[str, Any]:
        """The state of each pool, by queue."""
        worker = self._open_one.worker
        return {} if worker is None else {pool.queue: pool.statistics() for pool in worker.pools}

    def __repr__(self) -> str:
        state = "closed" if self._opened is None else "client" if self._opened.worker is None else "open"
        return f"<Runtime {state}, {len(self._registry.names)} jobs, queues {sorted(self._registry.queues)}>"

    @property
    def _open_one(self) -> RuntimeSession:
        if (why := self._waits_for) is not None:
            raise StoreUnavailable(f"the runtime is not open yet, so nothing was done: {why}")
        opened = self._opened or self._closing
        if opened is None:
            raise NoRuntime("this runtime is not open: enter `async with runtime:` or `async with runtime.client():`")
        with suppress(RuntimeError):
            if asyncio.get_running_loop() is not opened.loop:
                raise InvalidOption(
                    "this runtime was opened on another event loop: use dispatch_sync or run_sync, without one"
                )
        return opened

    def accept_sync(self, envelope: Envelope, *, tx: Transaction | None = None) -> Accepted:
        """`accept` from another thread than the event loop's. With a synchronous `tx` it happens in the caller's
        thread."""
        if tx is None:
            return self.run_sync(lambda: self.accept(envelope))
        return self._open_one.pipeline.accept_in([envelope], tx)[0]

    def run_sync(self, make: Callable[[], Awaitable[T]]) -> T:
        """Await `make()` on the runtime's event loop from another thread, as in `run_sync(lambda:
        runtime.runs.get(id))`."""
        return run_on_loop(self._open_one.loop, make)

    async def perform_envelope(self, envelope: Envelope) -> Any:
        """Perform an envelope here and now, with validation, tenant and trace, and return what its handler returns.

        It makes one attempt, records nothing and retries nothing. Exceptions of the handler are raised. `isolation=` is
        ignored.
        """
        await self._guard.enqueue(envelope)
        app = self._opened.app if self._opened is not None else None
        return await perform_inline(
            self._registry.jobs[envelope.job], envelope, dispatcher=self, app=app, middleware=self._hooks.middleware
        )
