"""Help tests that kill workers in real time to finish."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta

import actorjobs as aj


async def skip_loss_delays(runtime: aj.Runtime) -> None:
    """Make the runs due that are delayed for minutes because they lost their workers."""
    now = datetime.now(UTC)
    for run in await runtime.runs.list(state=aj.RunState.RETRYING):
        if run.lost_attempts and run.available_at > now + timedelta(minutes=1):
            with suppress(aj.RunStateConflict):
                await runtime.runs.reschedule(run.id, now)
