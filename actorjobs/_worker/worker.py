"""What a process that performs runs consists of, in the order in which it starts.

    heartbeat · notifications · sweeps, control · pools        (stopped in reverse)

A part that crashes is started again alone. A lost connection is no crash: the part that needs it connects again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeAlias

from actorjobs._brokers.notifier import Listener
from actorjobs._engine.executor import CANCEL_GRACE_SECONDS, Executor
from actorjobs._engine.fetcher import ClaimDue, PoisonCandidates
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Core
from actorjobs._jobs import Queue
from actorjobs._model.cron import zone_data_version
from actorjobs._model.run import CancelReason, RunState
from actorjobs._store.records import Serves
from actorjobs._support.clock import Timer
from actorjobs._support.version import installed_release
from actorjobs._tasks import Periodic, start_task
from actorjobs._worker.heartbeat import Blame, Heartbeat, OpenStore, begin_lease
from actorjobs._worker.lease import ABANDON_AFTER_SECONDS, BEAT_SECONDS, CANCEL_AFTER_SECONDS, Lease
from actorjobs._worker.maintenance.stuck_handlers import SlotWatch
from actorjobs._worker.maintenance.sweeps import (
    BACKLOG_SECONDS,
    BacklogRecord,
    Reconciler,
    Sweep,
    expire,
    purge,
    rescue,
    sweep_waits,
)
from actorjobs._worker.maintenance.unknown_jobs import UnknownJobs
from actorjobs._worker.subprocesses import ask_programs_to_end
from actorjobs.errors import StoreUnavailable

logger = logging.getLogger("actorjobs.worker")

EXPIRY_SECONDS = 1.0
WAITS_SECONDS = 1.0
RETENTION_SECONDS = 300.0
RESCUE_SECONDS = 2.0
GUARD_SECONDS = 0.5
CONTROL_SECONDS = 0.9
BUSY_CONTROL_SECONDS = 0.5
SCHEDULES_SECONDS = 1.0
SLOTS_SECONDS = 5.0
UNKNOWN_JOBS_SECONDS = 10.0
WRITE_SECONDS = 10.0
ANYWAY_SECONDS = 60.0

Sweeping: TypeAlias = Callable[[], Coroutine[Any, Any, bool | float | None]]


class Worker:
    """Everything that performs runs in this process."""

    def __init__(
        self,
        core: Core,
        *,
        open_store: OpenStore,
        claim_due: ClaimDue,
        executor: Executor,
        queues: Mapping[str, Queue],
        jobs: Mapping[str, int],
        count_losses: bool,
        keep: Mapping[RunState, float | None],
        problems: Callable[[], Mapping[str, str]],
        exits_when_stuck: bool,
        blame: Blame,
        tick: Callable[[], Coroutine[Any, Any, bool | float | None]],
        schedules: Sequence[str],
        release: str,
        unserved: Mapping[str, str],
        sweeps: Sequence[Sweep],
    ) -> None:
        """`jobs` maps each known job to its newest version, `schedules` are those that the application declares.
        `release` and `unserved`: see `Serves`. `problems()` names what fails in the writing of results and in the
        notifier. `tick()` makes the runs of schedules that are due; True if there may be more, else the seconds until
        the next tick. `sweeps` are further functions to call periodically."""
        self._core = core
        self._store = core.store
        self._clock = clock = core.clock
        self._executor = executor
        self._problems = problems
        self.lease = lease = Lease(clock=clock)
        self._is_own_process = exits_when_stuck
        self._is_overdue = False
        self._tick = tick
        self._next_tick: Timer | None = None
        self._told: tuple[str, Serves] | None = None
        self._sweeps: Collection[str] | None = None
        """Those that have something to do, if that is known."""
        registry = core.registry
        self._serves = Serves(  # what stays the same
            jobs=jobs,
            unserved=unserved,
            measures=bool(sweeps),
            schedules=tuple(schedules),
            release=release,
            time_zones=zone_data_version(),
            version=installed_release(),
            connections=core.store.busy_connections,
            hidden={name: sorted(job.hidden_fields) for name, job in registry.jobs.items() if job.hidden_fields},
            titles={name: job.title for name, job in registry.jobs.items() if job.title},
            shows={name: job.shows for name, job in registry.jobs.items() if job.shows},
            limits={key: rule.to_json() for key, rule in registry.lanes.declared.items()},
        )
        candidates = PoisonCandidates(claim_due=claim_due, wake=core.notifier.wake)
        self.pools = [
            Pool(
                core,
                name=name,
                options=queue,
                jobs=jobs,
                executor=executor,
                claim_due=claim_due,
                candidates=candidates,
                owner=lambda: lease.claiming_owner,
            )
            for name, queue in sorted(queues.items())
        ]
        self._started = AsyncExitStack()
        """Stops what has started, in reverse order."""
        self._heartbeat: Heartbeat | None = None
        self._expire = partial(expire, core)
        self._purge = partial(purge, core, lease, keep)
        self._sweep_waits = partial(sweep_waits, core, lease)
        self._purged_at = clock.monotonic()
        self._backlog = BacklogRecord(core, lease)
        self.duties: list[Periodic] = []
        if not clock.is_virtual:  # else see `catch_up`
            self._heartbeat = Heartbeat(
                lease=lease,
                open_store=open_store,
                clock=clock,
                on_lost=self._lost,
                blame=blame,
                exits_when_stuck=exits_when_stuck,
                shared=core.store if core.store.has_autocommit else None,
            )
            control = self._every("control", CONTROL_SECONDS, self._control)
            core.notifier.listener = Listener(
                owner=lambda: lease.owner, has_room=self._has_room, look_now=control.hurry
            )
            slots = SlotWatch(core, pools=self.pools, running=executor.running)
            unknown = UnknownJobs(core, pools=self.pools)
            reconcile = partial(self._reconcile, Reconciler(core, lease))
            take_back = partial(self._rescue, count_losses=count_losses)
            self.duties = [
                *(self._every(sweep.name, sweep.seconds, sweep.fn) for sweep in sweeps),
                self._every("lease guard", GUARD_SECONDS, self._guard_lease),
                self._every("reconcile", BEAT_SECONDS, reconcile),
                self._every("rescue", RESCUE_SECONDS, take_back),
                self._every("expiry", EXPIRY_SECONDS, self._if_due("expiry", self._expire)),
                self._every("waits", WAITS_SECONDS, self._if_due("waits", self._sweep_waits)),
                self._every("retention", RETENTION_SECONDS, self._purge),
                control,
                self._every("schedules", SCHEDULES_SECONDS, self._if_due("schedules", self._tick)),
                self._every("slots", SLOTS_SECONDS, slots.look),
                self._every("statistics", WRITE_SECONDS, core.events.counts.write),
                self._every("waiting runs", BACKLOG_SECONDS, self._backlog.write),
                self._every("check for unknown jobs", UNKNOWN_JOBS_SECONDS, unknown.look),
            ]

    def _every(self, name: str, seconds: float, fn: Callable[[], Coroutine[Any, Any, bool | float | None]]) -> Periodic:
        return Periodic(name=name, fn=fn, interval=seconds, clock=self._clock, random=self._core.random)

    def _has_room(self, queue: str) -> bool:
        [pool] = (one for one in self.pools if one.queue == queue)
        return pool.fetcher.is_running and pool.hold is None and not pool.load.is_full

    def _if_due(self, sweep: str, fn: Sweeping) -> Sweeping:
        """Wrap `fn` so that only the few workers that watch for all call it. They call it when their last look has
        found work for this sweep, and otherwise after `ANYWAY_SECONDS`."""
        called_at = -math.inf

        async def call() -> bool | float | None:
            nonlocal called_at
            if not self.lease.watches:
                return None
            now = self._clock.monotonic()
            if self._sweeps is not None and sweep not in self._sweeps and now - called_at < ANYWAY_SECONDS:
                return None
            called_at = now
            return await fn()

        return call

    async def catch_up(self, on_tick: Callable[[], None]) -> None:
        """Under a virtual clock: do what is due at this moment. Calling it every second would cost hours of steps.
        `on_tick` is called when the next tick of a schedule is due."""
        await self._control()
        while (seconds := await self._tick()) is True:
            pass
        if self._next_tick is not None:
            self._next_tick.cancel()
        self._next_tick = None if seconds is None else self._clock.call_later(seconds, on_tick)
        for sweep in (self._expire, self._sweep_waits):
            while await sweep():
                pass
        if self._clock.monotonic() - self._purged_at >= RETENTION_SECONDS:
            self._purged_at = self._clock.monotonic()
            while await self._purge():
                pass
        await self._backlog.write()
        # A claim skips runs that another transaction has locked, as for a message, and here no poll finds them later.
        self._core.notifier.wake()

    @property
    def failing(self) -> dict[str, str]:
        """Why queues are not served: their actors keep failing."""
        return {pool.queue: pool.hold for pool in self.pools if pool.is_failing and pool.hold is not None}

    @property
    def problems(self) -> dict[str, str]:
        """What fails at present, by part, except for the queues."""
        found = {duty.name: duty.problem for duty in self.duties if duty.problem is not None}
        if self._heartbeat is not None and self._heartbeat.problem is not None:
            found["heartbeat"] = self._heartbeat.problem
        return {**found, **self._problems()}

    @property
    def holds(self) -> dict[str, str]:
        """Why queues are not served at present."""
        return {pool.queue: pool.hold for pool in self.pools if pool.hold is not None}

    @property
    def health(self) -> dict[str, str]:
        """What is wrong, by part. Empty when all is well."""
        wrong = self.problems | {f"queue {queue}": why for queue, why in self.holds.items()}
        if self.lease.claiming_owner is None:
            wrong["lease"] = f"not renewed for {self.lease.age:.0f} s: the store does not answer"
        return wrong

    @property
    def is_on_duty(self) -> bool:
        """True while a periodic function is running."""
        return any(duty.is_calling for duty in self.duties)

    async def start(self) -> None:
        if self._clock.is_virtual:
            await begin_lease(self._store, self.lease)
        await self._store.queues.declare([pool.queue for pool in self.pools])
        self._core.registry.lanes.settings = {one.key: one.rule for one in await self._store.limits.settings()}
        async with AsyncExitStack() as started:
            await self._start_parts(started)
            self._started = started.pop_all()
        await self._tell()

    async def _start_parts(self, started: AsyncExitStack) -> None:
        """Start each part. `started` stops them in reverse order, even if one of them fails to stop."""
        if self._heartbeat is not None:
            await self._heartbeat.start()
            started.push_async_callback(self._heartbeat.stop)
        started.push_async_callback(self._write_last_counts)
        await self._core.notifier.listen([pool.queue for pool in self.pools])
        started.push_async_callback(self._core.notifier.stop_listening)
        parts: list[Periodic | Pool] = [*self.duties, *self.pools]
        for part in parts:
            part.start()
            started.push_async_callback(part.stop)

    async def _write_last_counts(self) -> None:
        with suppress(StoreUnavailable):
            await self._core.events.counts.write()

    async def _control(self) -> float | None:
        """Apply what operators want, and wake the pools whose queues have work. It is read again and again, so a lost
        signal does no harm."""
        notifier, for_all = self._core.notifier, self.lease.watches and self._store.has_notifications
        may_have_runs = self._executor.running or self._sweeps is None or "reconcile" in self._sweeps
        if not (self.lease.watches or may_have_runs) and notifier.rests():
            await self._tell()
            return None
        self._sweeps = None  # all are called again if this fails
        try:
            owner = self.lease.owner
            look = await self._store.queues.look(owner or "", None if for_all else [pool.queue for pool in self.pools])
            self._sweeps = look.sweeps
            if look.is_dead and owner is not None and owner == self.lease.owner:
                self.lease.end()
                self._lost(owner)
            for pool in self.pools:
                pool.follow(look.queues.get(pool.queue))
            if look.limits != self._core.registry.lanes.settings:
                self._core.registry.lanes.settings = look.limits
                for queue in look.limited:
                    notifier.wake(queue)
            for run_id in look.cancel:
                self._executor.cancel(run_id, CancelReason.CANCELED)
            notifier.looked(look, for_all=for_all)
        except Exception:
            notifier.wake()  # so that each pool asks by itself
            raise
        finally:
            await self._tell()  # `actorjobs doctor` shows that this failed
        return BUSY_CONTROL_SECONDS if self._executor.running else None

    async def _tell(self) -> None:
        """Write what this worker serves to the store when it has changed."""
        queues = {pool.queue: pool.load.concurrency for pool in self.pools}
        serves = replace(self._serves, queues=queues, holds=self.holds, problems=self.problems)
        owner = self.lease.owner
        if owner is not None and self._told != (owner, serves):
            await self._store.workers.serve(owner, serves)
            self._told = (owner, serves)

    async def stop(self, *, grace: float, hurry: asyncio.Event) -> None:
        """Claim nothing more, let handlers finish for `grace` seconds or until `hurry`, then cancel them and hand their
        runs back."""
        try:
            await asyncio.gather(*(pool.fetcher.stop() for pool in self.pools))
            await self._all_idle(grace, hurry)
            if any(pool.load.busy for pool in self.pools):  # if not, only the store is slow
                logger.info("canceling %d runs that are still at work", len(self._executor.running))
                self._cancel_all(CancelReason.SHUTDOWN)
                await self._all_idle(CANCEL_GRACE_SECONDS, hurry)
        finally:  # also when `stop` itself is canceled
            self._cancel_all(CancelReason.SHUTDOWN)
            self._executor.abandon_all(CancelReason.SHUTDOWN)
            if self._is_own_process:
                ask_programs_to_end()  # before others take their runs
            try:
                await self._all_idle(CANCEL_GRACE_SECONDS, asyncio.Event())
            finally:
                await self._started.aclose()
        if self._clock.is_virtual and (owner := self.lease.owner) is not None:
            self.lease.end()
            await self._store.workers.leave(owner)

    async def _all_idle(self, seconds: float, hurry: asyncio.Event) -> None:
        """Return when no pool has a run in hand, after so many seconds, or when `hurry` is set."""
        timed_out = asyncio.Event()
        timer = self._clock.call_later(seconds, timed_out.set)
        ends: list[asyncio.Future[Any]] = [
            asyncio.gather(*(pool.idle() for pool in self.pools)),
            start_task(timed_out.wait()),
            start_task(hurry.wait()),
        ]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
            for end in ends:
                end.cancel()
                with suppress(asyncio.CancelledError):
                    await end

    async def _rescue(self, *, count_losses: bool) -> bool:
        lease, is_alone = self.lease, self._sweeps is not None and "rescue" not in self._sweeps
        if is_alone and lease.watches and not lease.may_have_lost({lease.owner or ""}):
            return False
        return await rescue(self._core, lease, count_losses=count_losses)

    async def _reconcile(self, reconciler: Reconciler) -> None:
        if self._executor.running or self._sweeps is None or "reconcile" in self._sweeps:
            await reconciler.reconcile(self._performed, self._lost_run)

    def _performed(self) -> dict[str, int]:
        return {run_id: attempt.claim.attempt for run_id, attempt in self._executor.running.items()}

    def _lost_run(self, run_id: str) -> None:
        self._executor.cancel(run_id, CancelReason.LOST)

    def _lost(self, owner: str) -> None:
        logger.error("worker %s was declared dead: its runs are canceled, it goes on under a new id", owner)
        for run_id, attempt in list(self._executor.running.items()):
            if attempt.claim.owner == owner:
                self._lost_run(run_id)

    def _cancel_all(self, reason: CancelReason) -> None:
        """Cancel all handlers and hand back the runs that were not begun."""
        for pool in self.pools:
            pool.hand_back()
        self._executor.cancel_all(reason)

    async def _guard_lease(self) -> None:
        """Give up work that other workers may already have taken over."""
        age = self.lease.overdue()
        was_overdue, self._is_overdue = self._is_overdue, age >= CANCEL_AFTER_SECONDS
        if self._is_overdue and self._executor.running:
            if not was_overdue:
                logger.error("the lease could not be renewed for %.1f s: running work is canceled", age)
            self._cancel_all(CancelReason.LOST)
        if age >= ABANDON_AFTER_SECONDS:
            self.lease.give_up()
            self._executor.abandon_all(CancelReason.LOST)
