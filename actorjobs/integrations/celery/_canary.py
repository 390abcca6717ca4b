"""Run one Celery task as a canary, alongside Celery's workers."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sys
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Self

from celery import Celery, states
from celery.backends.base import DisabledBackend
from celery.backends.rpc import RPCBackend

from actorjobs._jobs.context import ContextInternals, JobContext
from actorjobs._jobs.declare.discovery import find_definitions
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.middleware import CallNext
from actorjobs._model.run import Observation, Run, RunState
from actorjobs._runtime.runtime import Runtime
from actorjobs.config import EMBEDDED
from actorjobs.errors import BrokerUnavailable, Cancel, InvalidOption, PayloadInvalid, ProcessDied, RunStateConflict
from actorjobs.integrations.celery._bridge import accept_message
from actorjobs.integrations.celery._canary_state import ACKS_LATE, NAMESPACE, STORE
from actorjobs.integrations.celery._migration import Migration, migrate
from actorjobs.integrations.celery._names import get_celery_queue, job_name
from actorjobs.integrations.celery._tasks.backend import prepare_backend
from actorjobs.integrations.celery._tasks.execute import calls_task
from actorjobs.integrations.celery._tasks.results import CeleryObserver
from actorjobs.integrations.celery._transport.consumer import BridgeConsumer, Message, SkipMessage
from actorjobs.integrations.celery._transport.delayed import has_quorum_queues
from actorjobs.integrations.celery._transport.message import accepted_content

logger = logging.getLogger("actorjobs.broker")

PREFETCH: Final = 100
"""The maximum number of unacknowledged messages.

