"""`CanaryBridge`: one task of Celery's is performed here, beside Celery's workers, and can go back at any moment."""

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

from actorjobs._jobs import Definition, JobContext
from actorjobs._jobs.context import ContextInternals
from actorjobs._jobs.declare.discovery import find_definitions
from actorjobs._jobs.middleware import CallNext
from actorjobs._model.run import Observation, Run, RunState
from actorjobs._runtime import Runtime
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

LOOKED_AT: Final = 100
"""Messages at a time. On RabbitMQ those of other tasks return to the head of the queue, where they are in the way."""
_WORKERS_ONLY: Final = re.compile("handles the signal|remote control")
"""The notes of `migrate` about what only Celery's workers do."""
_STARTS: Final = re.compile("handles the signal (worker_init|worker_ready|celeryd_init|celeryd_after_setup),")
_RETURNED: Final = "Celery's workers get it back"


class CanaryBridge:
    """Performs the messages of one task while it is open, as one more consumer of its queue. All other messages, and
    what follows the task, are left to Celery's workers.

    A message is acknowledged when a worker of Celery's would do so: just before the first line of the task, or with
    `acks_late` when it is over. At the end, the tasks that have begun are finished, and the other messages return.
    """

    def __init__(self, app: Celery, *, app_path: str, task: str, directory: Path, force: bool = False) -> None:
        """`place` is that of the application. The job's module and an empty store are made in `folder`.
        `InvalidOption` for quorum queues, if there can be no job, and without `force` if the application sets
        something up when a worker starts."""
        if has_quorum_queues(app):
            raise InvalidOption(
                "a message may return to a quorum queue only a few times: give the task a queue of its own in "
                "task_routes, and take that one with `actorjobs bridge celery`"
            )
        written = migrate(app, app_path, is_django=False, with_types=False)
        job = _imported_job(written, task, directory)
        if not force and (starts := [note for note in written.notes if _STARTS.search(note)]):
            places = ", ".join(note.split(": ")[1] for note in starts)
            raise InvalidOption(
                f"the handlers for the start of a worker at {places} are not called here, so the task might fail. "
                "If it does not need them, say --force"
            )
        self._name = task
        self._task: Any = app.tasks[task]
        self.notes = [
            f"this is one more worker of queue {get_celery_queue(self._task)}: all of its tasks may start in another order",
            *(note for note in written.notes if _WORKERS_ONLY.search(note)),
        ]
        """What a person has to know before it starts."""
        if self._task.acks_late:
            (directory / ACKS_LATE).touch()
        self._concurrency = _concurrency(app)
        self._in_hand = dict[str, Message]()
        """The messages that have a run, by the id of their delivery."""
        self._begun = set[str]()
        """The ids of the runs whose messages do not return."""
        self._closes = asyncio.Event()
        self._tell_celery = CeleryObserver(app)
        self.runtime = Runtime(
            store=f"sqlite:///{directory / STORE}",
            broker=EMBEDDED,  # whatever the environment says: it must not take the messages of real workers
            namespace=NAMESPACE,
            jobs=[job],
            queues={job.queue: self._concurrency},
            middleware=[self._around],
            observers=[self._observe],
        )
        """It has to be open while the bridge is."""
        self._queue = BridgeConsumer(
            app.connection_for_read(),
            queues=[get_celery_queue(self._task)],
            take=self._take,
            prefetch=LOOKED_AT,
            is_canary=True,
            priority=self._task.priority or 0,
        )

    async def __aenter__(self) -> Self:
        await self._queue.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._closes.set()
        await self._queue.close(None)

    async def _take(self, message: Message) -> None:
        # Celery's workers keep any number of delayed messages in memory. Here they would be in the way of others.
        if (
            len(self._in_hand) == self._concurrency
            or self._closes.is_set()
            or message.headers.get("task") != self._name
            or message.headers.get("eta")
        ):
            raise SkipMessage
        self._in_hand[message.delivery_info["id"]] = message
        try:
            if await asyncio.to_thread(self._is_revoked, message.headers.get("id")):
                raise SkipMessage
            run = await self._ended(
                await accept_message(self.runtime, message, accept=accepted_content(self._task.app))
            )
        except PayloadInvalid as error:
            logger.warning("left to Celery's workers: %s", error)
            raise SkipMessage from error
        finally:
            del self._in_hand[message.delivery_info["id"]]
        if self._returns(run.id, run.state):
            raise SkipMessage

    def _is_revoked(self, task_id: str) -> bool:
        """Celery's workers write it to the result backend when they hear of it. Without one, only they know."""
        prepare_backend(self._task.app)
        backend = self._task.backend
        return not isinstance(backend, DisabledBackend | RPCBackend) and backend.get_state(task_id) == states.REVOKED

    async def _ended(self, run_id: str) -> Run:
        """The run when it is over. If this closes before its task has begun, it is canceled."""
        runs = self.runtime.runs
        over, closes = asyncio.ensure_future(runs.wait(run_id)), asyncio.ensure_future(self._closes.wait())
        await asyncio.wait({over, closes}, return_when=asyncio.FIRST_COMPLETED)
        closes.cancel()
        if not over.done() and run_id not in self._begun:
            with suppress(RunStateConflict):  # it has ended just now
                await runs.cancel(run_id, reason=_RETURNED)
        return await over

    async def _around(self, ctx: JobContext[Any], call_next: CallNext) -> Any:
        """The middleware around the task. Whatever fails before the task has begun, its message returns."""
        self._begun.discard(ctx.run_id)  # an earlier attempt has asked for this one
        ContextInternals(ctx).after_checkpoint(partial(self._begin, ctx))
        try:
            return await call_next()
        except Exception as error:
            if isinstance(error, ProcessDied) and self._task.acks_late and self._task.reject_on_worker_lost:
                self._begun.discard(ctx.run_id)
            if ctx.run_id in self._begun:
                raise
            if not self._closes.is_set():
                logger.warning("left to Celery's workers: %s", error)
            raise Cancel(_RETURNED) from None

    async def _begin(self, ctx: JobContext[Any]) -> None:
        """`call_task` is ready for the first line of the task, in whatever process, and waits for this."""
        if self._closes.is_set() or ctx.cancel_reason is not None:
            raise Cancel(_RETURNED)
        self._begun.add(ctx.run_id)
        message = self._in_hand.get(ctx.meta["celery"]["delivery"])  # none for a replay on the dashboard
        if message is not None and not self._task.acks_late and not await self._queue.acknowledge(message):
            self._begun.discard(ctx.run_id)
            raise BrokerUnavailable("the connection on which its message came was lost")

    def _observe(self, seen: Observation) -> Awaitable[None] | None:
        return None if self._returns(seen.run_id, seen.state) else self._tell_celery(seen)

    def _returns(self, run_id: str | None, state: RunState | None) -> bool:
        """Whether Celery's workers get the message of a run that has ended in this state."""
        return run_id not in self._begun and state is not RunState.EXPIRED


def _imported_job(written: Migration, task: str, folder: Path) -> Definition:
    """The job that was written for a task, from a module in this folder."""
    module = folder / "actorjobs_trial.py"
    module.write_text(written.source, encoding="utf-8")
    sys.path.append(str(folder))  # of child processes, too
    jobs = find_definitions(import_module(module.stem))
    name = job_name(task)
    job = next((one for one in jobs if name in (one.name, *one.aliases)), None)
    if job is None:
        why = [note for note in written.notes if task in note]
        raise InvalidOption("; ".join([f"there can be no job for {task}", *why]))
    if not calls_task(job):
        raise InvalidOption(f"{task} is an errback, which Celery calls where another task fails: try that one")
    return job


def _concurrency(app: Celery) -> int:
    """What a worker of Celery's has by default."""
    given: int = app.conf.worker_concurrency or os.cpu_count() or 1
    return given
