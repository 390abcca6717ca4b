"""A test runtime driven by a virtual clock."""

# The harness reconfigures a runtime, which applications must not do.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import asyncio
from collections.abc import Generator, Mapping, Sequence
from contextlib import AsyncExitStack, contextmanager, nullcontext
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from types import TracebackType
from typing import Any, Self, cast
from uuid import uuid4

from actorjobs._admin.filters import to_utc
from actorjobs._engine.events import Dispatched, Subscriber
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.declare.schedule import Schedule
from actorjobs._jobs.options.queue import describe_actor
from actorjobs._jobs.registry import Registry
from actorjobs._runtime.app_context import AppFactory, check_context
from actorjobs._runtime.arguments import check_schedules
from actorjobs._runtime.internals import get_store
from actorjobs._runtime.runtime import Runtime, get_definitions
from actorjobs._support.clock import VirtualClock
from actorjobs._support.framework_hooks import share_test_transaction
from actorjobs._support.text import did_you_mean
from actorjobs._support.validation import normalize_name
from actorjobs.config import EMBEDDED
from actorjobs.errors import InvalidOption

__all__ = ["JobHarness"]


class JobHarness:
    """A real runtime on a virtual clock, for testing retries, delays, and workflows.

    Use it as an async context manager. In pytest, the `job_harness` fixture creates one
    with a temporary SQLite database.

    The harness creates the store's tables if they are missing. It uses a new namespace
    and no broker, regardless of the environment, so tests can share a database. On
    SQLite, only the first harness of a process runs the migrations.

    Attributes:
        clock: The `VirtualClock` that drives the runtime.
        runtime: The `Runtime` under test.

    Example:
        ```python
        async with JobHarness(send_reminder, store="sqlite:///test.db") as harness:
            handle = await send_reminder.dispatch(delay=3600)
            await harness.advance(hours=1)
            await handle.result()
        ```
    """

    def __init__(
        self,
        *jobs: Any,
        store: str,
        namespace: str | None = None,
        start: datetime | None = None,
        app: Any = None,
        actors: Mapping[str, type[Actor]] | None = None,
        **options: Any,
    ) -> None:
        """Create a harness without opening its runtime.

        Args:
            *jobs: Your application's `Runtime`, whose configuration is restored when the
                harness exits. Or the jobs for a new one, in any form that it accepts.
            store: The database URL. For `tx=` and `complete_in`, this must be the
                database that your sessions use.
            namespace: The namespace. Defaults to a random name.
            start: The clock's initial time, with a time zone. Defaults to the current time.
            app: The value of `ctx.app`, which replaces the runtime's `context`. The
                harness does not enter or close it. Isolated jobs need `context`
                instead, because a child process cannot share the value.
            actors: Actor classes that replace the queues' actors, by queue name. Each must
                be a subclass of its queue's actor. These queues and their jobs ignore
                `isolation=` and run in the test's process, so a class can be local, and
                can use `app`.
            **options: Other `Runtime` arguments, except `clock` and `broker`. With your
                own runtime, only `context` and `schedules` can be replaced. Pass
                `schedules=[]` so that a long test performs no ticks.

        Raises:
            InvalidOption: An argument is invalid, or `app` is set together with
                `context` or a job that stays isolated.
        """
        self.clock = VirtualClock(to_utc("start", start) or datetime.now(UTC))
        context = options.pop("context", None)
        if app is not None:
            if context is not None:
                raise InvalidOption(
                    "Expected either app= or context=, got both. Pass a ready value as app=, or a function that "
                    "returns an async context manager as context=."
                )
            context = partial(nullcontext, app)
        schedules = options.pop("schedules", None)
        if schedules is not None:
            check_schedules(schedules)
        settings = {"store_url": store, "broker_url": EMBEDDED, "namespace": namespace or f"test-{uuid4().hex[:12]}"}
        has_runtime = any(isinstance(job, Runtime) for job in jobs)
        if not has_runtime:
            self.runtime = Runtime(store=store, jobs=jobs, **options)
        elif len(jobs) > 1 or options:
            raise InvalidOption(
                "Expected a runtime alone, with at most store=, namespace=, start=, actors=, schedules=, and app= or "
                "context=, got more arguments. Pass other jobs and options to the runtime itself."
            )
        else:
            self.runtime = next(iter(jobs))
        actors = {} if actors is None else _check_actors(actors, self.runtime._registry)
        if app is not None and not has_runtime:
            for job in get_definitions(self.runtime).values():
                if job.isolation is not None and job.queue not in actors:
                    raise InvalidOption(f"Job {job.name} is isolated, so it cannot share app=. Pass context= instead.")
        self._configure = partial(_reconfigure, self.runtime, self.clock, context, schedules, actors, **settings)
        self._committed = _CommittedRuns()
        self._closing = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            stack.enter_context(self._configure())
            await stack.enter_async_context(share_test_transaction())
            await stack.enter_async_context(self.runtime)
            get_store(self.runtime).disable_wake_delay()  # A test advances time only for its own delays.
            self.runtime._session.services.events.subscribe(self._committed)
            self._closing = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._closing.aclose()

    async def drain(self) -> None:
        """Perform all due runs and the runs they dispatch, without advancing time.

        A handler that awaits anything other than a durable operation gets five real
        seconds to finish. After that, it is assumed to be waiting for the test. The backoff
        after an actor's failed start, or after a sixth `RestartActor`, needs `advance`.

        Raises:
            InvalidOption: A session has committed a dispatch, but only to a savepoint of
                an enclosing transaction, so the run cannot be performed.
        """
        await self.advance()

    async def advance(
        self, seconds: float = 0.0, *, minutes: float = 0.0, hours: float = 0.0, days: float = 0.0
    ) -> None:
        """Advance the clock, performing delayed runs and retries as they become due.

        The arguments are added together.

        Args:
            seconds: The number of seconds to advance.
            minutes: The number of minutes to advance.
            hours: The number of hours to advance.
            days: The number of days to advance.

        Raises:
            InvalidOption: The total is negative or longer than 10 years, or a run cannot
                be performed. See `drain`.
        """
        await asyncio.sleep(0)  # Commits are reported with the next iteration of the event loop.
        run_ids = self._committed.take()
        if run_ids and len(await get_store(self.runtime).runs.resolve_existing(run_ids)) < len(run_ids):
            raise InvalidOption(
                "A session committed a dispatch, but the run is not in the database. The session is probably bound to "
                "a transaction that the test rolls back, which the harness's connections cannot see. Let the session "
                "commit for real, or use the recorded_jobs fixture or InlineDispatcher instead of the harness."
            )
        await self.clock.advance(seconds, minutes=minutes, hours=hours, days=days)
        self._committed.take()  # Retention may already have deleted the runs that handlers dispatched.


