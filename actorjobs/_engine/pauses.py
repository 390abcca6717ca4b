"""Pause a limit at the request of a handler or a step, as in `Snooze(30, pause="crm")`.

The pause is written immediately, in a transaction of its own, and every later claim honors it.

Runs that were claimed earlier are the difficulty. A pool of short runs prefetches several
per actor, and each of them would call the service that has just asked for a break. A key
is therefore *pending* from the request until the pause has committed and the claims that
overlapped the commit have arrived. No pool of this process starts a run with a pending key,
and the runs that are still in a mailbox are released at the end. After that, the store
alone decides, so an operator can end the pause from any process.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from actorjobs._codec import truncate_error
from actorjobs._engine.services import Services
from actorjobs._model.claims import Claim
from actorjobs._model.lifecycle import AttemptResult, Pause
from actorjobs._model.retry import UnknownLimit
from actorjobs._model.run import Outcome
from actorjobs.errors import ActorJobsError

logger = logging.getLogger("actorjobs.limits")


async def pause_limit(services: Services, claim: Claim, pause: Pause) -> str | None:
    """Pause the run's own key of a limit.

    Returns:
        An error message if the job has no such limit, and otherwise `None`.
    """
    partitions = services.registry.partitions
    key = partitions.find_key(claim.partition_key, pause.name)
    if key is None:
        names = partitions.list_names(claim.job, claim.queue)
        return None if pause.name in names else _describe_unknown(claim.job, pause.name, names)
    if not pause.seconds:
        return None

    pending = services.pauses
    pending.keys.append(key)
    try:
        await services.look_up(services.store.limits.pause, (key, pause.seconds))
        for release in list(pending.releasers):
            await release()
    except ActorJobsError as error:  # The run is still delayed, and the next rejected call asks again.
        logger.warning("Failed to pause the limit %r for run %s: %s", pause.name, claim.run_id, error)
    finally:
        pending.keys.remove(key)
    return None


async def apply_pauses(services: Services, claim: Claim, results: Sequence[AttemptResult]) -> list[AttemptResult]:
    """Pause the limits that the results of one call name, and fail the results that name an unknown limit."""
    # In sorted order, the longest pause of each limit comes last.
    longest = dict(sorted(result.pause for result in results if result.pause is not None))
    errors = {name: await pause_limit(services, claim, Pause(name, seconds)) for name, seconds in longest.items()}
    applied: list[AttemptResult] = []
    for result in results:
        if result.pause is not None and (message := errors[result.pause.name]):
            outcome = Outcome.FAILED if result.outcome is Outcome.SNOOZED else result.outcome
            result = replace(result, outcome=outcome, error=truncate_error(UnknownLimit(result.delay, message)))
        applied.append(result)
    return applied


def _describe_unknown(job: str, name: str, names: Sequence[str]) -> str:
    expected = f"Expected pause= to be the key of a limit of job {job!r}, got {name!r}."
    if names:
        return f"{expected} Use one of its keys: {', '.join(map(repr, names))}."
    return f"{expected} The job has no limits. Add one, such as limits=aj.Concurrency(100, key={name!r})."
