"""A pool serves one queue: a fetcher claims runs for its free actors, and each actor performs one run at a time."""

from __future__ import annotations

import asyncio
import itertools
import logging
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from actorjobs._codec import clip
from actorjobs._engine.actor_start import ActorStarter
from actorjobs._engine.attempt import Slot, SlotLoan
from actorjobs._engine.executor import Executor
from actorjobs._engine.extensions import ClaimStrategy
from actorjobs._engine.fetcher import SLOW_SECONDS, ClaimDue, Fetcher, Load, PoisonCandidates
from actorjobs._engine.framework_hooks import call_with_hooks
from actorjobs._engine.services import Services
from actorjobs._jobs.options.queue import Actor, Queue
from actorjobs._model.claims import Claim, Settlement, release_claim
from actorjobs._model.retry import Exponential
from actorjobs._model.run import RunState
from actorjobs._store.records import QueueInfo
from actorjobs._support.clock import Clock, Timer
from actorjobs._tasks import Background, ErrorLog, uncanceled

logger = logging.getLogger("actorjobs.worker")

LONGEST_HOLD = 500

PREFETCH_SECONDS = 1.0
"""If no actor takes a run for one to two seconds, the runs before it have become slow. Then it is handed back for other
workers."""

MOST_FAILED_STARTS = 5
"""After more failed starts of an actor in a row, the queue counts as failing."""

IDLE_SECONDS = 1.0
"""The application's own actor is asked whether it is alive only after a longer pause between two runs. So a new actor
always performs at least one run."""

ALIVE_SECONDS = 5.0
"""How long its answer may take."""

START_AGAIN = Exponential(0.1, cap=5)
"""The pauses after failed starts. They stay short, because what the actor connects to may be back at any moment."""

MakeOwn = Callable[[], Actor]
"""Makes the application's own actor."""

Perform = Callable[[Claim, Slot], Awaitable[None]]
"""Performs one run until its handler has ended."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolStatistics:
    """The present state of a pool."""

    queue: str
    concurrency: int
    busy: int
    settling: int
    """Runs whose handler has ended, but whose result is not on record yet."""
    mailbox: int
    """Claimed runs that wait for an actor. `busy` includes them."""
    performed: int
    failed: int
    """Of these, attempts that ended with an error."""
    is_paused: bool
    unavailable_reason: str | None
    """Why the pool performs nothing."""


class PoolActor:
    """A task that takes runs from `claims` and performs one after the other. It keeps the application's own actor in
    between."""

    def __init__(
        self,
        *,
        name: str,
        claims: asyncio.Queue[Claim],
        perform: Perform,
        release: Callable[[Claim], None],
        load: Load,
        make: MakeOwn | None,
        start_error: ErrorLog,
        clock: Clock,
    ) -> None:
        """`release` takes a run that this actor cannot perform. `start_error` is shared by the actors of a pool."""
        self.name = name
        self._claims = claims
        self._perform = perform
        self._put_back = release
        self._load = load
        self._make = make
        self._start_problem = start_error
        self._clock = clock
        self._background = Background(name=name, work=self._work)
        self._is_stopping_own = False
        self._starter = ActorStarter()
        self.is_starting = False
        self.failed_starts = 0
        """Failed starts of the application's own actor since the last successful one."""

    @property
    def is_running(self) -> bool:
        return self._background.is_running

    def start(self) -> None:
        self._background.start()

    def retire(self) -> None:
        """End after the present run. Does not wait for that."""
        self._background.retire()

    def cancel(self) -> None:
        """Cancel the present run and end. Does not wait for that."""
        if self._is_stopping_own:
            self._background.retire()  # do not interrupt the application's `on_stop`
        else:
            self._background.cancel()

    async def ended(self) -> None:
        """Wait for its end."""
        await self._background.ended()

    async def _work(self) -> None:
        while True:
            # `retire` may interrupt a start, because a connection can take long to open.
            own = None if self._make is None else await self._background.idle(partial(self._own_started, self._make))
            slot = Slot(self.name, own)
            self._load.ready += 1
            self._load.changed.set()
            try:
                while not slot.needs_restart:
                    free_since = self._clock.monotonic()
                    claim = await self._background.idle(self._claims.get)
                    was_idle = self._clock.monotonic() - free_since >= IDLE_SECONDS
                    if own is not None and was_idle and not await self._is_alive(own, claim):
                        break
                    await self._perform(claim, slot)
            finally:
                self._load.ready -= 1
                if own is not None:
                    await self._stop_own(own)

    async def _is_alive(self, own: Actor, claim: Claim) -> bool:
        """Whether the application's own actor is there for this run. If not, another one gets the run."""
        is_alive = False
        try:
            async with asyncio.timeout(ALIVE_SECONDS):
                is_alive = await uncanceled(own.is_alive())
        except asyncio.CancelledError:
            raise
        except BaseException:  # such as that of a ping
            logger.debug("%s: is_alive of %s failed", self.name, type(own).__name__, exc_info=True)
        finally:
            if not is_alive:
                self._put_back(claim)
        return is_alive

    async def _own_started(self, make: MakeOwn) -> Actor:
        """A new, started instance. Tries until one starts."""
        self.is_starting = True
        while True:
            try:
                own = await uncanceled(self._starter.start(make()))
            except asyncio.CancelledError:
                raise
            except BaseException as error:  # `exit()` in the application's code must not end the worker
                self.failed_starts += 1
                self._start_problem.record(error)
            else:
                self.failed_starts = 0
                self.is_starting = False
                self._start_problem.clear()
                return own
            await self._starter.wait_for_threads()
            await self._clock.sleep(START_AGAIN.after(self.failed_starts, random.random))

    async def _stop_own(self, own: Actor) -> None:
        self._is_stopping_own = True
        try:
            await uncanceled(call_with_hooks(own.on_stop))
        except asyncio.CancelledError:
            raise
        except BaseException:
            logger.exception("%s: on_stop of %s failed", self.name, type(own).__name__)
        finally:
            self._is_stopping_own = False


