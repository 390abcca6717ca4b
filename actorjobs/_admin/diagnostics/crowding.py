"""Find the tenant that has most of the runs ahead of a waiting run."""

from __future__ import annotations

from actorjobs._jobs.policy import Guard
from actorjobs._model.run import Run
from actorjobs._store.admin.tenants import RunsAhead


async def describe_crowding(guard: Guard, run: Run, ahead: RunsAhead, *, is_scoped: bool) -> str | None:
    """Name the tenant that has more than half of the runs ahead, unless the caller may not know that."""
    if not ahead.by_tenant:
        return None
    [(tenant, count)] = ahead.by_tenant.most_common(1)
    total = ahead.by_tenant.total()
    if not tenant or 2 * count <= total:
        return None
    if (is_scoped and tenant != run.tenant) or not await guard.may_list("run", tenant):
        return None
    sentence = f"Tenant {tenant!r} has most of the runs ahead of it ({count} of the {total} counted)."
    if ahead.is_fair:
        return sentence
    return f'{sentence} To keep one tenant from delaying the others, set `fair_by="tenant"` on queue {run.queue}.'
