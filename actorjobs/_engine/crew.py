"""A group of a pool's actors, and the mailbox from which they take their claims."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from actorjobs._engine.fetcher import INITIAL_AVERAGE_SECONDS, Load
from actorjobs._engine.mailbox import Mailbox, WaitingClaim
from actorjobs._engine.supervision import Phase, PoolActor
from actorjobs._model.claims import Claim
from actorjobs._support.clock import Clock, Timer

PREFETCH_SECONDS = 1.0
"""The interval between checks for stalled prefetched runs.

If no actor takes a run for a whole interval, the running handlers have become slow, and
the prefetched runs are released to other workers. So are those of a deep prefetch, once the
runs are no longer short. Runs that are waiting for an actor to be replaced are kept.
"""


@dataclass(eq=False, repr=False)
class Crew:
    """Actors with consecutive indexes, which share a mailbox."""

    load: Load
    clock: Clock
    first_index: int
    new_actor: Callable[[Crew, int, list[PoolActor]], PoolActor]
    """A function that creates an actor from its crew, its index, and its predecessors."""
    release: Callable[[Claim], None]
    may_wait: Callable[[Claim], bool]
    """See `ClaimStrategy.may_wait`."""

    def __post_init__(self) -> None:
        self.mailbox = Mailbox()
        self.actors: list[PoolActor] = []
        self.runs_taken = 0
        """The total number of runs that the actors have taken."""
        self._size = 0
        """The number of actors, without those for lent slots."""
        self._retired: list[PoolActor] = []
        self._timer: Timer | None = None

    @property
    def all_actors(self) -> list[PoolActor]:
        """The current actors, and the retired actors that may not have stopped yet."""
        return [*self.actors, *self._retired]

    @property
    def is_backing_off(self) -> bool:
        return any(actor.phase is Phase.BACKING_OFF for actor in self.actors)

    @property
    def has_runs_waiting_for_hook(self) -> bool:
        """Whether a claimed run is waiting for an instance to be checked, stopped, or started."""
        if self._checking_actors:
            return True
        return len(self.mailbox) > 0 and self._awaits_replacement() and not self.is_backing_off

    @property
    def _checking_actors(self) -> list[PoolActor]:
        return [actor for actor in self.all_actors if actor.phase is Phase.CHECKING]

    def scale(self, size: int, *, lent: int = 0) -> None:
        """Start or retire actors until there are `size`, plus one for each lent slot.

        A retired actor first finishes its current run, which may take hours.
        """
        self._size = size
        target = size + lent
        while len(self.actors) < target:
            self.actors.append(self._start_actor(len(self.actors)))
        surplus = self.actors[target:]
        self.actors = self.actors[:target]
        self._retire(surplus)

    def replace_all_except(self, name: str) -> None:
        for position, actor in enumerate(self.actors):
            # Replacing an actor that is still starting would make two starts overlap.
            if actor.name != name and not actor.is_starting:
                self._retire([actor])
                actor.record_restart_request()
                self.actors[position] = self._start_actor(position)

    def _start_actor(self, position: int) -> PoolActor:
        index = self.first_index + position
        predecessors: list[PoolActor] = []
        # A new actor normally waits until the retired actors with its index have stopped, so that two
        # instances never hold the same resource. The actor for a lent slot cannot. Suppose that a pool
        # shrinks from two actors to one while the second is stuck in a thread that ignores its timeout.
        # That actor is retired, but still running, and it lends its slot. The actor that starts for the
        # loan gets the same index, so it would wait for the very thread that it has to stand in for.
        if position < self._size:
            predecessors = [actor for actor in self._retired if actor.index == index]
        actor = self.new_actor(self, index, predecessors)
        actor.task.start()
        return actor

    def _retire(self, actors: Sequence[PoolActor]) -> None:
        for actor in actors:
            actor.task.retire()
        self._retired = [actor for actor in (*self._retired, *actors) if actor.task.is_running]

    def requeue(self, waiting: WaitingClaim) -> None:
        """Return a claim to the mailbox, or release it during a shutdown."""
        if self.load.is_stopping:
            self.release(waiting.claim)
            return
        self.mailbox.put_back(waiting)
        self.watch_mailbox()

    def watch_mailbox(self) -> None:
        """Schedule a check for claims that no actor takes."""
        if self._timer is None:
            self._timer = self.clock.call_later(PREFETCH_SECONDS, partial(self._check_mailbox, self.runs_taken))

    def _check_mailbox(self, runs_taken: int) -> None:
        """Release the waiting runs if the actors have become too slow for them."""
        self._timer = None
        if len(self.mailbox) == 0:
            return
        if self._awaits_replacement():
            self.release_matching(self._cannot_wait)
            self.watch_mailbox()
        elif self.mailbox.has_reservations or (self.runs_taken > runs_taken and not self._has_surplus()):
            self.mailbox.end_reservations()
            self.watch_mailbox()
        else:
            self.load.average_seconds = INITIAL_AVERAGE_SECONDS
            self.release_unstarted()

    def _has_surplus(self) -> bool:
        """Return whether more than one run per actor is waiting, although runs are no longer short."""
        return len(self.mailbox) > len(self.actors) and not self.load.has_short_runs

    def _awaits_replacement(self) -> bool:
        """Return whether an instance is being replaced, and its start has not failed."""
        if self.load.is_stopping or self.load.is_paused:
            return False
        return any(actor.is_being_replaced and not actor.failed_starts for actor in self.actors)

    def is_late(self, waiting: WaitingClaim, now: float) -> bool:
        """Return whether a claim has waited for so long that its run may no longer be allowed to start."""
        return now - waiting.received_at >= PREFETCH_SECONDS

    def _cannot_wait(self, waiting: WaitingClaim) -> bool:
        return self.is_late(waiting, self.clock.monotonic()) and not self.may_wait(waiting.claim)

    def release_matching(self, matches: Callable[[WaitingClaim], bool]) -> None:
        for waiting in self.mailbox.remove(matches):
            self.release(waiting.claim)

    def release_unstarted(self) -> None:
        """Release the runs that no actor has taken yet, and at shutdown those that await a check."""
        for waiting in self.mailbox.take_all():
            self.release(waiting.claim)
        if self.load.is_stopping:
            for actor in self._checking_actors:
                actor.cancel()