class Pool:
    """The actors of one queue and their fetcher."""

    def __init__(
        self,
        core: Services,
        *,
        name: str,
        options: Queue,
        jobs: Mapping[str, int],
        executor: Executor,
        app: Any,
        strategy: ClaimStrategy,
        claim_due: ClaimDue,
        candidates: PoisonCandidates,
        owner: Callable[[], str | None],
    ) -> None:
        """`name` is that of the queue."""
        self.queue = name
        self._app = app
        self._strategy = strategy
        self.load = Load(options.concurrency)
        self._default_concurrency = options.concurrency
        self._executor = executor
        self._clock = core.clock
        self._actor = options.actor
        self._candidates = candidates
        self.fetcher = Fetcher(
            core,
            queue=name,
            jobs=jobs,
            load=self.load,
            start_runs=self._start_runs,
            strategy=strategy,
            claim_due=claim_due,
            candidates=candidates,
            owner=owner,
        )
        self._claims = asyncio.Queue[Claim]()
        self._claims_timer: Timer | None = None
        self._begun = 0
        """Runs that an actor has taken."""
        self._start_problem = ErrorLog(
            logger, failed=f"queue {name}: an actor cannot start", recovered=f"queue {name}: an actor has started"
        )
        self._numbers = itertools.count(1)
        self._actors = [self._new_actor() for _ in range(options.concurrency)]
        self._retired: list[PoolActor] = []

    def _new_actor(self) -> PoolActor:
        return PoolActor(
            name=f"{self.queue}/{next(self._numbers)}",
            claims=self._claims,
            perform=self._perform,
            release=self._put_back,
            load=self.load,
            make=None if self._actor is None else partial(self._new_own, self._actor),
            start_error=self._start_problem,
            clock=self._clock,
        )

    def _new_own(self, kind: type[Actor]) -> Actor:
        """An instance of the application's own actor."""
        own = kind()
        own.app = self._app
        return own

    @property
    def unavailable_reason(self) -> str | None:
        """Why the pool performs nothing: no actor can start, or no runs can be claimed."""
        if self.load.ready == 0 and self._start_problem.last_error is not None:
            return clip(f"an actor cannot start: {self._start_problem.last_error}", LONGEST_HOLD)
        return self.fetcher.last_error

    @property
    def is_starting(self) -> bool:
        """Whether the application's own actors have not started yet."""
        has_tried = self.load.ready > 0 or self._start_problem.last_error is not None
        return self._actor is not None and self.fetcher.is_running and not has_tried

    @property
    def is_failing(self) -> bool:
        """Whether the actors keep failing to start."""
        return self.load.ready == 0 and any(one.failed_starts > MOST_FAILED_STARTS for one in self._actors)

    @property
    def is_idle(self) -> bool:
        return self.load.busy + self.load.settling == 0

    def statistics(self) -> PoolStatistics:
        return PoolStatistics(
            queue=self.queue,
            concurrency=self.load.concurrency,
            busy=min(self.load.busy, self.load.concurrency),
            settling=self.load.settling,
            mailbox=self._claims.qsize(),
            performed=self.load.settled,
            failed=self.load.failed,
            is_paused=self.load.is_paused,
            unavailable_reason=self.unavailable_reason,
        )

    def start(self) -> None:
        for actor in self._actors:
            actor.start()
        self.fetcher.start()

    async def stop(self) -> None:
        """Cancel running handlers and wait until every actor has ended. To let handlers finish, stop the fetcher and
        wait for `idle` first."""
        try:
            await self.fetcher.stop()
        finally:
            actors = [*self._actors, *self._retired]
            for actor in actors:
                actor.cancel()
            for actor in actors:
                await actor.ended()
            self.release_unstarted()

    async def idle(self) -> None:
        """Return when no run is in hand."""
        while not self.is_idle:
            self.load.changed.clear()
            await self.load.changed.wait()

    def _start_runs(self, claims: Sequence[Claim]) -> None:
        """Give runs to the actors. Each goes to the first one that is free."""
        self.load.busy += len(claims)
        for claim in claims:
            self._claims.put_nowait(claim)
        if self._claims_timer is None and self.load.busy > self.load.concurrency:
            self._watch_claims()

    def _put_back(self, claim: Claim) -> None:
        """Give a run to the next free actor. If there is none soon, it is handed back."""
        self._claims.put_nowait(claim)
        if self._claims_timer is None:
            self._watch_claims()

    async def _perform(self, claim: Claim, slot: Slot) -> None:
        self._begun += 1
        began = self._clock.monotonic()
        slot.loan = SlotLoan(self._lend)
        try:
            settlement = await self._executor.perform(claim, slot)
        except BaseException:
            self.load.busy -= 1
            self.load.settling += 1
            self._settled(claim)
            raise
        finally:
            if slot.loan.waits:
                self._lend(-1)
            slot.loan.is_over = True
        self.load.average_seconds += 0.1 * (self._clock.monotonic() - began - self.load.average_seconds)
        if slot.restarts_pool and self.fetcher.is_running:
            self._renew_others(slot.name)
        self._settle(settlement)

    def _renew_others(self, name: str) -> None:
        """Replace the other actors of the queue too. This one has lost something, such as its connection to a server
        that restarted, and the others will have lost the same. Does nothing if this actor was replaced meanwhile."""
        if any(actor.name == name for actor in self._actors):
            # Replacing an actor that is starting would begin a second load next to the first.
            others = [actor for actor in self._actors if actor.name != name and not actor.is_starting]
            self._actors = [actor for actor in self._actors if actor.name == name or actor.is_starting]
            self._retire(others)
            self._scale(self.load.concurrency)

    def _settle(self, settlement: Settlement) -> None:
        """Record the end of a run. Its actor takes the next run while this is being committed."""
        self.load.busy -= 1
        self.load.settling += 1
        self.load.failed += settlement.error is not None
        self.load.changed.set()
        self._executor.settle(settlement).add_done_callback(partial(self._settled, settlement.claim))

    def _settled(self, claim: Claim, settled: asyncio.Future[RunState | None] | None = None) -> None:
        """The end is on record, or cannot be recorded."""
        attempt = self._executor.running.get(claim.run_id)
        if attempt is not None and attempt.claim is claim:
            del self._executor.running[claim.run_id]
        if settled is not None and not settled.cancelled() and settled.exception() is not None:
            logger.warning("run %s has ended, but its outcome was not recorded: the run will be rescued", claim.run_id)
        if claim.lost_attempts:
            self._candidates.ended(claim)
        self._strategy.settled(claim)
        self.load.settling -= 1
        self.load.settled += 1
        self.load.changed.set()

    def _watch_claims(self) -> None:
        look = partial(self._look_after_claims, self._begun)
        self._claims_timer = self._clock.call_later(PREFETCH_SECONDS, look)

    def _look_after_claims(self, begun: int) -> None:
        """Hand waiting runs back if no actor has taken one since `begun` was counted."""
        self._claims_timer = None
        if self._claims.empty():
            return
        if self._begun > begun:
            self._watch_claims()
            return
        self.load.average_seconds = SLOW_SECONDS
        self.release_unstarted()

    def release_unstarted(self) -> None:
        """Hand back the runs that no actor has taken yet."""
        while not self._claims.empty():
            self._settle(release_claim(self._claims.get_nowait()))

    def apply_settings(self, settings: QueueInfo | None) -> None:
        """Apply what operators have set for the queue, if anything."""
        self.load.is_paused = settings is not None and settings.is_paused
        if self.fetcher.is_running:
            scaled = None if settings is None else settings.concurrency
            self._scale(self._default_concurrency if scaled is None else scaled)
        self.load.changed.set()

    def _lend(self, slots: int) -> None:
        self.load.lent += slots
        if self.fetcher.is_running:
            self._scale(self.load.concurrency)

    def _scale(self, concurrency: int) -> None:
        """Start actors, or let some end after their present run, which may take hours."""
        self.load.concurrency = concurrency
        wanted = concurrency + self.load.lent
        while len(self._actors) < wanted:
            self._actors.append(self._new_actor())
            self._actors[-1].start()
        surplus, self._actors = self._actors[wanted:], self._actors[:wanted]
        self._retire(surplus)

    def _retire(self, actors: Sequence[PoolActor]) -> None:
        for actor in actors:
            actor.retire()
        self._retired = [actor for actor in (*self._retired, *actors) if actor.is_running]
