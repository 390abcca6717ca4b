"""Wake the callers that wait for a run to finish or change, as in `run.result()` and `run.events()`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Generator
from contextlib import contextmanager, suppress
from typing import TypeAlias

from actorjobs._engine.events import TERMINAL_EVENTS, Subscriber
from actorjobs._engine.occupant import current_occupant
from actorjobs._model.claims import Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Observation, RunState
from actorjobs._model.stamps import RunStamp, has_changed
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock, Timer
from actorjobs._support.pacing import next_poll_time
from actorjobs._tasks import Background, wait_for_event
from actorjobs.errors import NoRuntime, StoreUnavailable

_Wait: TypeAlias = asyncio.Future[RunStamp | None]

SIGNAL_AFTER_SECONDS = 0.03
"""The age at which a wait requests a signal. Until then, its polls are frequent enough."""
LISTEN_SECONDS = 2.0
"""The time for which a process keeps listening for signals after its last wait."""
SEARCH_PAUSE_FACTOR = 10
"""The pause after a search for failed dependencies, as a multiple of its duration."""


class Results(Subscriber):
    """The callers in this process that are waiting for runs to finish or change.

    Runs that finish in this process need no query. For the others, each wait has its own
    backoff, and the waits that are due together share a query. On PostgreSQL, a signal
    from the worker usually ends a wait before its next poll (`_store/result_signals.py`).
    """

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._waiting: dict[str, set[_Wait]] = {}
        self._seen: dict[_Wait, RunStamp | None] = {}
        """The waits that any change ends, each with the last stamp that its caller has seen."""
        self._polls: dict[float, dict[str, float]] = {}
        """The runs of each upcoming poll by its time, each with the start of its latest wait."""
        self._requested: set[str] = set()
        """The awaited runs for which a signal has been requested."""
        self._search_at: dict[str, float] = {}
        """The time of the next search for failed dependencies, for each awaited run that has had one."""
        self._has_new_poll = asyncio.Event()
        self._is_closed = False
        self.waiters = 0
        """The number of open `waiting_for` blocks, each of which polls the store."""
        self._polling = Background(name="actorjobs-results", work=self._poll)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        if state in TERMINAL:
            self._report_finished(settlement.claim.run_id)

    def changed(self, change: Observation) -> None:
        if change.run_id is not None and change.event in TERMINAL_EVENTS:
            self._report_finished(change.run_id)

    def _report_finished(self, run_id: str) -> None:
        self._wake(run_id)
        self._store.result_signals.signal(run_id)

    def _wake(self, run_id: str) -> None:
        """Wake the callers that are waiting for a finished or deleted run.

        If the run was deleted, each caller's next read raises `RunNotFound`.
        """
        for future in self._waiting.pop(run_id, ()):
            if not future.done():
                future.set_result(None)

    @contextmanager
    def waiting_for(self, awaited_id: str) -> Generator[None]:
        """Mark a block as waiting for a run or a batch, which may need the calling handler's slot."""
        occupant = current_occupant.get()
        self.waiters += 1
        if occupant is not None:
            occupant.add_wait(awaited_id)
        try:
            yield
        finally:
            self.waiters -= 1
            if occupant is not None:
                occupant.remove_wait(awaited_id)

    async def wait_until_finished(self, run_id: str, timeout: float | None, *, since: float | None = None) -> bool:
        """Wait until the run finishes, or is blocked by a dependency that has failed.

        Return `False` after `timeout` seconds, on the runtime's clock or in real time.
        To continue the backoff of an earlier call, pass its monotonic time as `since`.

        Raises:
            NoRuntime: The runtime was closed.
        """
        with self._open_wait(run_id, since) as future:
            timers: list[Timer] = []
            if timeout is not None:
                timers.append(self._clock.call_later(timeout, future.cancel))
                # A virtual clock may never advance.
                timers.append(future.get_loop().call_later(timeout, future.cancel))
            try:
                await asyncio.wait({future})
            finally:
                for timer in timers:
                    timer.cancel()
        if future.cancelled():
            return False
        future.result()  # This raises if the runtime was closed.
        return True

    async def wait_for_change(self, run_id: str, seen: RunStamp | None, *, since: float) -> RunStamp | None:
        """Wait until the run's stamp differs from `seen`, and return it if it is known.

        Read the run after each call, and pass the stamp to the next call. Because the
        stamp is older than the read, no change can fall between the two. Without a stamp,
        the wait ends at the first poll that succeeds.

        Raises:
            NoRuntime: The runtime was closed.
        """
        with self._open_wait(run_id, since) as future:
            self._seen[future] = seen
            try:
                return await future
            finally:
                del self._seen[future]

    @contextmanager
    def _open_wait(self, run_id: str, since: float | None) -> Generator[_Wait]:
        """Include a run in the polls for the duration of a block."""
        self.check_open()
        future: _Wait = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault(run_id, set())
        waiting.add(future)
        now = time.monotonic()
        self._schedule_poll(run_id, now if since is None else since, now)
        try:
            yield future
        finally:
            waiting.discard(future)
            if not waiting and self._waiting.get(run_id) is waiting:
                del self._waiting[run_id]
            if run_id not in self._waiting:
                self._requested.discard(run_id)
                self._search_at.pop(run_id, None)

    def check_open(self) -> None:
        """Raise `NoRuntime` if the runtime has been closed."""
        if self._is_closed:
            raise _closed_error()

    async def check_can_wait(self) -> None:
        """Raise an error if the caller would never see a run change."""
        self.check_open()

    def start(self) -> None:
        self._polling.start()

    async def close(self) -> None:
        """Stop polling, and fail every pending wait with `NoRuntime`."""
        self._is_closed = True
        await self._polling.stop()
        for waiting in self._waiting.values():
            for future in waiting:
                if not future.done():
                    future.set_exception(_closed_error())

    def _schedule_poll(self, run_id: str, since: float, now: float) -> None:
        poll = self._polls.setdefault(next_poll_time(since, now), {})
        if not poll:
            self._has_new_poll.set()
        poll[run_id] = max(since, poll.get(run_id, since))

    async def _poll(self) -> None:
        """Poll for runs that finish in other processes, which run in real time on any clock."""
        while True:
            self._has_new_poll.clear()
            if not self._polls:
                is_idle = not await wait_for_event(self._has_new_poll, LISTEN_SECONDS)
                if is_idle and await self._store.result_signals.stop_listening():
                    await self._has_new_poll.wait()
                continue
            first = min(self._polls)
            delay = first - time.monotonic()
            if delay > 0 and await wait_for_event(self._has_new_poll, delay):
                continue  # The new poll may be due sooner.
            await self._poll_due(max(first, time.monotonic()))

    async def _poll_due(self, until: float) -> None:
        due_times = [at for at in self._polls if at <= until]
        waits: list[tuple[str, float]] = []
        for at in due_times:
            for run_id, since in self._polls.pop(at).items():
                if run_id in self._waiting:
                    waits.append((run_id, since))
        if not waits:
            return

        run_ids = list(dict.fromkeys(run_id for run_id, _ in waits))
        watched = [run_id for run_id in run_ids if any(wait in self._seen for wait in self._waiting[run_id])]
        awaited = [run_id for run_id in run_ids if any(wait not in self._seen for wait in self._waiting[run_id])]
        try:
            with suppress(StoreUnavailable):
                if awaited:
                    for run_id in await self._find_finished(awaited):
                        self._wake(run_id)
                if watched:
                    await self._wake_changed(watched)
        finally:
            now = time.monotonic()
            for run_id, since in waits:
                if run_id in self._waiting:
                    self._schedule_poll(run_id, since, now)
        long_waits = {run_id for run_id, since in waits if now - since >= SIGNAL_AFTER_SECONDS}
        await self._request_signals([run_id for run_id in awaited if run_id in long_waits])

    async def _request_signals(self, run_ids: list[str]) -> None:
        """Request a signal for each run that is still awaited, once per wait."""
        new_ids = [run_id for run_id in run_ids if run_id in self._waiting and run_id not in self._requested]
        if new_ids:
            self._requested.update(new_ids)
            await self._store.result_signals.request(new_ids, self._wake)

    async def _wake_changed(self, run_ids: list[str]) -> None:
        stamps = await self._store.runs.stamps(run_ids)
        for run_id in run_ids:
            stamp = stamps.get(run_id)
            for future in self._waiting.get(run_id, ()):
                if future in self._seen and has_changed(self._seen[future], stamp) and not future.done():
                    future.set_result(stamp)

    async def _find_finished(self, run_ids: list[str]) -> list[str]:
        """Return the runs that have finished, were deleted, or depend on a failed run."""
        states = await self._store.runs.states(run_ids)
        scheduled = [run_id for run_id in run_ids if states.get(run_id) is RunState.SCHEDULED]
        blocked = await self._find_blocked(scheduled)
        finished: list[str] = []
        for run_id in run_ids:
            state = states.get(run_id)
            if state is None or state in TERMINAL or run_id in blocked:
                finished.append(run_id)
        return finished

    async def _find_blocked(self, run_ids: list[str]) -> Collection[str]:
        """Return the runs that depend on a failed run, among those whose last search is old enough."""
        # A search reads every remaining link, so one per poll would make a long chain's cost quadratic.
        started_at = time.monotonic()
        due_ids = [run_id for run_id in run_ids if self._search_at.get(run_id, started_at) <= started_at]
        if not due_ids:
            return ()
        blocked = await self._store.graph.find_failed(due_ids)
        now = time.monotonic()
        for run_id in self._waiting.keys() & due_ids:
            self._search_at[run_id] = now + SEARCH_PAUSE_FACTOR * (now - started_at)
        return blocked


def _closed_error() -> NoRuntime:
    return NoRuntime("The runtime was closed while waiting for a run. The run and its result remain in the store.")
