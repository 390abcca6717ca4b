"""The processes of the simulated application, and the events that replace or break them."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AsyncExitStack
from dataclasses import replace
from random import Random
from typing import Any, Self

import actorjobs as aj
from actorjobs._model.lease import MIN_LEASE
from actorjobs._runtime.runtime import open_undeployed
from tests.simulation.application import Release, get_release
from tests.simulation.databases import Database
from tests.simulation.features import FAILED, MIXINS, REMOTE_QUEUE
from tests.simulation.pools import PoolMonitor
from tests.simulation.service import Service
from tests.support.fleet import Fleet, Host

CONCURRENCY = 2
KEY = "A" * 43 + "="


class Cluster(Fleet):
    """A web process, which is number 0, and workers, which are numbered from 1."""

    steps_per_lease = 6

    def __init__(self, database: Database, service: Service, jobs: Collection[str], settings: Collection[str]) -> None:
        mixins = frozenset(MIXINS).intersection(settings)
        self.database = database
        self.service = service
        self.settings = settings
        self.workers: dict[int, Host] = {}
        self.releases = dict.fromkeys(range(4 if "third_worker" in settings else 3), get_release((), mixins))
        """The release that each process runs."""
        self.jobs = jobs
        self._history = [self.releases[0]]
        self._target = self.releases[0]
        self._polled: dict[Host, tuple[float, int | None]] = {}
        self._pools = PoolMonitor(service)
        self._web = AsyncExitStack()
        options = self._configure(self._target)
        super().__init__(database.url, *options.pop("jobs"), same_host="same_host" in settings, **options)

    async def __aenter__(self) -> Self:
        await super().__aenter__()
        self._stack.enter_context(self._pools.record_concurrencies())
        await self._stack.enter_async_context(self._web)
        await self.rollout()
        return self

    @property
    def _keys(self) -> aj.Keys | None:
        return aj.Keys(KEY) if "encryption" in self.settings else None

    def _configure(self, release: Release) -> dict[str, Any]:
        queue = aj.Queue(CONCURRENCY, fair_by="tenant" if "fairness" in self.settings else None)
        names = [*release.queues, REMOTE_QUEUE] if "remote" in self.jobs else release.queues
        return {
            "jobs": [release.job(name) for name in self.jobs if release.has_job(name)],
            "queues": dict.fromkeys(names, queue),
            "middleware": [self._pools.track_handler],
            "encryption": self._keys,
            "lease": MIN_LEASE,
            "random": Random(0),
        }

    def _choose_queues(self, number: int) -> Collection[str] | None:
        """Give the first two workers different queues if waits cross between them. A third worker serves all."""
        if "remote" not in self.jobs:
            return None
        return {1: self._target.queues, 2: [REMOTE_QUEUE]}.get(number)

    async def _settle_host(self, host: Host, check_for_work: bool) -> None:
        """Skip a worker's poll if neither the time nor the database has changed since its last one."""
        now, revision = self.clock.monotonic(), self.database.revision
        check_for_work &= revision is None or self._polled.get(host) != (now, revision)
        await host.settle(check_for_work)
        if check_for_work:
            self._polled[host] = now, self.database.revision

    def _new_client(self, release: Release) -> aj.Runtime:
        return aj.Runtime(store=self.database.url, clock=self.clock, **self._configure(release))

    def new_other_service(self) -> aj.Runtime:
        """Return the runtime of a second service, which has none of the jobs."""
        return aj.Runtime(store=self.database.url, clock=self.clock, encryption=self._keys)

    async def release(self, *changes: str) -> None:
        """Build a release on top of the latest one. Processes adopt it when they restart."""
        release = get_release(tuple(dict.fromkeys((*self.latest.changes, *changes))), self.latest.mixins)
        if "retire_queue" in changes and self.latest.queue == "default":
            return
        if {"retire_queue", "remove_job"}.isdisjoint(changes) or await self._has_drained(release):
            self._history.append(release)
            self._target = release
            self.service.ledger.version = release.version

    async def _has_drained(self, release: Release) -> bool:
        """Return whether nothing uses the jobs and the queue that a release removes, and its check passes."""
        if any(running is not self.latest for running in self.releases.values()):
            return False
        async with open_undeployed(self._new_client(release)) as client:
            for run in await client.runs.list(state=FAILED, search_seconds=60):
                if run.job not in client.job_names or ("retire_queue" in release.changes and run.queue == "default"):
                    return False
            return not (await client.check_pending()).incompatible

    @property
    def latest(self) -> Release:
        return self._history[-1]

    async def rollback(self) -> None:
        self._target = self._history[-2:][0]

    async def rollout(self) -> None:
        """Restart the outdated and stopped processes, one at a time."""
        for number, release in reversed(self.releases.items()):
            if release is not self._target or (number and number not in self.workers):
                await self.restart(number)

    async def restart(self, number: int) -> None:
        self.releases[number] = self._target
        if number == 0:
            await self._web.aclose()
            self.client = await self._web.enter_async_context(self._new_client(self._target).client())
        else:
            await self._stop(number)
            self.workers[number] = await self.start(self._choose_queues(number), **self._configure(self._target))
            _pace_maintenance(self.workers[number], has_schedules="scheduled" in self.jobs)

    async def stop(self) -> None:
        for number in list(self.workers):
            await self._stop(number)

    async def _stop(self, number: int) -> None:
        host = self.workers.pop(number, None)
        if host is not None and host.is_healthy:
            await host.close()
            self.hosts.remove(host)
        elif host is not None and not host.is_killed:
            host.kill()

    async def kill(self, number: int) -> None:
        self._break(number, Host.kill)

    async def freeze(self, number: int, seconds: int) -> None:
        self._break(number, Host.freeze, Host.thaw, seconds)

    async def partition(self, number: int, seconds: int) -> None:
        self._break(number, Host.disconnect, Host.reconnect, seconds)

    async def store_outage(self, seconds: int) -> None:
        for number in self.workers:
            await self.partition(number, seconds)

    def _break(
        self, number: int, fault: Callable[[Host], None], repair: Callable[[Host], None] | None = None, seconds: int = 0
    ) -> None:
        host = self.workers.get(number)
        if host is None or not host.is_healthy:
            return
        self.service.ledger.doubt(host)
        fault(host)
        if repair is not None:
            self.clock.call_later(seconds, lambda: host.is_killed or repair(host))

    async def supervise(self) -> None:
        """Replace the workers that were killed."""
        for number in self.releases:
            while number in self.workers and self.workers[number].is_killed:
                await self.restart(number)

    async def roll_forward(self) -> None:
        self._target = self.latest
        await self.rollout()


def _pace_maintenance(host: Host, *, has_schedules: bool) -> None:
    """Run maintenance as in production, because running it after every event is slow."""
    worker = host.worker
    changes: dict[str, Any] = {
        "rescue": {"virtual_interval": host.lease.timing.rescue_interval},
        "schedules": {"stops_virtual_clock": has_schedules},
    }
    worker.maintenance._tasks = [replace(task, **changes.get(task.name, {})) for task in worker.maintenance._tasks]
