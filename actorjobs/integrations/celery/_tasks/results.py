"""`CeleryObserver`: tells Celery of the ends that a task cannot report itself."""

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
"""Each of them ends a process of Celery's."""


class CeleryObserver:
    """An observer for runtimes whose jobs use `call_task`: `observers=[CeleryObserver(celery_app)]`.

    If the process of a task dies or is killed at its time limit, or its run is canceled or expires, this tells the
    result backend, the chord and the errbacks, as the main process of a Celery worker does. Without it, `get()` waits
    forever.
    """

    def __init__(self, app: Celery) -> None:
        import_backend(app)
        self._app: Any = app

    def __call__(self, seen: Observation) -> Awaitable[None] | None:
        was_killed = seen.event in (Outcome.TIMED_OUT, Outcome.LOST) or seen.error in _LOST
        has_failed = seen.state is RunState.DEAD_LETTERED and was_killed
        is_revoked = seen.state in _REVOKED and seen.error != Cancel.__name__ and seen.event != "deleted"
        return self._report(seen) if has_failed or is_revoked else None

    async def _report(self, seen: Observation) -> None:
        run = await find_dispatcher(seen.job or "").runs.get(seen.run_id or "")
        facts: dict[str, Any] = run.meta.get("celery") or {}
        if not facts.get("id"):
            return
        request = Context({**facts, "task": run.job, "delivery_info": {}, **extract_continuation(facts)})

        def report() -> None:
            prepare_backend(self._app)
            backend = self._app.backend  # each thread has its own
            if seen.state in _REVOKED:
                backend.mark_as_revoked(facts["id"], run.reason or str(run.state), request=request)
            else:
                kind = TimeLimitExceeded if seen.event == Outcome.TIMED_OUT else WorkerLostError
                backend.mark_as_failure(facts["id"], kind(f"see run {run.id}"), request=request)

        await asyncio.to_thread(report)
