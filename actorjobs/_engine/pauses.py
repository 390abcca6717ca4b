"""Pause a limit at the request of a handler or a step, as in `Snooze(30, pause="crm")`.

The pause is written immediately, in a transaction of its own, and every later claim honors it.

Runs that were claimed earlier are the difficulty. A pool of short runs prefetches several
per actor, and each of them would call the service that has just asked for a break. A key
is therefore *pending* from the request until the pause has committed and the claims that
overlapped the commit have arrived. No pool of this process starts a run with a pending key,
and the runs that are still in a mailbox are released at the end. After that, the store
alone decides, so an operator can end the pause from any process.

If the stored pause covers the delay of the run that asked for it, the run stays due,
and waits for the limit like any other. Ending the pause therefore starts that run too.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace

from actorjobs._codec import truncate_error
from actorjobs._engine.services import Services
from actorjobs._model.claims import Claim
from actorjobs._model.lifecycle import AttemptResult, Pause, PauseResult
from actorjobs._model.retry import UnknownLimit
from actorjobs._model.run import Outcome
from actorjobs.errors import ActorJobsError

logger = logging.getLogger("actorjobs.limits")


async def pause_limit(services: Services, claim: Claim, pause: Pause) -> PauseResult:
    """Pause the run's own key of a limit."""
    partitions = services.registry.partitions
    key = partitions.find_key(claim.partition_key, pause.name)
    names = partitions.list_names(claim.job, claim.queue)
    is_declared = pause.name in names
    if key is None and not is_declared:
        return PauseResult(error=_describe_unknown(claim.job, pause.name, names))
    if key is None or not pause.seconds:
        return PauseResult()

    held_seconds = 0.0
    pending = services.pauses
    pending.keys.append(key)
    try:
        held_seconds = await services.look_up(services.store.limits.pause, (key, pause.seconds))
        for release in list(pending.releasers):
            await release()
    except ActorJobsError as error:  # The run is still delayed, and the next rejected call asks again.
        logger.warning("Failed to pause the limit %r for run %s: %s", pause.name, claim.run_id, error)
    finally:
        pending.keys.remove(key)
    # A settlement clears the run's keys, and this process would restore only those that it declares.
    return PauseResult(held_seconds if is_declared else 0.0)


async def apply_pauses(services: Services, claim: Claim, results: Sequence[AttemptResult]) -> list[AttemptResult]:
    """Pause the limits that the results of one call name, and drop the delays that the pauses cover.

    A result that names an unknown limit becomes a failure.
    """
    # In sorted order, the longest pause of each limit comes last.
    longest = dict(sorted(result.pause for result in results if result.pause is not None))
    effects = {name: await pause_limit(services, claim, Pause(name, seconds)) for name, seconds in longest.items()}
    applied: list[AttemptResult] = []
    for result in results:
        effect = PauseResult() if result.pause is None else effects[result.pause.name]
        if effect.error is not None:
            outcome = Outcome.FAILED if result.outcome is Outcome.SNOOZED else result.outcome
            result = replace(result, outcome=outcome, error=truncate_error(UnknownLimit(result.delay, effect.error)))
        elif result.delay <= effect.held_seconds:
            result = replace(result, delay=0.0)
        applied.append(result)
    return applied


def _describe_unknown(job: str, name: str, names: Sequence[str]) -> str:
    expected = f"Expected pause= to be the key of a limit of job {job!r}, got {name!r}."
    if names:
        return f"{expected} Use one of its keys: {', '.join(map(repr, names))}."
    return f"{expected} The job has no limits. Add one, such as limits=aj.Concurrency(100, key={name!r})."
