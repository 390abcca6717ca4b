"""What follows when a run is accepted, starts or ends in this process: workers are notified, `run.result()` returns,
runs that waited for it start, it is counted and logged, and subscribers are told."""

from __future__ import annotations

import asyncio
import logging
import time
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, TypeAlias

from actorjobs._brokers.notifier import Notifier
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import (
    Accepted,
    Envelope,
    ErrorInfo,
    Observation,
    Outcome,
    Run,
    RunState,
    batch_id_of,
    trace_id_of,
)
from actorjobs._store import Store, when_over
from actorjobs._store.records import Counted, Mark, Released
from actorjobs._store.schema.tables import STEPS
from actorjobs._support.clock import Clock
from actorjobs._tasks import Background
from actorjobs.errors import Cancel, NoRuntime, StoreUnavailable

logger = logging.getLogger("actorjobs.runtime")

LONGEST_MESSAGE = 300
"""Characters of an error's message in the log; the record has all of it."""

MOST_SHOWN = 1000
"""So many tracebacks are remembered, to log each of them once."""

Dispatched: TypeAlias = tuple[Envelope, Accepted]
"""A dispatch with its answer."""

FIRST_POLL_SECONDS = 0.02
LAST_POLL_SECONDS = 0.25

REST_SECONDS = 0.05
"""The pause after a look for runs to release that found none: a worker under load must not look after each commit."""
REST_FACTOR = 10
LONGEST_REST_SECONDS = 0.25

_FAILURES = frozenset({Outcome.FAILED, Outcome.TIMED_OUT, Outcome.LOST})


class Subscriber:
    """Override what you want to know. Each method is called on the event loop, once the fact is on record. It must not
    block or raise."""

    def accepted(self, dispatches: Sequence[Dispatched]) -> None:
        """Dispatches were committed together. Not called for those in a transaction of the caller (`tx=`)."""

    def started(self, claim: Claim) -> None:
        """An attempt began here."""

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        """An attempt ended. `state` is the run's state now, or None if another worker owned the run by then."""

    def changed(self, change: Observation) -> None:
        """An operator or the passing of time changed a run or a queue."""


