"""Report an estimate of the jobs in the broker alongside the store's run counts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TypeVar

from actorjobs._brokers.notifier import Notifier
from actorjobs._store.records import QueueInfo
from actorjobs._store.reports import Backlog, QueueCounts
from actorjobs._store.store import Store

Counts = TypeVar("Counts", QueueCounts, QueueInfo)


async def fetch_backlog(store: Store, broker: Notifier, declared: Iterable[str] = ()) -> Backlog:
    """Count each queue's runs by state, and estimate its unrecorded jobs.

    `declared` names queues that the store may not know, because no worker has started.
    """
    backlog = await store.queues.backlog()
    queues = dict(backlog.queues)
    estimates = await _count_unrecorded(broker, queues, declared)
    for name, unrecorded in estimates.items():
        counts = queues.get(name, QueueCounts())
        queues[name] = replace(counts, unrecorded=unrecorded)
    return replace(backlog, queues=dict(sorted(queues.items())))


async def list_queues(store: Store, broker: Notifier, declared: Iterable[str] = ()) -> Sequence[QueueInfo]:
    """List the queues by name, each with an estimate of its unrecorded jobs."""
    queues = {queue.name: queue for queue in await store.queues.list()}
    estimates = await _count_unrecorded(broker, queues, declared)
    for name, unrecorded in estimates.items():
        queue = queues.get(name, QueueInfo(name=name))
        queues[name] = replace(queue, unrecorded=unrecorded)
    return [queues[name] for name in sorted(queues)]


async def _count_unrecorded(broker: Notifier, stored: Mapping[str, Counts], declared: Iterable[str]) -> dict[str, int]:
    unrecorded: dict[str, int] = {}
    depths = await broker.depths({*stored, *declared})
    for name, depth in depths.items():
        counts = stored.get(name, QueueCounts())
        count = depth.count_unrecorded(ready=counts.ready, running=counts.running)
        if count:
            unrecorded[name] = count
    return unrecorded
