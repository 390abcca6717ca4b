"""The lifecycle of an instance of the application's actor.

Each slot of a pool is a `PoolActor`, which takes one instance after another through these
steps:

1. **Start.** Create the instance, and call `on_start` for at most `start_timeout`. If any
   instance in the pool has failed a check, the start also includes a check. After a
   failure, back off and try a new instance. The first instance of a slot waits until
   every earlier instance with its index has stopped.
2. **Take a claim** from the mailbox. If the instance crashes first, go to step 5. A crash
   right after the start counts as a failed start.
3. **Check.** Call an overridden `is_alive`, unless the start has just done so. If the
   check fails, return the claim to the mailbox, where it waits for another instance, and
   go to step 5.
4. **Perform** the run, and repeat from step 2 unless there is a `RestartReason`.
5. **Stop.** Call `on_stop` for at most `STOP_TIMEOUT`, if `on_start` has returned. Then
   release the instance's thread or process, and repeat from step 1.

Retiring a slot interrupts steps 1 and 2, and canceling it also interrupts steps 3 and 4.
Nothing interrupts step 5.

The invariant is that no hook can cost the pool a slot or a claim. Hooks run in other tasks
(see `instance`), every wait for them has a timeout unless `start_timeout` is `None`, and
each failure is logged and kept as the pool's last error.

The timeouts use real time, because hooks do real I/O. Backoffs use the runtime's clock.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from functools import partial
from typing import TypeVar

from actorjobs._codec import clip
from actorjobs._engine.attempt import Slot
from actorjobs._engine.fetcher import Load
from actorjobs._engine.instance import CANCELED, Instance, InstanceError, InstanceFactory
from actorjobs._engine.mailbox import Mailbox, WaitingClaim
from actorjobs._model.actors import RestartReason
from actorjobs._model.claims import Claim
from actorjobs._model.retry import Exponential
from actorjobs._support.clock import Clock
from actorjobs._tasks import Background, Cancellation, ErrorLog, guard_cancellation

logger = logging.getLogger("actorjobs.worker")

T = TypeVar("T")

MAX_REASON_LENGTH = 500

FRESH_SECONDS = 1.0
"""The age below which a crash counts as a failed start, and the start's check is still valid."""

IS_ALIVE_TIMEOUT = 5.0
"""The timeout for `Actor.is_alive`, in seconds."""

STOP_TIMEOUT = 15.0
"""The timeout for `Actor.on_stop`, in seconds."""

START_BACKOFF = Exponential(0.1, cap=5)
"""The backoff between failed starts, and between repeated requests for a restart.

The cap is low because the service that the actor connects to may recover at any time.
"""

MAX_IMMEDIATE_RESTARTS = 5
RESTART_WINDOW_SECONDS = 30.0
"""The period in which `RestartActor` may replace a pool `MAX_IMMEDIATE_RESTARTS` times.

Further restarts back off. Runs that succeed in between make no difference, because they
do not reduce the load on the server.
"""

RESTART_LOOP = "Handlers keep raising RestartActor, so each restart is delayed."
EARLY_CRASH = InstanceError("The actor crashed right after on_start() returned.")
NOT_ALIVE = InstanceError("is_alive() returned a false value right after on_start() returned.")


class Restarts:
    """The restarts and errors of all instances in a pool."""

    def __init__(self, queue: str, kind: str, load: Load, clock: Clock) -> None:
        self.kind = kind
        """The name of the actor class."""
        self.counts = Counter[str]()
        self.last_error: str | None = None
        self.last_error_at: datetime | None = None
        self.has_started = False
        """Whether any instance has ever become ready."""
        self.has_failed_check = False
        """Whether any instance has ever failed a check, after which every start includes one.

        `on_start` can succeed during an outage, for example if its client connects lazily.
        """
        self.start_error = ErrorLog(
            logger,
            failed=f"Queue {queue}: an actor failed to start",
            recovered=f"Queue {queue}: an actor has started",
        )
        self._queue = queue
        self._load = load
        self._clock = clock
        self._requested_at: deque[float] = deque()

    def count_excess_requests(self) -> int:
        """Return the number of recent `RestartActor` errors that exceed the limit."""
        window_start = self._clock.monotonic() - RESTART_WINDOW_SECONDS
        while self._requested_at and self._requested_at[0] <= window_start:
            self._requested_at.popleft()
        return max(len(self._requested_at) - MAX_IMMEDIATE_RESTARTS, 0)

    @property
    def unavailable_reason(self) -> str | None:
        """The reason that the pool's actors cannot perform runs, or `None`."""
        if self._load.ready == 0 and self.start_error.last_error is not None:
            return clip(f"An actor failed to start: {self.start_error.last_error}", MAX_REASON_LENGTH)
        return RESTART_LOOP if self.count_excess_requests() else None

    def record_error(self, summary: str) -> None:
        self.last_error = clip(" ".join(summary.split()), MAX_REASON_LENGTH)
        self.last_error_at = self._clock.now()

    def record_request(self, claim: Claim) -> None:
        """Record that a run has replaced the pool by raising `RestartActor`."""
        # The message may quote the payload, so it stays with the run, where it can be encrypted and erased.
        self.record_error(f"Run {claim.run_id} ({claim.job}) raised RestartActor.")
        self._requested_at.append(self._clock.monotonic())
        if self.count_excess_requests() == 1:
            logger.error("Queue %s: %s", self._queue, RESTART_LOOP)


