"""Create runs that have lost their workers, and skip their delays."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta

from sqlalchemy import update

import actorjobs as aj
from actorjobs._model.run import CancelReason
from actorjobs._store.schema.tables import runs
from actorjobs._worker.maintenance.rescue import rescue_settlements


async def skip_loss_delays(runtime: aj.Runtime) -> None:
    """Make the runs due that are delayed for minutes because they lost their workers."""
    now = datetime.now(UTC)
    for run in await runtime.runs.list(state=aj.RunState.RETRYING):
        if run.lost_attempts and run.available_at > now + timedelta(minutes=1):
            with suppress(aj.RunStateConflict):
                await runtime.runs.reschedule(run.id, now)


async def dispatch_candidate(runtime: aj.Runtime, envelope: aj.Envelope) -> str:
    """Dispatch a run that has already lost two workers, and return its ID."""
    handle = await runtime.dispatch(envelope.model_copy(update={"delay": 3600.0}))
    mark = update(runs).where(runs.c.id == handle.id).values(lost_attempts=2, available_at=runs.c.inserted_at)
    await runtime.store.workers._context.database.write(lambda connection: connection.execute(mark))
    runtime._session.broker.wake()
    return handle.id


async def lose(runtime: aj.Runtime, run_id: str) -> aj.types.Run:
    """Settle a run's attempt as if its worker had died."""
    attempts = runtime.store.attempts
    claims = await attempts.running((await runtime.runs.get(run_id)).claimed_by)
    await attempts.settle(rescue_settlements([claim for claim in claims if claim.run_id == run_id], []))
    run = await runtime.runs.get(run_id)
    runtime._session.worker.executor.cancel(run_id, CancelReason.LOST)
    return run