class Events:
    """Call its methods on the event loop, once the fact is on record. Subscribers are told last, in their order."""

    def __init__(self, *, store: Store, clock: Clock, notifier: Notifier) -> None:
        self._clock = clock
        self._notifier = notifier
        self._loop: asyncio.AbstractEventLoop | None = None
        self._calls = defaultdict[str, list[Callable[..., None]]](list)
        self._logged = set[str]()
        """Tracebacks that are in the log."""
        self.results = Results(store, clock)
        self.releases = Releases(store, clock, self)
        self.counts = AttemptCounts(store)

    def start(self) -> None:
        """Follow what happens in other processes too. Call `results.close()` and `releases.stop()` at the end."""
        self._loop = asyncio.get_running_loop()
        self.results.start()
        self.releases.start()

    def subscribe(self, *subscribers: Subscriber) -> None:
        """Call the methods that these subscribers override."""
        for one in subscribers:
            for name in ("accepted", "started", "settled", "changed"):
                if getattr(type(one), name) is not getattr(Subscriber, name):
                    self._calls[name].append(getattr(one, name))

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool = False) -> None:
        """Dispatches were committed together. Workers are notified once for each queue and delay. Subscribers are not
        told of those in a transaction of the caller (`in_tx`)."""
        counts = defaultdict[tuple[str, float], int](int)
        for envelope, answer in dispatches:
            if envelope.after:  # what it waits for may have ended before its row was there
                self.releases.look_after([after.id for after in envelope.after])
            elif answer.replaced or not answer.existing:
                delay = envelope.delay or 0.0
                if envelope.run_at is not None:  # by this host's clock: a notification may be early or late
                    delay = max(delay, (envelope.run_at - self._clock.now()).total_seconds())
                counts[envelope.queue, delay] += 1
        for (queue, delay), count in counts.items():
            self._notifier.notify(queue, count, delay)
        if not in_tx:
            for call in self._calls["accepted"]:
                call(dispatches)

    def accepted_in(self, tx: Any, dispatches: Sequence[Dispatched]) -> None:
        """The same once the caller has committed."""
        self._after_commit(tx, partial(self.accepted, dispatches, in_tx=True))

    def due_in(self, tx: Any, queue: str) -> None:
        """A run of this queue is due once the caller has committed."""
        self._after_commit(tx, partial(self._notifier.notify, queue))

    def _after_commit(self, tx: Any, call: Callable[[], object]) -> None:
        """In whatever thread that happens. Workers find by polling what nobody tells them: plain connections do not say
        that they have committed, and the runtime may be closed by then."""
        loop = self._loop
        if loop is None:
            return

        def on_loop(is_committed: bool) -> None:
            if is_committed:
                with suppress(RuntimeError):
                    loop.call_soon_threadsafe(call)

        when_over(tx, on_loop)

    def started(self, claim: Claim) -> None:
        """An attempt began here."""
        for call in self._calls["started"]:
            call(claim)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        """An attempt ended. `state` is the run's state now, or None if another worker owned the run by then."""
        claim = settlement.claim
        if settlement.error is not None and state is not None:
            _log_failure(settlement, settlement.error, state, self._logged)
        if state in TERMINAL:
            self.results.over(claim.run_id)
            self.releases.over(claim.run_id, claim.batch)
        elif state in WAITING:
            is_due = state is RunState.QUEUED  # perhaps because a message came while the run fell asleep
            self._notifier.notify(claim.queue, delay=0.0 if is_due else settlement.decision.delay)
        if state is not None:
            self.counts.add(settlement, state)
        for call in self._calls["settled"]:
            call(settlement, state)

    def changed(self, change: Observation) -> None:
        """An operator or the passing of time changed a run or a queue."""
        if change.run_id is not None and change.event in ("canceled", "expired", "deleted"):
            self.results.over(change.run_id)
            self.releases.over(change.run_id, change.batch)
        for call in self._calls["changed"]:
            call(change)

    def run_changed(self, event: str, run: Run | Mark, **detail: Any) -> None:
        """`event` is one of `Observation.event`. A detail of None is left out."""
        if isinstance(run, Run) and event in ("reopened", "rescheduled") and not run.waits_for_others:
            self._notifier.notify(run.queue, delay=max((run.available_at - self._clock.now()).total_seconds(), 0.0))
        self.changed(
            Observation(
                event=event,
                at=self._clock.now(),
                run_id=run.id if isinstance(run, Run) else run.run_id,
                job=run.job,
                queue=run.queue,
                tenant=run.tenant,
                batch=run.batch,
                state=run.state,
                attempt=run.attempt,
                detail=_given(detail),
            )
        )

    def queue_changed(self, event: str, queue: str, **detail: Any) -> None:
        """`event` is one of `Observation.event`. A detail of None is left out."""
        self.changed(Observation(event=event, at=self._clock.now(), queue=queue, detail=_given(detail)))

    def limit_changed(self, key: str, rule: str, reason: str | None) -> None:
        detail = _given({"key": key, "rule": rule, "reason": reason})
        self.changed(Observation(event="limit_changed", at=self._clock.now(), detail=detail))

    def released(self, released: Released) -> bool:
        """Runs that have waited for others may start, or were canceled with them. False if there were none."""
        for queue, count in released.queues.items():
            self._notifier.notify(queue, count)
        for mark in released.canceled:
            self.run_changed("canceled", mark)
        if released.called:
            self.accepted([(one, Accepted(run_id=one.id, existing=False)) for one in released.called])
        if released.ended:
            self.releases.look_after(released.ended, released.batches)
        return released != Released()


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
    problem = f"{error.name}: {_one_line(error.message)}"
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
        "trace_id": settlement.trace_id or trace_id_of(claim.traceparent),
        "span_id": settlement.span_id,
    }
    record = logger.makeRecord(logger.name, level, __file__, 0, text, (), None, extra=fields)
    if is_new:
        if len(shown) >= MOST_SHOWN:
            shown.clear()
        shown.add(frames)
        record.exc_text = error.stack.rstrip()
    logger.handle(record)


def _one_line(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text[:LONGEST_MESSAGE])


class Results:
    """Callers in this process that wait for the end of a run. For runs that end here no query is needed. One query asks
    for all others."""

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._waiting: dict[str, set[asyncio.Future[None]]] = {}
        self._is_needed = asyncio.Event()
        self._is_closed = False
        self._polling = Background(name="actorjobs-results", work=self._poll)

    def over(self, run_id: str) -> None:
        """The run has ended, or was deleted: reading it then raises `RunNotFound`."""
        for future in self._waiting.pop(run_id, ()):
            if not future.done():
                future.set_result(None)

    async def until_over(self, run_id: str, timeout: float | None) -> bool:
        """Wait until the run is over, or cannot go on because it waits for one that has failed. False after `timeout`
        seconds, by the runtime's clock or in real time.
        `NoRuntime` if the runtime was closed."""
        if self._is_closed:
            raise _closed()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        waiting = self._waiting.setdefault(run_id, set())
        waiting.add(future)
        self._is_needed.set()
        timers = [] if timeout is None else [self._clock.call_later(timeout, future.cancel)]
        if timeout is not None and self._clock.is_virtual:  # which stands still unless somebody moves it
            timers.append(loop.call_later(timeout, future.cancel))
        try:
            await asyncio.wait({future})
            if not future.cancelled():
                future.result()  # raises if the runtime was closed
            return not future.cancelled()
        finally:
            for timer in timers:
                timer.cancel()
            waiting.discard(future)
            if not waiting and self._waiting.get(run_id) is waiting:
                del self._waiting[run_id]

    def start(self) -> None:
        self._polling.start()

    async def close(self) -> None:
        """End all waiting with an error."""
        self._is_closed = True
        await self._polling.stop()
        for future in [future for waiting in self._waiting.values() for future in waiting]:
            if not future.done():
                future.set_exception(_closed())

    async def _poll(self) -> None:
        """Ask for the runs that end in other processes."""
        while True:
            await self._is_needed.wait()
            pause = FIRST_POLL_SECONDS
            while self._waiting:
                # real time even under a virtual clock, because other processes are polled
                await asyncio.sleep(pause)
                pause = min(pause * 1.5, LAST_POLL_SECONDS)
                with suppress(StoreUnavailable):
                    asked = list(self._waiting)
                    states = await self._store.runs.states(asked)
                    waiting = [run_id for run_id in asked if states.get(run_id) is RunState.SCHEDULED]
                    stopped = await self._store.waits.stopped(waiting) if waiting else ()
                    for run_id in asked:
                        if states.get(run_id) in (None, *TERMINAL) or run_id in stopped:
                            self.over(run_id)
            self._is_needed.clear()


