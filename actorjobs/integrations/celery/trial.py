"""`TrialBridge`: one task of Celery's is performed here, beside Celery's workers, and can go back at any moment."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Awaitable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final, Self

from celery import Celery

from actorjobs.errors import Cancel, InvalidOption, PayloadInvalid, ProcessDied, RunStateConflict
from actorjobs.integrations.celery.bridge import accept_message
from actorjobs.integrations.celery.delayed import has_quorum_queues
from actorjobs.integrations.celery.intake import Intake, LeftToOthers, Message
from actorjobs.integrations.celery.migration import migrate
from actorjobs.integrations.celery.migration.tasks import queue_of
from actorjobs.integrations.celery.names import job_name
from actorjobs.integrations.celery.results import CeleryObserver
from actorjobs.integrations.celery.trial_folders import ACKS_LATE, NAMESPACE, STORE
from actorjobs.jobs import Definition, JobContext
from actorjobs.jobs.collect import definitions_in
from actorjobs.jobs.hooks import CallNext
from actorjobs.model import Observation, Run, RunState
from actorjobs.runtime import Runtime

logger = logging.getLogger("actorjobs.broker")

LOOKED_AT: Final = 100
"""Messages at a time. Those of other tasks return to the head of the queue, where they are in the way."""
_RETURNED: Final = "Celery's workers get it back"


class TrialBridge:
    """Performs the messages of one task while it is open, as one more consumer of its queue. All other messages, and
    what follows the task, are left to Celery's workers.

    A message is acknowledged when a worker of Celery's would do so: before the task begins, or with `acks_late` when it
    is over. At the end, the tasks that have begun are finished, and the other messages return.
    """

    def __init__(self, app: Celery, *, place: str, task: str, folder: Path) -> None:
        """`place` is that of the application. The job's module and an empty store are made in `folder`.
        `InvalidOption` for quorum queues, and if there can be no job."""
        if has_quorum_queues(app):
            raise InvalidOption(
                "a message may return to a quorum queue only a few times: give the task a queue of its own in "
                "task_routes, and take that one with `actorjobs bridge celery`"
            )
        job = _written_job(app, place, task, folder)
        self._name = task
        self._task: Any = app.tasks[task]
        if self._task.acks_late:
            (folder / ACKS_LATE).touch()
        self._concurrency = _concurrency(app)
        self._in_hand = dict[str, Message]()
        """The messages that have a run, by the id of their delivery."""
        self._begun = set[str]()
        """The ids of the runs whose messages do not return."""
        self._closes = asyncio.Event()
        self._tell_celery = CeleryObserver(app)
        self.runtime = Runtime(
            store=f"sqlite:///{folder / STORE}",
            namespace=NAMESPACE,
            jobs=[job],
            queues={job.queue: self._concurrency},
            middleware=[self._begin],
            observers=[self._observe],
        )
        """It has to be open while the bridge is."""
        self._queue = Intake(
            app.connection_for_read(),
            queues=[queue_of(self._task)],
            take=self._take,
            prefetch=LOOKED_AT,
            is_guest=True,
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
            raise LeftToOthers
        self._in_hand[message.delivery_info["id"]] = message
        try:
            run = await self._ended(await accept_message(self.runtime, message))
        except PayloadInvalid as error:
            logger.warning("left to Celery's workers: %s", error)
            raise LeftToOthers from error
        finally:
            del self._in_hand[message.delivery_info["id"]]
        if run.id not in self._begun and run.state is not RunState.EXPIRED:
            raise LeftToOthers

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

    async def _begin(self, ctx: JobContext[Any], call_next: CallNext) -> Any:
        """The middleware around the task."""
        if not self._closes.is_set():
            self._begun.add(ctx.run_id)
            if not self._task.acks_late:
                await self._queue.acknowledge(self._in_hand[ctx.meta["celery"]["delivery"]])
            try:
                return await call_next()
            except ProcessDied:
                if not (self._task.acks_late and self._task.reject_on_worker_lost):
                    raise
        self._begun.discard(ctx.run_id)
        raise Cancel(_RETURNED)

    def _observe(self, seen: Observation) -> Awaitable[None] | None:
        has_returned = seen.state is RunState.CANCELED and seen.run_id not in self._begun
        return None if has_returned else self._tell_celery(seen)


def _written_job(app: Celery, place: str, task: str, folder: Path) -> Definition:
    """The job that `migrate` writes for a task, in a module in this folder."""
    written = migrate(app, place, is_django=False)
    module = folder / "actorjobs_trial.py"
    module.write_text(written.source, encoding="utf-8")
    sys.path.append(str(folder))  # of child processes, too
    jobs = definitions_in(import_module(module.stem))
    name = job_name(task)
    job = next((one for one in jobs if name in (one.name, *one.aliases)), None)
    if job is None:
        why = [note for note in written.notes if task in note]
        raise InvalidOption("; ".join([f"there can be no job for {task}", *why]))
    return job


def _concurrency(app: Celery) -> int:
    """What a worker of Celery's has by default."""
    given: int = app.conf.worker_concurrency or os.cpu_count() or 1
    return given
