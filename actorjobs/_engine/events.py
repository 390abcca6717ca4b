"""React to committed changes in this process: wake workers, log failures, call subscribers."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from actorjobs._brokers.notifier import Notifier
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import WAITING
from actorjobs._model.run import (
    Accepted,
    Envelope,
    ErrorInfo,
    Observation,
    Run,
    RunState,
    parse_trace_id,
)
from actorjobs._store import after_transaction
from actorjobs._store.records import RunSummary, to_observation
from actorjobs._support.clock import Clock
from actorjobs._support.text import blank_unprintable
from actorjobs.errors import Cancel

logger = logging.getLogger("actorjobs.runtime")

MAX_MESSAGE_LENGTH = 300
"""Characters of an error's message in the log; the record has all of it."""

MOST_SHOWN = 1000
"""So many tracebacks are remembered, to log each of them once."""

TERMINAL_EVENTS = frozenset({"canceled", "dead_lettered", "expired", "deleted"})
"""The changes that finish a run without an attempt."""

Dispatched: TypeAlias = tuple[Envelope, Accepted]
"""A dispatch with its answer."""


class Subscriber:
    """An extension point that observes committed changes. Override the methods you need.

    The methods are called on the event loop, and must neither block nor raise.
    """

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool) -> None:
        """Handle dispatches that were committed together, by the caller if `in_tx`."""

    def started(self, claim: Claim) -> None:
        """An attempt began here."""

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        """An attempt ended. `state` is the run's state now, or None if another worker owned the run by then."""

    def changed(self, change: Observation) -> None:
        """An operator or the passing of time changed a run or a queue."""


class Events:
    """Announces committed changes. Call its methods on the event loop.

    Subscribers are called last, in the order in which they subscribed.
    """

    def __init__(self, *, clock: Clock, notifier: Notifier) -> None:
        self._clock = clock
        self._notifier = notifier
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls = defaultdict[str, list[Callable[..., None]]](list)
        self._logged = set[str]()
        """Tracebacks that are in the log."""

    def start(self) -> None:
        """Bind to the running event loop, which then reports commits made with `tx=`."""
        self._loop = asyncio.get_running_loop()

    def subscribe(self, *subscribers: Subscriber) -> None:
        """Call the methods that these subscribers override."""
        for one in subscribers:
            for name in ("accepted", "started", "settled", "changed"):
                if getattr(type(one), name) is not getattr(Subscriber, name):
                    self._calls[name].append(getattr(one, name))

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool = False) -> None:
        """Report committed dispatches, with one notification per queue and delay."""
        counts = defaultdict[tuple[str, float], int](int)
        for envelope, answer in dispatches:
            if not envelope.after and (answer.replaced or not answer.existing):
                delay = envelope.delay or 0.0
                if envelope.run_at is not None:  # by this host's clock: a notification may be early or late
                    delay = max(delay, (envelope.run_at - self._clock.now()).total_seconds())
                counts[envelope.queue, delay] += 1
        for (queue, delay), count in counts.items():
            self._notifier.notify(queue, count, delay)
        for call in self._calls["accepted"]:
            call(dispatches, in_tx=in_tx)

    def accepted_in(self, tx: Any, dispatches: Sequence[Dispatched]) -> None:
        """Report dispatches once the caller's transaction has committed."""
        self._after_commit(tx, partial(self.accepted, dispatches, in_tx=True))

    def due_in(self, tx: Any, queue: str) -> None:
        """A run of this queue is due once the caller has committed."""
        self._after_commit(tx, partial(self._notifier.notify, queue))

    def _after_commit(self, tx: Any, call: Callable[[], object]) -> None:
        """Schedule `call` on the event loop once `tx` commits, in whichever thread.

        Plain connections do not report commits, and the runtime may have closed by then.
        Workers find those runs by polling.
        """
        loop = self._loop
        if loop is None:
            return

        def on_loop(is_committed: bool) -> None:
            if is_committed:
                with suppress(RuntimeError):
                    loop.call_soon_threadsafe(call)

        after_transaction(tx, on_loop)

    def started(self, claim: Claim) -> None:
        """An attempt began here."""
        for call in self._calls["started"]:
            call(claim)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        """An attempt ended. `state` is the run's state now, or None if another worker owned the run by then."""
        claim = settlement.claim
        if settlement.error is not None and state is not None:
            _log_failure(settlement, settlement.error, state, self._logged)
        if state in WAITING:
            # The store may queue a run that the decision would have delayed.
            delay = 0.0 if state is RunState.QUEUED else settlement.decision.delay
            self._notifier.notify(claim.queue, delay=delay)
        for call in self._calls["settled"]:
            call(settlement, state)

    def changed(self, change: Observation) -> None:
        """An operator or the passing of time changed a run or a queue."""
        for call in self._calls["changed"]:
            call(change)

    def run_changed(self, event: str, run: Run | RunSummary, **detail: Any) -> None:
        """`event` is one of `Observation.event`. A detail of None is left out."""
        if isinstance(run, Run) and event in ("reopened", "rescheduled") and not run.is_blocked:
            self._notifier.notify(run.queue, delay=max((run.available_at - self._clock.now()).total_seconds(), 0.0))
        self.changed(to_observation(run, event, self._clock.now(), _given(detail)))

    def setting_changed(self, event: str, queue: str | None = None, **detail: Any) -> None:
        """Report an operator's change as an `Observation`, omitting details that are `None`."""
        self.changed(Observation(event=event, at=self._clock.now(), queue=queue, detail=_given(detail)))


def _given(detail: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in detail.items() if value is not None}


def _log_failure(settlement: Settlement, error: ErrorInfo, state: RunState, shown: set[str]) -> None:
    """A warning with the traceback for an error that is not in `shown`, for a dead letter and for a refused result;
    else an info."""
    claim = settlement.claim
    frames = "\n".join(line for line in error.stack.splitlines() if line.startswith(" "))
    is_new = frames not in shown and error.name != Cancel.__name__  # which the handler has meant
    is_serious = is_new or state in (RunState.DEAD_LETTERED, RunState.SUCCEEDED)
    level = logging.WARNING if is_serious else logging.INFO
    if not logger.isEnabledFor(level):
        return
    problem = f"{error.name}: {blank_unprintable(error.message[:MAX_MESSAGE_LENGTH])}"
    if state is RunState.SUCCEEDED:
        ending = f"succeeded, but its result cannot be kept: {problem}"
    else:
        ending = f"{settlement.outcome}: {problem}; the run is {state}"
    text = f"run {claim.run_id} ({claim.job}): attempt {claim.attempt} {ending}"
    fields = {
        "run_id": claim.run_id,
        "job": claim.job,
        "attempt": claim.attempt,
        "tenant": claim.tenant,
        "trace_id": settlement.trace_id or parse_trace_id(claim.traceparent),
        "span_id": settlement.span_id,
    }
    record = logger.makeRecord(logger.name, level, __file__, 0, text, (), None, extra=fields)
    if is_new:
        if len(shown) >= MOST_SHOWN:
            shown.clear()
        shown.add(frames)
        record.exc_text = error.stack.rstrip()
    logger.handle(record)