def _closed() -> NoRuntime:
    return NoRuntime("the runtime was closed while somebody waited for a run: the run is kept, and its result too")


class Releases:
    """Lets runs start that have waited for what ends in this process.

    It looks for them after the commit of the ends, for all runs that have ended since the last look. The next sweep
    finds what it misses, because the process dies or the store does not answer.
    """

    def __init__(self, store: Store, clock: Clock, events: Events) -> None:
        self._store = store
        self._clock = clock
        self._events = events
        self._run_ids: list[str] = []
        self._batch_ids: set[str] = set()
        """Batches in which a run has ended."""
        self._has_news = asyncio.Event()
        self._is_looking = False
        self._background = Background(name="actorjobs-releases", work=self._work)

    @property
    def is_idle(self) -> bool:
        return not (self._run_ids or self._batch_ids or self._is_looking)

    def over(self, run_id: str, batch: str | None) -> None:
        """A run has ended. `batch` is the one it was in."""
        self._run_ids.append(run_id)
        if batch is not None:
            self._batch_ids.add(batch_id_of(batch))
        self._has_news.set()

    def look_after(self, run_ids: Sequence[str] = (), batch_ids: Sequence[str] = ()) -> None:
        """These runs and batches may be over already."""
        self._run_ids += run_ids
        self._batch_ids.update(batch_ids)
        self._has_news.set()

    async def _work(self) -> None:
        while True:
            await self._background.idle(self._has_news.wait)
            self._has_news.clear()
            began = time.monotonic()
            has_released, took = await self._look(), time.monotonic() - began
            if not self._clock.is_virtual:
                pause = took if has_released else max(REST_SECONDS, min(REST_FACTOR * took, LONGEST_REST_SECONDS))
                await self._background.idle(partial(asyncio.sleep, pause))

    async def _look(self) -> bool:
        """Whether runs were released."""
        run_ids, batch_ids = self._run_ids, self._batch_ids
        self._run_ids, self._batch_ids = [], set()
        self._is_looking = True
        try:
            released = await self._store.waits.release(run_ids, batch_ids)
        except StoreUnavailable:
            return False
        finally:
            self._is_looking = False
        if released.has_more:
            self.look_after(run_ids, [*batch_ids])
        elif released.untold and self._background.is_running:  # the last look leaves them to a sweep
            self.look_after(released.untold)
        return released != Released() and self._events.released(released)

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        """Look for the last time."""
        self._background.retire()
        await self._background.ended()
        while not self.is_idle:
            await self._look()


class AttemptCounts:
    """Counts the attempts that end in this process, for the record of the whole fleet. Workers write them every ten
    seconds. What a process has not written when it dies is not counted."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._counted: dict[tuple[str, str], Counted] = {}

    def add(self, settlement: Settlement, state: RunState) -> None:
        has_succeeded = settlement.outcome is Outcome.SUCCEEDED
        if not (has_succeeded or settlement.outcome in _FAILURES):
            return
        key = (settlement.claim.queue, settlement.claim.job)
        counted = self._counted.get(key)
        if counted is None:
            counted = self._counted[key] = Counted(within=[0] * (len(STEPS) + 1))
        if has_succeeded:
            counted.succeeded += 1
        else:
            counted.failed += 1
            counted.dead_lettered += state is RunState.DEAD_LETTERED
        if settlement.seconds is not None:
            counted.within[bisect_left(STEPS, settlement.seconds)] += 1

    async def write(self) -> None:
        """Write what was counted. If that fails, the counts are lost: it may have been written after all."""
        counted, self._counted = self._counted, {}
        if counted:
            await self._store.statistics.add(counted)
