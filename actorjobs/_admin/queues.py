"""Pauses, resumes and scales queues: `runtime.queues`. Every process follows within a second."""

from __future__ import annotations

from collections.abc import Sequence

from actorjobs._admin.audit import Audit
from actorjobs._admin.filters import check_strings
from actorjobs._engine.services import Services
from actorjobs._jobs import check_concurrency, check_queue_name
from actorjobs._store.records import QueueInfo
from actorjobs._support.text import did_you_mean
from actorjobs.errors import UnknownQueue


class Queues:
    """The queues of this namespace."""

    def __init__(self, core: Services, audit: Audit) -> None:
        self._audit = audit
        self._context = core
        self._store = core.store

    async def _check(self, name: str) -> None:
        """`UnknownQueue` for a name that does not exist, so that a typing error does not look like a paused queue.
        `PolicyDenied` unless the policy allows it."""
        check_queue_name(name)
        await self._context.guard.queue(name)
        declared = self._context.registry.queue_names
        if name in declared:
            return
        known = [queue.name for queue in await self._store.queues.list()]
        if name not in known:
            raise UnknownQueue(f"there is no queue {name!r}{did_you_mean(name, [*known, *declared])}")

    async def list(self) -> Sequence[QueueInfo]:
        """All queues that were declared or have runs, with the numbers of runs that wait and run."""
        await self._context.guard.runs()
        return await self._store.queues.list()

    async def pause(self, name: str, *, reason: str | None = None) -> QueueInfo:
        """Start no more runs of this queue. Running ones go on."""
        check_strings(reason=reason)
        await self._check(name)
        await self._store.queues.set(name, is_paused=True, reason=reason)
        self._context.events.setting_changed("queue_paused", name, reason=reason)
        await self._audit.record_done("pause", f"queue {name}", reason=reason)
        return await self._counted(name)

    async def resume(self, name: str) -> QueueInfo:
        """Start runs of this queue again."""
        await self._check(name)
        await self._store.queues.set(name, is_paused=False)
        self._context.events.setting_changed("queue_resumed", name)
        await self._audit.record_done("resume", f"queue {name}")
        return await self._counted(name)

    async def scale(self, name: str, concurrency: int | None) -> QueueInfo:
        """Set how many runs of this queue each process performs at once. None means as declared by the application."""
        await self._check(name)
        if concurrency is not None:
            check_concurrency(concurrency)
        await self._store.queues.set(name, concurrency=concurrency or 0)
        self._context.events.setting_changed("queue_scaled", name, concurrency=concurrency)
        await self._audit.record_done("scale", f"queue {name} to {concurrency or 'what is declared'}")
        return await self._counted(name)

    async def _counted(self, name: str) -> QueueInfo:
        """The queue with its numbers of runs."""
        return next(queue for queue in await self._store.queues.list() if queue.name == name)