class _CommittedRuns(Subscriber):
    """The runs that an application's sessions have dispatched and committed."""

    def __init__(self) -> None:
        self._ids: set[str] = set()

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool) -> None:
        if in_tx:
            self._ids.update(result.run_id for _, result in dispatches)

    def take(self) -> list[str]:
        ids = list(self._ids)
        self._ids.clear()
        return ids


def _check_actors(actors: object, registry: Registry) -> dict[str, type[Actor]]:
    """Validate `actors=`, and return a copy whose keys are plain strings."""
    advice = "Pass actors={'mail': FakeMailer}, for example."
    if not isinstance(actors, Mapping):
        raise InvalidOption(
            f"Expected actors= to map queue names to actor classes, got {describe_actor(actors)}. {advice}"
        )
    checked: dict[str, type[Actor]] = {}
    for key, actor in cast("Mapping[object, object]", actors).items():
        if not isinstance(key, str):
            raise InvalidOption(f"Expected each key of actors= to be a queue name, got {describe_actor(key)}. {advice}")
        name = normalize_name(key)
        checked[name] = _check_replacement(name, actor, _get_actor(name, registry))
    return checked


def _get_actor(name: str, registry: Registry) -> type[Actor]:
    """Return the actor class of a queue that `actors=` names, or raise `InvalidOption`."""
    expected = "Expected each key of actors= to be a queue with an actor"
    advice = "Declare it with Queue(actor=...), or remove it from actors=."
    queues = registry.queue_names
    if name not in queues:
        raise InvalidOption(f"{expected}, got the unknown queue {name!r}.{did_you_mean(name, queues)} {advice}")
    actor = registry.get_declared_actor(name)
    if actor is None:
        raise InvalidOption(f"{expected}, got {name!r}, which has no actor. {advice}")
    return actor


def _check_replacement(queue: str, actor: object, original: type[Actor]) -> type[Actor]:
    if isinstance(actor, type) and issubclass(actor, original):
        return actor
    name = original.__name__
    if isinstance(actor, type):
        advice = f"Derive it from {name}, so that ctx.actor({name}) returns it."
    else:
        advice = "Pass the class itself, because the pool creates the instances."
    raise InvalidOption(f"Expected actors[{queue!r}] to be a subclass of {name}, got {describe_actor(actor)}. {advice}")


@contextmanager
def _reconfigure(
    runtime: Runtime,
    clock: VirtualClock,
    context: AppFactory | None,
    schedules: Sequence[Schedule] | None,
    actors: Mapping[str, type[Actor]],
    **settings: Any,
) -> Generator[None]:
    """Replace a runtime's clock, actors, and settings in a block, and its context and schedules if given."""
    options, overrides = runtime._options, runtime._setting_overrides
    if runtime._opened is not None or options.has_harness:
        raise InvalidOption("This runtime is already open. Enter the harness before the application starts.")
    if context is not None:
        check_context(context)
    runtime._options = replace(options, clock=clock, app=context or options.app, has_harness=True)
    if schedules is not None:
        runtime._options = replace(runtime._options, schedules=tuple(schedules))
    runtime._setting_overrides = overrides | settings
    try:
        with runtime._registry.replace_actors(actors):
            yield
    finally:
        runtime._options, runtime._setting_overrides = options, overrides
