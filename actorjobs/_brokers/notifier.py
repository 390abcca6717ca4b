"""Tells workers that a queue has work.

Notifications may be lost, and nobody sends one when a delay is over. So workers also *look* at their queues, with one
statement a second. On PostgreSQL most of them *rest* instead: a few watchers look for all, and notify the others.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from actorjobs._store import Store
from actorjobs._store.records import SOON_SECONDS, Notification, PollResult
from actorjobs._store.sql.database import OnError
from actorjobs._support.clock import Clock

POLL_SECONDS = 1.0
"""How often a queue is asked for runs whose notification was lost."""
IDLE_POLL_INTERVAL = 600.0
"""How often a queue is asked while looks are relied on to find its runs: see `tells`."""
LOOKED_SECONDS = 3.0
"""For so long after a look the next one is relied on."""
REST_SECONDS = 60.0
"""A worker that rests looks this often."""
AWAKE_SECONDS = 3.0
"""A worker does not rest for so long after news for all. Watchers repeat their news before that time is over."""
REPEAT_SECONDS = 1.5
JUST_SECONDS = 0.05
"""A run that is due for less is no news: the worker that its dispatch has named is about to claim it."""
SAME_SECONDS = 0.25
"""Two looks may differ by so much about when one run is due, because their answers take time."""
OVERDUE_SECONDS = 0.5
"""Nobody takes a run that is due for so long."""
DUE_MARGIN_SECONDS = 0.001
"""Look a little after the run is due, not just before."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerInfo:
    """The broker's version, and the parts that are missing or differ."""

    version: str
    differences: Sequence[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerStats:
    """The state of the connection to the broker.

    `notifications` counts them since the start: `published`, `received`, `dropped` (there was no connection) and
    `foreign` (messages from others).
    """

    is_connected: bool
    is_blocked: bool
    """The broker accepts nothing, because it has no memory or disk left."""
    notifications: Mapping[str, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class Listener:
    """What a notifier needs of its worker: the id, whether a queue has a free slot, and a way to make it look now."""

    owner: Callable[[], str | None] = lambda: None
    has_room: Callable[[str], bool] = lambda _queue: True
    poll_now: Callable[[], None] = lambda: None


class Notifier:
    """Wakes workers when a queue has work. Notifications may be lost, doubled or late: the store decides what runs.

    This class needs no broker. It wakes the workers of its own process, and the store tells it when other processes
    commit. `RabbitNotifier` adds RabbitMQ.
    """

    def __init__(self, *, store: Store, clock: Clock, random: Random) -> None:
        self._store = store
        self._clock = clock
        self._random = random
        self._woken = defaultdict[str, asyncio.Event](asyncio.Event)
        """The queues that this process serves."""
        self._listening = AsyncExitStack()
        self._is_listening = False
        # under a virtual clock there are no other processes
        self._poll_seconds = math.inf if clock.is_virtual else POLL_SECONDS
        self._tells_store = not clock.is_virtual
        """Whether other processes hear of runs from the store."""
        self._problem: OnError = lambda: None
        self.listener = Listener()
        self._looked_at = self._rested_at = self._awake_until = -math.inf
        self._heard_at = defaultdict[str, float](lambda: -math.inf)
        """When all workers were last told of each queue."""
        self._look: PollResult | None = None
        self._told_at = defaultdict[str, float](lambda: -math.inf)
        self._named_at = defaultdict[str, float](lambda: -math.inf)
        """When the last run of each queue is due that this watcher tells only a few workers of."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(queues={sorted(self._woken)})"

    @property
    def health(self) -> Mapping[str, str]:
        """What is wrong, by part. Empty when all is well."""
        problem = self._problem()
        return {} if problem is None else {"notifications": f"new runs are found by polling only: {problem}"}

    @property
    def connection(self) -> Any:
        """The connection of the broker's driver. The application may open its own channels on it. None while
        disconnected; each reconnect makes a new one."""
        return None

    @property
    def stats(self) -> BrokerStats | None:
        """None without a broker."""
        return None

    async def open(self) -> None:
        """Begin to publish notifications. Does not wait for a connection."""

    async def close(self) -> None:
        """Stop publishing."""

    async def listen(self, queues: Sequence[str]) -> None:
        """Begin to listen. `BrokerUnavailable` or `TopologyMismatch` for problems that only a person can solve. A
        broker that is down is no error."""
        for queue in queues:
            self._woken[queue].clear()  # from now on, a notification during the first claim is not lost
        if not self._clock.is_virtual:
            self._problem = await self._listening.enter_async_context(self._store.listen(self._heard))
        self._is_listening = True

    async def stop_listening(self) -> None:
        self._is_listening = False
        await self._listening.aclose()

    def _heard(self, news: Notification) -> None:
        queue, named = news
        if queue and not named:
            self._heard_at[queue] = self._clock.monotonic()
        if queue and queue not in self._woken:
            return
        if not named:
            self._awake_until = self._clock.monotonic() + AWAKE_SECONDS
            if self._rested_at > self._looked_at:
                self.listener.poll_now()
        elif (owner := self.listener.owner()) not in named:
            return
        elif queue and owner in named[:-1] and not (self.listener.has_room(queue) or self.is_overdue(queue)):
            self._store.notify(queue)  # others may have a free slot
        for name, woken in self._woken.items():
            if queue in (None, name):
                woken.set()

    def notify(self, queue: str, count: int = 1, delay: float = 0.0) -> None:
        """Tell workers that `count` runs of a queue are due in `delay` seconds. Call it after the commit. Never waits
        or raises."""
        woken = self._woken.get(queue)
        if woken is not None and delay <= self._poll_seconds:  # a later one is found by the next poll
            if delay <= 0:
                woken.set()
            else:
                self._clock.call_later(delay + DUE_MARGIN_SECONDS, woken.set)
        if delay <= 0 and self._tells_store and self._store.has_notifications:
            self._store.notify(queue, count)

    def can_skip_poll(self) -> bool:
        """Whether a worker that is no watcher and has no run may leave out this look. If so, it relies on the watchers
        until it asks again."""
        now, store = self._clock.monotonic(), self._store
        hears = store.has_notifications and store.is_idle and self._problem() is None  # not during a transaction
        if not hears or now < self._awake_until or now - self._looked_at > REST_SECONDS:
            return False
        self._rested_at = now
        return True

    def record_poll(self, look: PollResult, *, for_all: bool = False) -> None:
        """The worker has looked at all its queues. Call it again and again: then nobody has to ask for each queue. Runs
        that this worker cannot take wake it once a second. With `for_all` other workers are told what was found."""
        before, self._look, now = self._look, look, self._clock.monotonic()
        if self._clock.is_virtual:
            return
        self._looked_at = now
        if for_all and before is not None and (before.queues, before.limits) != (look.queues, look.limits):
            self._store.notify("")
        for queue, seconds in look.due.items():
            if seconds >= SOON_SECONDS or (queue in look.queues and look.queues[queue].is_paused):
                continue
            if for_all and not -JUST_SECONDS < seconds < 0:
                self._tell_others(queue, seconds, now)
            if queue in self._woken:
                self._awake_until = now + AWAKE_SECONDS
                if now - self._told_at[queue] >= 0.8 * POLL_SECONDS:
                    self._told_at[queue] = now
                    self._clock.call_later(max(seconds, 0.0) + DUE_MARGIN_SECONDS, self._woken[queue].set)

    def _tell_others(self, queue: str, seconds: float, now: float) -> None:
        """The first run of this queue is due in so many seconds. In a queue that was quiet, a few workers are named at
        that moment. A look follows at once: if the run is still there, or another one is about to be due, all hear."""
        if seconds > 0 and abs(now + seconds - self._named_at[queue]) < SAME_SECONDS:
            return
        if seconds > 0 and now - max(self._named_at[queue], self._heard_at[queue]) > AWAKE_SECONDS:
            self._named_at[queue] = now + seconds
            self._clock.call_later(seconds + DUE_MARGIN_SECONDS, partial(self._name_some, queue))
        elif now - self._heard_at[queue] > REPEAT_SECONDS:
            self._store.notify(queue)

    def _name_some(self, queue: str) -> None:
        if self._is_listening:
            self._store.notify(queue, 1)
            self._clock.call_later(2 * JUST_SECONDS, self.listener.poll_now)

    def is_overdue(self, queue: str) -> bool:
        """Whether nobody takes a run of this queue that is due, by the last look."""
        return self._look is not None and self._look.due.get(queue, 0.0) < -OVERDUE_SECONDS

    def may_have_limited(self, queue: str) -> bool:
        """Whether runs with limits may wait in this queue, by the last look."""
        return self._look is None or queue in self._look.limited or self._look.due.get(queue, 1.0) <= 0

    def has_recent_poll(self, queue: str) -> bool:
        """Whether the looks tell all that is to know of this queue, so that a claim that finds nothing need not ask.
        They do not while a run is due or soon will be: a look knows only the first one, and others may follow it."""
        is_recent = self._clock.monotonic() - max(self._looked_at, self._rested_at) < LOOKED_SECONDS
        return is_recent and self._look is not None and self._look.due.get(queue, math.inf) >= SOON_SECONDS

    async def wait(self, queue: str, slots: int, timeout: float | None) -> int:
        """Wait until the queue may have work, for at most `timeout` seconds or until the next poll.

        Call it when the pool has free slots; `slots` is the number of all its slots. Returns how many runs the
        notifications named.
        """
        if timeout == 0 and self._clock.is_virtual:
            return 0  # waiting would be one more step of the clock
        poll = (IDLE_POLL_INTERVAL if self.has_recent_poll(queue) else self._poll_seconds) * self._random.uniform(
            0.8, 1.2
        )
        woken = self._woken[queue]
        seconds = poll if timeout is None else min(timeout + DUE_MARGIN_SECONDS, poll)
        timer = self._clock.call_later(seconds, woken.set)
        try:
            await woken.wait()
        finally:
            timer.cancel()
        woken.clear()
        return 0

    def wake(self, queue: str | None = None) -> None:
        """End the waiting for this queue, or for all queues, in this process."""
        for name, woken in self._woken.items():
            if queue in (None, name):
                woken.set()

    async def info(self, queues: Sequence[str]) -> BrokerInfo | None:
        """What the broker has of these queues. None without a broker. `BrokerUnavailable`."""
        return None
