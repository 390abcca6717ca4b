"""Wake the callers that wait for a run to finish, as in `run.result()`."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from actorjobs._engine.events import TERMINAL_EVENTS, Subscriber
from actorjobs._model.claims import Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Observation, RunState
from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs._tasks import Background
from actorjobs.errors import NoRuntime, StoreUnavailable

FIRST_POLL_SECONDS = 0.02
LAST_POLL_SECONDS = 0.25


class Results(Subscriber):
    """The callers in this process that wait for runs to finish.

    Runs that finish here need no query. A single poll covers all the others.
    """

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self._waiting: dict[str, set[asyncio.Future[None]]] = {}
        self._is_needed = asyncio.Event()
        self._is_closed = False
        self._polling = Background(name="actorjobs-results", work=self._poll)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        if state in TERMINAL:
            self._wake(settlement.claim.run_id)

    def changed(self, change: Observation) -> None:
        if change.run_id is not None and change.event in TERMINAL_EVENTS:
            self._wake(change.run_id)

    def _wake(self, run_id: str) -> None:
        """The run has ended, or was deleted: reading it then raises `RunNotFound`."""
        for future in self._waiting.pop(run_id, ()):
            if not future.done():
                future.set_result(None)

    async def wait_until_finished(self, run_id: str, timeout: float | None) -> bool:
        """Wait until the run finishes, or is blocked by a dependency that has failed.

        Return `False` after `timeout` seconds, on the runtime's clock or in real time.

        Raises:
            NoRuntime: The runtime was closed.
        """
        if self._is_closed:
            raise _closed()
        loop = asyncio.get_running_loop()
        future: asyncio.Future[None] = loop.create_future()
        waiting = self._waiting.setdefault(run_id, set())
        waiting.add(future)
        self._is_needed.set()
        timers = [] if timeout is None else [self._clock.call_later(timeout, future.cancel)]
        if timeout is not None and self._clock.is_virtual:  # a virtual clock may never advance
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
                    stopped = await self._store.dependencies.find_failed(waiting) if waiting else ()
                    for run_id in asked:
                        if states.get(run_id) in (None, *TERMINAL) or run_id in stopped:
                            self._wake(run_id)
            self._is_needed.clear()


def _closed() -> NoRuntime:
    return NoRuntime("the runtime was closed while somebody waited for a run: the run is kept, and its result too")
