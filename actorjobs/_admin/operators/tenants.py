"""List tenants, and export and purge all data of one tenant."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from actorjobs._admin.audit import AuditWriter
from actorjobs._admin.bulk import BulkResult, OnProgress
from actorjobs._admin.deletions import describe_lost_batches
from actorjobs._admin.operators.bulk_commands import BulkCommand
from actorjobs._admin.operators.tenant_list import CountRuns, TenantPage, list_tenants
from actorjobs._admin.runs import Runs
from actorjobs._admin.schedules import Schedules
from actorjobs._engine.services import Services
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import RunFilter
from actorjobs._support.text import plural
from actorjobs.errors import RunStateConflict

_DELETABLE = sorted(WAITING | TERMINAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantData:
    """The records that a purge deletes.

    Attributes:
        run_ids: The IDs of the runs that are not running.
        schedules: The names of the schedules.
        batches: The number of batches.
        shared_runs: The number of unsuccessful runs in batches of other tenants.
        messages: The number of messages for keys that no run has yet.
    """

    run_ids: Sequence[str]
    schedules: Sequence[str]
    batches: int
    shared_runs: int
    messages: int

    @property
    def has_only_runs(self) -> bool:
        return not (self.schedules or self.batches or self.shared_runs or self.messages)

    def has_grown_since(self, earlier: TenantData) -> bool:
        """Return whether there are further records that a purge can only delete all at once."""
        has_new_schedules = not set(self.schedules) <= set(earlier.schedules)
        return has_new_schedules or self.batches > earlier.batches or self.messages > earlier.messages


class Tenants:
    """The operations that span all kinds of a tenant's records."""

    def __init__(self, services: Services, audit: AuditWriter, runs: Runs, schedules: Schedules) -> None:
        self._services = services
        self._store = services.store
        self._audit = audit
        self._runs = runs
        self._schedules = schedules

    async def list_page(
        self, *, limit: int, offset: int = 0, scope: RunFilter | None = None, count_runs: CountRuns | None = None
    ) -> TenantPage:
        """Return a page of `list_tenants`. By default, it covers all runs, and counts them again."""
        count_runs = count_runs or self._store.tenants.backlog
        return await list_tenants(self._services, scope or RunFilter(), count_runs, limit=limit, offset=offset)

    async def export(self, tenant: str) -> AsyncIterator[dict[str, Any]]:
        """Yield the records of `Runs.export`, then the messages for keys that no run has yet."""
        async for record in self._runs.export(tenant=tenant):
            yield record
        after = ""
        while early := await self._store.inbox.list_early(tenant, after):
            for recipient, message in early:
                yield {"job": recipient.job, "run_key": recipient.key, "message": message}
            after = early[-1][1].id

    async def find(self, tenant: str) -> TenantData:
        """Find the records that `purge` would delete."""
        return TenantData(
            run_ids=(await self._plan_deletion(tenant).preview()).ids,
            schedules=[schedule.name for schedule in await self._schedules.list() if schedule.tenant == tenant],
            batches=await self._store.batches.count(tenant),
            shared_runs=await self._store.batches.count_shared(tenant),
            messages=await self._store.inbox.count_early(tenant),
        )

    def _plan_deletion(self, tenant: str) -> BulkCommand:
        return BulkCommand.for_filter(self._runs, "delete", {"tenant": tenant, "state": _DELETABLE}, {"reason": None})

    async def list_warnings(self, tenant: str) -> tuple[str, ...]:
        """Return the notes for a preview of `purge`."""
        return describe_lost_batches(await self._store.batches.count_sharing(tenant), dry_run=True)

    async def purge(self, tenant: str, on_progress: OnProgress | None, shown: TenantData | None = None) -> BulkResult:
        """Delete everything except running runs, or only what was `shown`, and return the result for the runs."""
        data = await self.find(tenant)
        if shown is not None and data.has_grown_since(shown):
            raise RunStateConflict(
                f"Tenant {tenant} has new schedules, batches, or messages, so nothing was deleted. Repeat the command."
            )
        notes = describe_lost_batches(await self._store.batches.count_sharing(tenant), dry_run=False)
        for schedule in data.schedules:
            await self._schedules.delete(schedule, force=True)
        if not data.has_only_runs:
            # If their runs were deleted first, the batches would succeed and dispatch their `then` callbacks.
            await self._store.batches.delete_for_tenant(tenant)
            batches = plural(data.batches, "batch")
            await self._audit.record_done("delete", f"{batches} of tenant {tenant}", tenant=tenant)
        if data.messages:
            messages = plural(await self._store.inbox.delete_early(tenant), "message")
            await self._audit.record_done("delete", f"{messages} of tenant {tenant}", tenant=tenant)
        deletion = self._plan_deletion(tenant)
        if shown is None:
            result = await deletion.apply(on_progress=on_progress)
        else:
            result = await deletion.confirm(shown.run_ids, on_progress)
        return replace(result, notes=(*notes, *result.notes))
