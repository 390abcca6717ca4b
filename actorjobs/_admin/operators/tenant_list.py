"""List the tenants that have unfinished runs, a pause or a cap."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from typing import Final

from actorjobs._admin.filters import authorize_listing
from actorjobs._engine.services import Services
from actorjobs._jobs.limits.partition_key import limit_key, limit_name, limit_tenant, limit_value
from actorjobs._jobs.options.limits import Rule, override_rule
from actorjobs._jobs.registry import Registry
from actorjobs._model.run import RunFilter, as_names
from actorjobs._store.admin.tenants import TenantBacklog, TenantCounts, match_keys
from actorjobs._store.reports import LimitSetting
from actorjobs._support.validation import check_integer

PAGE_SIZE: Final = 50
MAX_PAGE_SIZE: Final = 10_000

CountRuns = Callable[[RunFilter], Awaitable[TenantBacklog]]
"""`TenantStore.backlog`, or a function that caches its results."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandlerPause:
    """A pause that a handler has put on a tenant's key of a limit.

    Attributes:
        limit: The name of the limit.
        until: The time when the pause ends.
    """

    limit: str
    until: datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantInfo:
    """A tenant with its unfinished runs and its limits.

    Attributes:
        name: The name of the tenant. For a tenant without unfinished runs, a name of
            more than 40 characters is replaced with the digest in its limit key.
        ready: The number of waiting runs that are due.
        running: The number of running runs.
        scheduled: The number of waiting runs that are not due, including retries and
            blocked runs.
        oldest_age: The time since the oldest ready run became due, in seconds.
        rule: The pause and the cap that an operator has set for this tenant.
        shared_rule: The pause and the cap that an operator has set for every tenant.
            They apply wherever `rule` sets no value.
        reason: The reason given for the pause, or else for the cap.
        handler_pauses: The limits that handlers have paused for this tenant.
    """

    name: str
    ready: int
    running: int
    scheduled: int
    oldest_age: float
    rule: Rule
    shared_rule: Rule
    reason: str | None
    handler_pauses: Sequence[HandlerPause]

    @property
    def is_paused(self) -> bool:
        """Whether an operator has paused the tenant."""
        rule = override_rule(self.shared_rule, self.rule)
        return bool(rule.is_paused) or rule.concurrency == 0

    @property
    def has_own_cap(self) -> bool:
        return self.rule.concurrency is not None or self.rule.rate is not None

    @property
    def cap(self) -> str:
        """A description of the cap in effect, or `""` if there is none."""
        cap = replace(override_rule(self.shared_rule, self.rule), is_paused=None)
        return "" if cap == Rule() else str(cap)


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantPage:
    """A page of tenants, in descending order of their oldest wait.

    Attributes:
        tenants: The tenants on this page.
        counted_at: The time when the runs were counted. Pauses and caps are always current.
        next_offset: The offset of the next page, or `None` on the last page.
    """

    tenants: Sequence[TenantInfo]
    counted_at: datetime
    next_offset: int | None


async def list_tenants(
    services: Services, scope: RunFilter, count_runs: CountRuns, *, limit: int, offset: int
) -> TenantPage:
    """List the tenants that both the scope and the guard allow.

    `count_runs` gets only the scope's queues and jobs. Its result doesn't depend on the
    caller, so all callers can share it.

    Returns:
        Up to `limit` tenants, after the first `offset`.

    Raises:
        InvalidOption: `limit` is out of range.
        PolicyDenied: The policy does not allow listing these runs.
    """
    check_integer(limit, "limit", low=1, high=MAX_PAGE_SIZE)
    guard = services.guard
    where = await authorize_listing(guard, scope)
    backlog = await count_runs(replace(where, tenant=None))
    settings: Mapping[str, LimitSetting] = {}
    pauses: Mapping[str, datetime] = {}
    if await guard.may_list("limit", None):
        settings = await services.store.tenants.settings()
        pauses = await services.store.tenants.pauses()
    finder = _PauseFinder(pauses, backlog, services.registry, where)
    counts = _select_tenants(backlog.tenants, settings, where)

    # A policy may be slow, so stop asking it once the page is full.
    names: list[str] = []
    for name in sorted(counts, key=lambda name: (-counts[name].oldest_age, -counts[name].ready, name)):
        if await guard.may_list("run", name):
            names.append(name)
        if len(names) > offset + limit:
            break
    return TenantPage(
        tenants=[
            _build_info(name, counts[name], settings, finder.find(name)) for name in names[offset : offset + limit]
        ],
        counted_at=backlog.counted_at,
        next_offset=offset + limit if len(names) > offset + limit else None,
    )


class _PauseFinder:
    """Attribute the pauses of handlers to tenants.

    A key's value is not proof, because another field can have the same text. The limit's
    declarations or its generated name decide. If they cannot, as in a CLI without the
    application, one of the tenant's runs must have the key.
    """

    def __init__(
        self, pauses: Mapping[str, datetime], backlog: TenantBacklog, registry: Registry, where: RunFilter
    ) -> None:
        self._pauses = pauses
        self._names = set(map(limit_name, pauses))
        self._keys_of_runs = backlog.paused_keys
        # The limit may belong to a queue or a job that is out of scope.
        self._needs_run = replace(where, tenant=None) != RunFilter()
        self._by_tenant: dict[str, set[bool]] = {}
        """For each `key=`, whether its declarations are by tenant. Jobs that share it can differ."""
        limits = [limit for job in registry.definitions for limit in job.limits]
        limits += [limit for queue in registry.queues.values() for limit in queue.limits]
        for limit in limits:
            if limit.key is not None:
                self._by_tenant.setdefault(limit.key, set()).add(limit.by in ("tenant", ("tenant",)))

    def find(self, tenant: str) -> list[HandlerPause]:
        keys = sorted(key for key in match_keys(tenant, self._names) if key in self._pauses)
        return [HandlerPause(limit=limit_name(key), until=self._pauses[key]) for key in keys if self._owns(tenant, key)]

    def _owns(self, tenant: str, key: str) -> bool:
        name = limit_name(key)
        by_tenant = self._by_tenant.get(name, {True, False})
        if limit_tenant(key) is not None or "@" in name:
            by_tenant = {limit_tenant(key) is not None}
        if by_tenant == {True} and not self._needs_run:
            return True
        return True in by_tenant and key in self._keys_of_runs.get(tenant, ())


def _select_tenants(
    counts: Mapping[str, TenantCounts], keys: Collection[str], where: RunFilter
) -> Mapping[str, TenantCounts]:
    """Return the counts of the tenants in scope, including those that have a limit key but no runs."""
    if where.tenant is not None:
        names = [name for name in as_names(where.tenant) if name in counts or limit_key("tenant", name) in keys]
        return {name: counts.get(name, TenantCounts()) for name in names}
    if where != RunFilter():  # Only a run can put a tenant in the scope of a queue or a job.
        return counts
    idle_keys = set(keys).difference(limit_key("tenant", name) for name in counts)
    return {**counts, **{name: TenantCounts() for name in map(limit_value, idle_keys) if name}}


def _build_info(
    name: str, counts: TenantCounts, settings: Mapping[str, LimitSetting], pauses: Sequence[HandlerPause]
) -> TenantInfo:
    unset = LimitSetting(key="", rule=Rule())
    own = settings.get(limit_key("tenant", name), unset)
    shared = settings.get("tenant", unset)
    reason = own.pause_reason or own.cap_reason
    return TenantInfo(
        name=name, **asdict(counts), rule=own.rule, shared_rule=shared.rule, reason=reason, handler_pauses=pauses
    )