RabbitMQ requeues other tasks' messages at the head of the queue, where they block the
messages behind them.
"""
_WORKER_ONLY_NOTE: Final = re.compile("handles the signal|remote control")
"""The pattern for migration notes about features that need a Celery worker."""
_STARTUP_HANDLER_NOTE: Final = re.compile(
    "handles the signal (worker_init|worker_ready|celeryd_init|celeryd_after_setup),"
)
_RETURNED: Final = "The message was returned to Celery's workers."


class CanaryBridge:
    """An async context manager that runs one task as an extra consumer of its queue.

    Celery's workers still handle all other messages, and any tasks that are chained or
    linked to this task. A message is acknowledged when Celery would acknowledge it:
    just before the task starts or, with `acks_late`, after it finishes. On exit,
    running tasks finish and the remaining messages are requeued.

    Attributes:
        notes: Warnings to show the user before the canary starts.
        runtime: The canary's runtime. It must stay open while the bridge is open.
    """

    def __init__(self, app: Celery, *, app_path: str, task: str, directory: Path, force: bool = False) -> None:
        """Generate the task's job and configure a runtime for it.

        Args:
            app: The Celery application.
            app_path: The application's import path, as `module:attribute`.
            task: The name of the Celery task.
            directory: The directory for the generated module and the SQLite store.
            force: Whether to proceed even if the application has worker startup signal
                handlers, which the canary does not call.

        Raises:
            InvalidOption: The application uses quorum queues, the task is an errback or
                cannot become a job, or startup handlers exist and `force` is false.
        """
        if has_quorum_queues(app):
            raise InvalidOption(
                "A canary cannot use quorum queues, which limit how often a message is requeued. Route the task to "
                "a dedicated queue in task_routes, and consume that queue with `actorjobs bridge celery`."
            )
        migration = migrate(app, app_path, is_django=False, with_types=False)
        job = _import_job(migration, task, directory)
        if not force and (starts := [note for note in migration.notes if _STARTUP_HANDLER_NOTE.search(note)]):
            locations = ", ".join(note.split(": ")[1] for note in starts)
            raise InvalidOption(
                f"The canary does not call the worker startup handlers at {locations}, so the task might fail. "
                "If the task does not need them, pass --force."
            )
        self._name = task
        self._task: Any = app.tasks[task]
        self.notes = [
            f"The canary is an extra consumer of queue {get_celery_queue(self._task)}, "
            "so any task in that queue may start out of order.",
            *(note for note in migration.notes if _WORKER_ONLY_NOTE.search(note)),
        ]
        if self._task.acks_late:
            (directory / ACKS_LATE).touch()
        self._concurrency = _concurrency(app)
        self._in_flight: dict[str, Message] = {}
        """The messages being processed, by delivery ID."""
        self._started: set[str] = set()
        """The IDs of runs whose task has started. Their messages are not requeued."""
        self._closing = asyncio.Event()
        self._celery_observer = CeleryObserver(app)
        self.runtime = Runtime(
            store=f"sqlite:///{directory / STORE}",
            # Ignore the environment, so that the canary never consumes messages meant
            # for real workers.
            broker=EMBEDDED,
            namespace=NAMESPACE,
            jobs=[job],
            queues={job.queue: self._concurrency},
            middleware=[self._around],
            observers=[self._observe],
        )
        self._queue = BridgeConsumer(
            app.connection_for_read(),
            queues=[get_celery_queue(self._task)],
            take=self._take,
            prefetch=PREFETCH,
            is_canary=True,
            priority=self._task.priority or 0,
        )

    async def __aenter__(self) -> Self:
        await self._queue.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._closing.set()
        await self._queue.close(None)

    async def _take(self, message: Message) -> None:
        # Skip delayed messages. Celery's workers can hold any number of them in memory,
        # but here they would block other messages.
        if (
            len(self._in_flight) == self._concurrency
            or self._closing.is_set()
            or message.headers.get("task") != self._name
            or message.headers.get("eta")
        ):
            raise SkipMessage
        self._in_flight[message.delivery_info["id"]] = message
        try:
            if await asyncio.to_thread(self._is_revoked, message.headers.get("id")):
                raise SkipMessage
            run = await self._wait_for_run(
                await accept_message(self.runtime, message, accept=accepted_content(self._task.app))
            )
        except PayloadInvalid as error:
            logger.warning("Leaving the message for Celery's workers: %s", error)
            raise SkipMessage from error
        finally:
            del self._in_flight[message.delivery_info["id"]]
        if self._should_requeue(run.id, run.state):
            raise SkipMessage

    def _is_revoked(self, task_id: str) -> bool:
        """Return `True` if the result backend marks the task as revoked.

        Without a result backend, revocations exist only in the memory of Celery's
        workers.
        """
        prepare_backend(self._task.app)
        backend = self._task.backend
        return not isinstance(backend, DisabledBackend | RPCBackend) and backend.get_state(task_id) == states.REVOKED

    async def _wait_for_run(self, run_id: str) -> Run:
        """Wait for a run to finish, canceling it if the bridge closes before it starts."""
        runs = self.runtime.runs
        finished = asyncio.ensure_future(runs.wait(run_id))
        closing = asyncio.ensure_future(self._closing.wait())
        await asyncio.wait({finished, closing}, return_when=asyncio.FIRST_COMPLETED)
        closing.cancel()
        if not finished.done() and run_id not in self._started:
            with suppress(RunStateConflict):  # The run has just finished.
                await runs.cancel(run_id, reason=_RETURNED)
        return await finished

    async def _around(self, ctx: JobContext[Any], call_next: CallNext) -> Any:
        """Call the task, requeuing its message if anything fails before it starts."""
        self._started.discard(ctx.run_id)  # An earlier attempt may have started the task and requested a retry.
        ContextInternals(ctx).after_checkpoint(partial(self._begin, ctx))
        try:
            return await call_next()
        except Exception as error:
            if isinstance(error, ProcessDied) and self._task.acks_late and self._task.reject_on_worker_lost:
                self._started.discard(ctx.run_id)
            if ctx.run_id in self._started:
                raise
            if not self._closing.is_set():
                logger.warning("Leaving the message for Celery's workers: %s", error)
            raise Cancel(_RETURNED) from None

    async def _begin(self, ctx: JobContext[Any]) -> None:
        """Allow the task to start, acknowledging its message unless it has `acks_late`.

        `call_task` waits for this just before it calls the task, even in a child
        process.

        Raises:
            Cancel: The canary is shutting down, or the run was canceled.
            BrokerUnavailable: The connection that delivered the message was lost.
        """
        if self._closing.is_set() or ctx.cancel_reason is not None:
            raise Cancel(_RETURNED)
        self._started.add(ctx.run_id)
        message = self._in_flight.get(ctx.meta["celery"]["delivery"])  # A replay from the dashboard has no message.
        if message is not None and not self._task.acks_late and not await self._queue.acknowledge(message):
            self._started.discard(ctx.run_id)
            raise BrokerUnavailable("The connection that delivered the message was lost.")

    def _observe(self, observation: Observation) -> Awaitable[None] | None:
        return (
            None if self._should_requeue(observation.run_id, observation.state) else self._celery_observer(observation)
        )

    def _should_requeue(self, run_id: str | None, state: RunState | None) -> bool:
        """Return `True` if a finished run's message goes back to Celery's workers."""
        return run_id not in self._started and state is not RunState.EXPIRED


def _import_job(migration: Migration, task: str, directory: Path) -> Definition:
    """Write the generated module to `directory` and import the task's job from it."""
    module = directory / "actorjobs_canary.py"
    module.write_text(migration.source, encoding="utf-8")
    sys.path.append(str(directory))  # Child processes inherit the path.
    jobs = find_definitions(import_module(module.stem))
    name = job_name(task)
    job = next((candidate for candidate in jobs if name in (candidate.name, *candidate.aliases)), None)
    if job is None:
        reasons = [note for note in migration.notes if task in note]
        raise InvalidOption(" ".join([f"Cannot generate a job for {task}.", *reasons]))
    if not calls_task(job):
        raise InvalidOption(
            f"{task} is an errback, which Celery calls when another task fails. Try the task that links to it instead."
        )
    return job


def _concurrency(app: Celery) -> int:
    """Return the default concurrency of a Celery worker."""
    concurrency: int = app.conf.worker_concurrency or os.cpu_count() or 1
    return concurrency
