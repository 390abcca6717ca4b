"""Run a job's `on_failure` after each dead letter.

The process that settles the attempt builds the callback's envelope, so its release
decides. The store inserts the run with the dead letter (`_store/failure_callbacks.py`).
"""

from __future__ import annotations

import logging
from dataclasses import replace

from actorjobs._engine.events import Events, Subscriber
from actorjobs._jobs.failure_callbacks import Failure
from actorjobs._jobs.registry import Registry
from actorjobs._model.claims import Settlement
from actorjobs._model.run import Accepted, RunState
from actorjobs.errors import ActorJobsError

logger = logging.getLogger("actorjobs.worker")


def attach_callback(registry: Registry, settlement: Settlement) -> Settlement:
    """Add the `on_failure` run of its job, if any, to a settlement that dead-letters a run."""
    if settlement.decision.state is not RunState.DEAD_LETTERED:
        return settlement
    claim = settlement.claim
    job = registry.jobs.get(claim.job)
    if job is None or job.on_failure is None:
        return settlement
    try:
        callback = job.on_failure.build_callback(
            Failure(run_id=claim.run_id, job=claim.job),
            attempt=claim.attempt,
            tenant=claim.tenant,
            traceparent=settlement.traceparent or claim.current_traceparent,
            tracestate=claim.tracestate,
            baggage=claim.baggage,
        )
        # A worker places the run later, when a `by=` function that cannot read a `Failure` does not raise.
        return replace(settlement, callback=registry.with_defaults(callback))
    except (ActorJobsError, TypeError, ValueError):  # A corrupt run must still be settled.
        logger.exception("Cannot create the on_failure run of run %s (%s)", claim.run_id, claim.job)
        return settlement


class CallbackReporter(Subscriber):
    """A subscriber that reports each committed callback as a dispatch, which notifies its workers."""

    def __init__(self, events: Events) -> None:
        self._events = events

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        callback = settlement.callback
        if callback is not None and state is RunState.DEAD_LETTERED:
            self._events.accepted([(callback, Accepted(run_id=callback.id, existing=False))])
