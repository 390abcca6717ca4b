"""`TrialBridge`: one task of Celery's is performed here, beside Celery's workers, and can go back at any moment."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Final, Self

from celery import Celery

from actorjobs.errors import InvalidOption, PayloadInvalid, RunStateConflict
from actorjobs.integrations.celery.bridge import accept_message
from actorjobs.integrations.celery.delayed import has_quorum_queues
from actorjobs.integrations.celery.intake import Intake, LeftToOthers, Message
from actorjobs.integrations.celery.migration import migrate
from actorjobs.integrations.celery.migration.tasks import queue_of
from actorjobs.integrations.celery.names import job_name
from actorjobs.integrations.celery.results import CeleryObserver
from actorjobs.jobs.collect import definitions_in
from actorjobs.model import RunState
from actorjobs.runtime import Runtime

logger = logging.getLogger("actorjobs.broker")

LOOKED_AT: Final = 100
"""Messages at a time. Those of other tasks return to the head of the queue, where they are in the way."""
STOP_SECONDS: Final = 30.0
"""How long runs may go on at the end. Then they are canceled, and Celery's workers get their messages."""


class TrialBridge:
    """Performs the messages of one task while it is open, as one more consumer of its queue. All other messages, and
    what follows the task, are left to Celery's workers.

    A message is acknowledged when its run is over. If this process is killed, the broker gives it to another consumer.
    """

    def __init__(self, runtime: Runtime, *, app: Celery, task: str, queue: str) -> None:
        """`runtime` performs runs, and has the job for the task. `InvalidOption` for quorum queues."""
        if has_quorum_queues(app):
            raise InvalidOption(
                "a message may return to a quorum queue only a few times: give the task a queue of its own in "
                "task_routes, and take that one with `actorjobs bridge celery`"
            )
        self._runtime = runtime
        self._task = task
        self._free = _concurrency(app)
        connection, priority = app.connection_for_read(), app.tasks[task].priority or 0
        self._queue = Intake(
            connection, queues=[queue], take=self._take, prefetch=LOOKED_AT, is_guest=True, priority=priority
        )
        self._closes = asyncio.Event()

    async def __aenter__(self) -> Self:
        await self._queue.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        self._closes.set()
        await self._queue.close(None)

    async def _take(self, message: Message) -> None:
        # Celery's workers keep any number of delayed messages in memory. Here they would be in the way of others.
        if (
            not self._free
            or self._closes.is_set()
            or message.headers.get("task") != self._task
            or message.headers.get("eta")
        ):
            raise LeftToOthers
        self._free -= 1
        try:
            if not await self._performs(await accept_message(self._runtime, message)):
                raise LeftToOthers
        except PayloadInvalid as error:
            logger.warning("left to Celery's workers: %s", error)
            raise LeftToOthers from error
        finally:
            self._free += 1

    async def _performs(self, run_id: str) -> bool:
        """Wait until the run is over. False if it was canceled because this closes."""
        runs = self._runtime.runs
        over, closes = asyncio.ensure_future(runs.wait(run_id)), asyncio.ensure_future(self._closes.wait())
        await asyncio.wait({over, closes}, return_when=asyncio.FIRST_COMPLETED)
        closes.cancel()
        if not over.done() and (await runs.get(run_id)).state is RunState.RUNNING:
            await asyncio.wait({over}, timeout=STOP_SECONDS)
        if over.done():
            return True
        with suppress(RunStateConflict):  # it has ended just now
            await runs.cancel(run_id, reason="Celery's workers get it back")
        return (await over).state is not RunState.CANCELED


def trial_runtime(app: Celery, place: str, task: str, folder: Path) -> tuple[Runtime, str]:
    """A runtime with the job that `migrate` writes for a task, and the queue of the task's messages. The job's module
    and an empty store are in `folder`. `place` is that of the application. `InvalidOption` if there can be no job."""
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
    tell = CeleryObserver(app)
    runtime = Runtime(
        store=f"sqlite:///{folder}/trial.db",
        jobs=[job],
        queues={job.queue: _concurrency(app)},
        observers=[lambda seen: None if seen.state is RunState.CANCELED else tell(seen)],  # Celery gets those back
    )
    return runtime, queue_of(app.tasks[task])


def _concurrency(app: Celery) -> int:
    """What a worker of Celery's has by default."""
    given: int = app.conf.worker_concurrency or os.cpu_count() or 1
    return given
