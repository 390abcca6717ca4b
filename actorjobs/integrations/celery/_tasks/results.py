"""Report to Celery the outcomes that a task cannot report itself."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, Final

from billiard.exceptions import TimeLimitExceeded, WorkerLostError
from celery import Celery
from celery.app.task import Context

from actorjobs._jobs.dispatch.routing import find_dispatcher
from actorjobs._model.run import Observation, Outcome, RunState
from actorjobs.errors import Cancel, ProcessDied
from actorjobs.integrations.celery._tasks.backend import import_backend, prepare_backend
from actorjobs.integrations.celery._transport.message import extract_continuation

_REVOKED: Final = {RunState.CANCELED, RunState.EXPIRED}
_LOST: Final = {error.__name__ for error in (ProcessDied, SystemExit, KeyboardInterrupt)}
"""The errors that would terminate a Celery worker process."""


class CeleryObserver:
    """An observer that reports killed, canceled and expired tasks to Celery.

    Add it to any runtime whose jobs use `call_task`. Like the main process of a Celery
    worker, it notifies the result backend, the chord and the errbacks when a task's
    process dies or is killed at its time limit, or when its run is canceled or expires.
    Without it, `AsyncResult.get()` would wait forever for such a task.

    Args:
        app: The Celery application.

    Example:
        ```python
        runtime = aj.Runtime(jobs=[...], observers=[CeleryObserver(celery_app)])
        ```
    """

    def __init__(self, app: Celery) -> None:
        import_backend(app)
        self._app: Any = app

    def __call__(self, observation: Observation) -> Awaitable[None] | None:
        was_killed = observation.event in (Outcome.TIMED_OUT, Outcome.LOST) or observation.error in _LOST
        has_failed = observation.state is RunState.DEAD_LETTERED and was_killed
        is_revoked = (
            observation.state in _REVOKED and observation.error != Cancel.__name__ and observation.event != "deleted"
        )
        return self._report(observation) if has_failed or is_revoked else None

    async def _report(self, observation: Observation) -> None:
        run = await find_dispatcher(observation.job or "").runs.get(observation.run_id or "")
        metadata: dict[str, Any] = run.meta.get("celery") or {}
        if not metadata.get("id"):
            return
        request = Context({**metadata, "task": run.job, "delivery_info": {}, **extract_continuation(metadata)})

        def report() -> None:
            prepare_backend(self._app)
            backend = self._app.backend  # The backend is thread-local.
            if observation.state in _REVOKED:
                backend.mark_as_revoked(metadata["id"], run.reason or str(run.state), request=request)
            else:
                error_type = TimeLimitExceeded if observation.event == Outcome.TIMED_OUT else WorkerLostError
                backend.mark_as_failure(metadata["id"], error_type(f"See run {run.id}."), request=request)

        await asyncio.to_thread(report)
