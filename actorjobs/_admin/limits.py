"""Shows and changes limits, and pauses tenants: `runtime.limits`. Every process follows within a second."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from actorjobs._admin.audit import OMITTED, Audit
from actorjobs._admin.filters import check_strings
from actorjobs._engine.services import Services
from actorjobs._jobs import Rule, check_setting, limit_key
from actorjobs._jobs.options.limits import MAX_LIMIT, MAX_PERIOD
from actorjobs._jobs.partitions import DYNAMIC, limit_name
from actorjobs._store.records import LimitUsage
from actorjobs._support.clock import Duration, seconds
from actorjobs._support.text import did_you_mean
from actorjobs._support.validation import check_integer
from actorjobs.errors import InvalidOption


class Limits:
    """The limits of this namespace.

    A key is what `list` shows, as in "crm-api" or "customer_id=42". "customer_id" stands for all customers.
    "tenant=acme", "queue=emails" and "job=mail:send" work even if nothing declares such a limit.
    """

    def __init__(self, core: Services, audit: Audit) -> None:
        self._audit = audit
        self._context = core
        self._store = core.store

    async def list(self, *, limit: int = 100) -> Sequence[LimitUsage]:
        """The limits that are declared, set or used, those for which most runs wait first."""
        await self._context.guard.runs()
        return await self._store.limits.usage(most=check_integer(limit, "limit", low=1, high=10_000))

    async def set(
        self,
        key: str,
        *,
        concurrency: int | None = None,
        rate: int | None = None,
        per: Duration = 1.0,
        reason: str | None = None,
    ) -> LimitUsage:
        """Let at most `concurrency` runs with this key work at once, and `rate` start in `per` seconds. None leaves
        that as it is. This replaces the limits of the same kind that the application declares."""
        if concurrency is None and rate is None:
            raise InvalidOption("say what to set, concurrency or rate")
        rule = Rule(
            concurrency=None
            if concurrency is None
            else check_integer(concurrency, "concurrency", low=0, high=MAX_LIMIT),
            rate=None
            if rate is None
            else (check_integer(rate, "rate", low=1, high=MAX_LIMIT), seconds(per, "per", low=0.01, high=MAX_PERIOD)),
        )
        return await self._change("set", key, lambda before: before.overridden_by(rule), reason, more=f" to {rule}")

    async def pause(self, key: str, *, reason: str | None = None) -> LimitUsage:
        """Start no more runs with this key. Those at work go on."""
        return await self._change("pause", key, lambda before: replace(before, is_paused=True), reason)

    async def resume(self, key: str) -> LimitUsage:
        """Start runs with this key again, also if a breaker has paused them. Its other limits hold as before."""
        return await self._change("resume", key, lambda before: replace(before, is_paused=None), None, resume=True)

    async def clear(self, key: str) -> LimitUsage:
        """Go back to what the application declares. This ends the pause of a breaker, too."""
        return await self._change("clear", key, lambda before: Rule(), None, resume=True)

    async def _change(
        self,
        act: str,
        key: str,
        change: Callable[[Rule], Rule],
        reason: str | None,
        *,
        resume: bool = False,
        more: str = "",
    ) -> LimitUsage:
        """`InvalidOption` for a key that no run could have."""
        check_strings(reason=reason)
        name, has_value, value = check_setting(key).partition("=")
        if has_value and not value.startswith("#"):
            key = limit_key(name, value)
        await self._context.guard.limit(key)
        known = {*DYNAMIC, *(limit_name(one.key) for one in await self._store.limits.usage(most=10_000))}
        known.update(limit_name(one.key) for one in await self._store.limits.settings())
        if name not in known:
            raise InvalidOption(f"nothing has a limit {name!r}{did_you_mean(name, known)}")
        await self._store.limits.set(key, change, reason, resume=resume)
        told = f"{name}={OMITTED}" if has_value and name not in DYNAMIC else key  # such a value comes from payloads
        await self._audit.record_done(
            act, f"limit {told}{more}", reason=reason, tenant=value if name == "tenant" else None
        )
        settings = {one.key: one.rule for one in await self._store.limits.settings()}
        self._store.limits.partitions.settings = settings  # at once here, and within a second elsewhere
        self._context.notifier.wake()
        self._context.events.setting_changed(
            "limit_changed", key=key, rule=str(settings.get(key, "as declared")), reason=reason
        )
        [use] = await self._store.limits.usage([key]) or [
            LimitUsage(key=key, rule=Rule(), is_full=False, available_at=None, running=0, waiting=0, is_set=False)
        ]
        return use
