"""Wait for runs on the connections of a framework, without a background task."""

from __future__ import annotations

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import dataclass

from actorjobs._engine.results import Results
from actorjobs._model.stamps import RunStamp, has_changed
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from actorjobs._support.framework_hooks import ThreadBridge
from actorjobs._support.pacing import next_poll_time
from actorjobs.errors import InvalidOption, StoreUnavailable


@dataclass(eq=False, slots=True, kw_only=True)
class _Watch:
    """A call to `wait_for_change`, on any thread's event loop."""

    run_id: str
    seen: RunStamp | None
    since: float
    poll_at: float
    changed: asyncio.Future[RunStamp | None]

    def wake(self, stamp: RunStamp | None) -> None:
        def resolve() -> None:
            if not self.changed.done():
                self.changed.set_result(stamp)

        with suppress(RuntimeError):  # The caller may have left and closed its loop during the poll.
            self.changed.get_loop().call_soon_threadsafe(resolve)


class FrameworkResults(Results):
    """Waits that poll on their callers' connections.

    The first watch to wake up for a poll makes it for all that are due. No watch keeps
    that role, so a caller that leaves or blocks its thread costs the others one poll.
    """

    def __init__(self, store: Store, clock: Clock, bridge: ThreadBridge) -> None:
        super().__init__(store, clock)
        self._bridge = bridge
        self._watches: set[_Watch] = set()

    async def check_can_wait(self) -> None:
        if await self._bridge.call_sync(self._bridge.is_in_transaction):
            raise InvalidOption(
                "Cannot wait for a run inside a transaction, because workers may be unable to start or finish the run "
                "until the transaction commits. Wait outside atomic(), or read the current state with run() or "
                "progress(). In a test, perform the run with InlineDispatcher or JobHarness."
            )

    async def wait_until_finished(self, run_id: str, timeout: float | None, *, since: float | None = None) -> bool:
        started_at = time.monotonic()
        deadline = started_at + (math.inf if timeout is None else timeout)
        while not await self._has_finished(run_id):
            if timeout != 0:
                await self.check_can_wait()
            now = time.monotonic()
            if now >= deadline:
                return False
            await asyncio.sleep(min(next_poll_time(started_at if since is None else since, now), deadline) - now)
        return True

    async def _has_finished(self, run_id: str) -> bool:
        with suppress(StoreUnavailable):
            return bool(await self._find_finished([run_id]))
        return False

    async def wait_for_change(self, run_id: str, seen: RunStamp | None, *, since: float) -> RunStamp | None:
        await self.check_can_wait()
        changed: asyncio.Future[RunStamp | None] = asyncio.get_running_loop().create_future()
        poll_at = next_poll_time(since, time.monotonic())
        watch = _Watch(run_id=run_id, seen=seen, since=since, poll_at=poll_at, changed=changed)
        self._watches.add(watch)
        try:
            while not changed.done():
                if watch.poll_at <= time.monotonic():
                    await self._poll_watches()
                await asyncio.wait({changed}, timeout=watch.poll_at - time.monotonic())
            return changed.result()
        finally:
            self._watches.discard(watch)

    async def _poll_watches(self) -> None:
        # Two threads can both find a watch due before either has postponed it. They then both
        # poll, and the older stamp may arrive last. That costs the stream a needless read, but
        # it misses nothing, because it reads the run after it receives any stamp. A lock would
        # prevent this, but could be held forever after a fork.
        now = time.monotonic()
        due = [watch for watch in self._watches.copy() if watch.poll_at <= now]
        for watch in due:
            watch.poll_at = next_poll_time(watch.since, now)
        await self.check_can_wait()  # A transaction's snapshot could hide changes from every watch.
        with suppress(StoreUnavailable):
            stamps = await self._store.runs.stamps({watch.run_id for watch in due})
            for watch in due:
                stamp = stamps.get(watch.run_id)
                if has_changed(watch.seen, stamp):
                    watch.wake(stamp)
