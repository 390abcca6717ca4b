"""Tell the processes that wait for a run that it has finished, on PostgreSQL.

A waiting process sends a *request* on the workers' channel. The worker that finishes the run
then sends a *signal* on a separate channel, so that waiting processes receive nothing about
the queues. A run without a waiting caller causes no notification. The server still wakes every
listening session for a notification on any channel, so a process listens only while it has waits.

Both are only hints. A worker misses a request if it was not listening at the time or runs an
older release, and a run can finish in a client. Waits therefore keep polling at the same pace.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Sequence

from actorjobs._store.sql.database import Database, build_topic
from actorjobs._support.sequences import batched

REQUEST_QUEUE = "*"
"""The queue name in a request. No queue has this name, so older workers ignore requests."""
MAX_REQUEST_SIZE = 100
"""The number of run IDs in one notification, whose text must be under 8,000 bytes."""
MAX_REQUESTED = 10_000
"""The number of requested runs that a worker remembers. Most of them finish in other workers."""


class ResultSignals:
    """The requests and signals of one namespace, available as `store.result_signals`."""

    def __init__(self, database: Database, namespace: str) -> None:
        self._database = database
        self._topic = build_topic(namespace, REQUEST_QUEUE)
        self._requested = OrderedDict[str, None]()
        """The runs that some process is waiting for, oldest first."""

    async def request(self, run_ids: Sequence[str], on_signal: Callable[[str], None]) -> None:
        """Ask the workers to signal the end of these runs, if this process can receive signals.

        `on_signal` receives the ID of every signaled run, and must be the same in every call.
        """
        if await self._database.listen_for_results(on_signal):
            for page in batched(run_ids, MAX_REQUEST_SIZE):
                self._database.notify(" ".join([self._topic, *page]), math.inf)

    async def stop_listening(self) -> bool:
        """Stop receiving signals until the next request, or return `False` to be called again later."""
        return await self._database.stop_listening_for_results()

    def record_request(self, run_ids: Sequence[str]) -> None:
        self._requested |= dict.fromkeys(run_ids)
        while len(self._requested) > MAX_REQUESTED:
            self._requested.popitem(last=False)

    def signal(self, run_id: str) -> None:
        """Signal the committed end of a run, if that was requested."""
        if run_id in self._requested:
            del self._requested[run_id]
            self._database.signal_result(run_id)