class Phase(Enum):
    """The state of a slot's current instance."""

    STARTING = auto()
    """The slot is waiting for its predecessors, for `on_start`, or for the check that follows it."""
    BACKING_OFF = auto()
    READY = auto()
    """The instance is waiting for a run or performing one."""
    CHECKING = auto()
    STOPPING = auto()


@dataclass(kw_only=True, eq=False, repr=False)
class PoolActor:
    """A task that takes runs from `mailbox` and performs them one at a time.

    If the queue has an application's actor, the task also supervises its instance.
    """

    name: str
    index: int
    mailbox: Mailbox
    perform: Callable[[WaitingClaim, Slot], Awaitable[None]]
    """A function that performs one run and returns when its handler has finished."""
    requeue: Callable[[WaitingClaim], None]
    """A callback for any claim that this actor cannot perform."""
    load: Load
    make: InstanceFactory | None
    isolated: bool
    predecessors: list[PoolActor]
    """The earlier actors with this index, which must stop before this one starts."""
    restarts: Restarts
    clock: Clock
    variables: Context | None = None
    """The context variables for the hooks of the application's actor."""

    def __post_init__(self) -> None:
        self.task = Background(name=self.name, work=self._work, context=self.variables)
        self.phase = Phase.READY if self.make is None else Phase.STARTING
        self.failed_starts = 0
        """The number of failed starts since an instance last proved usable."""
        self._restart_reason: RestartReason | None = None
        """The reason for replacing the current instance, which is counted when it stops."""

    @property
    def is_starting(self) -> bool:
        return self.phase in (Phase.STARTING, Phase.BACKING_OFF)

    @property
    def is_being_replaced(self) -> bool:
        """Whether neither this actor nor a predecessor has an instance that is ready."""
        return not any(actor.phase in (Phase.READY, Phase.CHECKING) for actor in (self, *self.predecessors))

    def cancel(self) -> None:
        """Cancel the current run and stop, without waiting."""
        if self.phase is Phase.STOPPING:
            self.task.retire()  # Do not interrupt the application's `on_stop`.
        else:
            self.task.cancel()

    def record_restart_request(self) -> None:
        """Count the instance as replaced by another's `RestartActor`, unless it is already stopping."""
        self._restart_reason = RestartReason.REQUESTED

    async def _work(self) -> None:
        if self.make is None:
            with self._count_as_ready():
                while True:
                    waiting = await self.task.idle(self.mailbox.get)
                    await self.perform(waiting, Slot(self.name, is_isolated=self.isolated))
        while True:
            await self._supervise(self.make)

    @contextmanager
    def _count_as_ready(self) -> Generator[None]:
        self.phase = Phase.READY
        self.restarts.has_started = True
        self.load.ready += 1
        self.load.changed.set()
        try:
            yield
        finally:
            self.load.ready -= 1

    async def _supervise(self, make: InstanceFactory) -> None:
        """Take one instance through its lifecycle."""
        self.phase = Phase.STARTING
        self._restart_reason = None
        # `retire` may interrupt a start, because a connection can be slow to open.
        instance = await self.task.idle(partial(self._create, make))
        if instance is None:
            return
        has_started = False
        try:
            has_started = await self.task.idle(partial(self._start, instance))
            needs_check = self.restarts.has_failed_check and instance.has_check
            if not has_started or (needs_check and not await self.task.idle(partial(self._check_start, instance))):
                return
            self.restarts.start_error.clear()
            with self._count_as_ready():
                await self._serve(instance, is_checked=needs_check)
        finally:
            await self._stop(instance, has_started=has_started)

    async def _create(self, make: InstanceFactory) -> Instance | None:
        """Create an instance once its predecessors have stopped and any backoff has passed."""
        while self.predecessors:
            await self.predecessors[-1].task.wait_stopped()
            self.predecessors.pop()
        setbacks = self.failed_starts or self.restarts.count_excess_requests()
        if setbacks:
            self.phase = Phase.BACKING_OFF
            await self.clock.sleep(START_BACKOFF.after(setbacks, random.random))
            self.phase = Phase.STARTING
        try:
            return await guard_cancellation(make(self.index))
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # A call to `exit()` in the constructor must not stop the worker.
            self._record_failed_start(InstanceError.from_error(error))
            return None

    async def _start(self, instance: Instance) -> bool:
        advice = f" Increase {self.restarts.kind}.start_timeout if it needs more time."
        failure = await self._wait(instance.start(), "on_start", instance.actor.start_timeout, advice)
        if failure is not None:
            self._record_failed_start(failure)
        return failure is None

    async def _check_start(self, instance: Instance) -> bool:
        """Return whether a new instance is alive, and otherwise record a failed start."""
        result = await self._wait(instance.check(), "is_alive", IS_ALIVE_TIMEOUT)
        if result is not True:
            self._record_failed_start(result or NOT_ALIVE)
        return result is True

    def _record_failed_start(self, failure: InstanceError) -> None:
        self.failed_starts += 1
        self.restarts.counts[RestartReason.START_FAILED] += 1
        self.restarts.record_error(failure.summary)
        self.restarts.start_error.record(failure.summary, failure.stack)

    async def _serve(self, instance: Instance, *, is_checked: bool) -> None:
        """Perform runs until the instance must be replaced."""
        slot = Slot(self.name, instance.actor, is_isolated=self.isolated, thread=instance.thread)
        started_at = self.clock.monotonic()
        waiting = await self._take_claim(instance, is_first=True)
        is_fresh = self.clock.monotonic() - started_at < FRESH_SECONDS
        if is_fresh and waiting is None:  # Without a backoff, this could repeat forever and perform no run.
            self._record_failed_start(EARLY_CRASH)
            return
        self.failed_starts = 0
        is_checked = is_checked and is_fresh
        while waiting is not None:
            reason = await self._check_and_perform(instance, waiting, slot, is_checked=is_checked)
            if reason is not None:
                self._restart_reason = reason
                return
            is_checked = False
            waiting = await self._take_claim(instance, is_first=False)
        self._restart_reason = RestartReason.CRASHED

    async def _take_claim(self, instance: Instance, *, is_first: bool) -> WaitingClaim | None:
        """Wait for a claim, or return `None` if the instance crashes first."""
        task = asyncio.current_task()
        assert task is not None
        interruption = Cancellation(task)
        instance.crashed.add_done_callback(interruption.request)
        try:
            waiting = await self.task.idle(partial(self.mailbox.get, for_new_instance=is_first))
        except asyncio.CancelledError:
            if not interruption.withdraw():
                raise
            return None
        finally:
            interruption.withdraw()
            instance.crashed.remove_done_callback(interruption.request)
        if instance.crashed.done():
            self.requeue(waiting)
            return None
        return waiting

    async def _check_and_perform(
        self, instance: Instance, waiting: WaitingClaim, slot: Slot, *, is_checked: bool
    ) -> RestartReason | None:
        """Perform or requeue a run, and return any reason to replace the instance."""
        try:
            reason = None if is_checked else await self._check(instance)
        except asyncio.CancelledError:
            self.requeue(waiting)
            raise
        if reason is not None:
            self.requeue(waiting)
            return reason
        await self.perform(waiting, slot)
        return _find_restart_reason(instance, slot)

    async def _check(self, instance: Instance) -> RestartReason | None:
        """Return the reason that the instance cannot perform a run, if there is one."""
        if instance.restart_reason is None and instance.has_check and not await self._is_alive(instance):
            self.restarts.has_failed_check = True
            return RestartReason.NOT_ALIVE
        return instance.restart_reason

    async def _is_alive(self, instance: Instance) -> bool:
        self.phase = Phase.CHECKING
        result = await self._wait(instance.check(), "is_alive", IS_ALIVE_TIMEOUT)
        self.phase = Phase.READY
        if isinstance(result, InstanceError):
            self._report(logging.WARNING, f"{self.restarts.kind}.is_alive() failed", result)
        elif not result:  # This is also how an actor asks to be recycled, so it is not an error.
            logger.info("Actor %s: %s.is_alive() returned a false value", self.name, self.restarts.kind)
        return result is True

    async def _stop(self, instance: Instance, *, has_started: bool) -> None:
        self.phase = Phase.STOPPING
        if self._restart_reason is not None:
            self.restarts.counts[self._restart_reason] += 1
        kind = self.restarts.kind
        if has_started:
            hook = "on_stop"
            event = f"{kind}.on_stop() failed"
        else:
            hook = "on_start"
            event = f"{kind} did not stop cleanly when its start was interrupted"
        if instance.crashed.done():
            event = f"{kind} crashed"
        try:
            failure = await self._wait(instance.stop(), hook, STOP_TIMEOUT)
        finally:
            await instance.close()
        if failure is not None:
            self._report(logging.ERROR, event, failure)

    async def _wait(
        self, call: asyncio.Future[T], hook: str, seconds: float | None, advice: str = ""
    ) -> T | InstanceError:
        """Return the outcome of a hook, or a failure if it takes longer than `seconds`."""
        await asyncio.wait({call}, timeout=seconds)
        if not call.done():
            expected = f"Expected {self.restarts.kind}.{hook}() to finish within {seconds:g} s"
            return InstanceError(f"TimeoutError: {expected}, but it was still running.{advice}")
        return CANCELED if call.cancelled() else call.result()

    def _report(self, level: int, event: str, failure: InstanceError) -> None:
        logger.log(level, "Actor %s: %s: %s%s", self.name, event, failure.summary, failure.stack)
        self.restarts.record_error(f"{event}: {failure.summary}")


def _find_restart_reason(instance: Instance, slot: Slot) -> RestartReason | None:
    """Return the reason to replace an instance after a run, if there is one."""
    if slot.restarts_pool:
        return RestartReason.REQUESTED
    if slot.needs_restart:
        return RestartReason.INTERRUPTED
    return instance.restart_reason
