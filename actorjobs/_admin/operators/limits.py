"""List limits and change them by keys that an operator has typed.

The dashboard, the admin API and the CLI all use `LimitControls`. Unlike them,
`runtime.limits` takes a key literally, and can cap a job that is not deployed yet.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from actorjobs._admin.limit_keys import load_key_redactor, redact_usage
from actorjobs._admin.limits import Limits, check_limit_name, edit_cap, remove_cap, set_reason, to_stored_key
from actorjobs._engine.services import Services
from actorjobs._jobs.limits.partition_key import is_digest, limit_name, limit_value
from actorjobs._jobs.limits.secret_keys import is_redacted_key
from actorjobs._jobs.options.limits import CAP_NAMES, Rule
from actorjobs._store.reports import LimitUsage
from actorjobs._support.text import did_you_mean
from actorjobs._support.validation import check_integer
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.limits")

PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitPage:
    """A page of limits.

    Attributes:
        limits: The limits on this page.
        overrides: The overrides by key. A limit can also inherit the override of its name.
        open_breakers: The keys whose circuit breakers are open.
        total: The number of limits on all pages.
        reached: The number of limits on all pages that keep runs from starting.
        next_offset: The offset of the next page, or `None` on the last page.
    """

    limits: Sequence[LimitUsage]
    overrides: Mapping[str, Rule]
    open_breakers: Collection[str]
    total: int
    reached: int
    next_offset: int | None

    def can_remove_cap(self, usage: LimitUsage) -> bool:
        """Return whether a key has an override of its own that is not only a pause."""
        return usage.key in self.overrides and self.overrides[usage.key] != Rule(is_paused=True)

    def can_resume(self, usage: LimitUsage) -> bool:
        """Return whether an operator or a handler has paused a key, or its circuit breaker may be open."""
        if self.overrides.get(usage.key, Rule()).is_paused or usage.paused_until is not None:
            return True
        return usage.rule.breaker is not None and usage.is_full and usage.available_at is not None


class LimitControls:
    """The operations of `Limits`, with a check of the key. The results have redacted keys, which it accepts."""

    def __init__(self, services: Services, limits: Limits) -> None:
        self._services = services
        self._store = services.store
        self._limits = limits

    async def list_page(self, *, limit: int, offset: int = 0) -> LimitPage:
        """Return a page of limits: pauses, then overrides, then the rest, each by the number of waiting runs."""
        check_integer(limit, "limit", low=1, high=MAX_PAGE_SIZE)
        await self._services.guard.require("read", "limit")
        overrides = await self._store.limits.overrides()

        def rank(usage: LimitUsage) -> tuple[bool, bool]:
            own = overrides.get(usage.key, Rule())
            is_paused = own.is_paused or own.concurrency == 0 or usage.paused_until is not None
            return not is_paused, usage.key not in overrides

        usages = sorted(await self._store.limits.usage(limit=None), key=rank)
        end = offset + limit
        redact = (await load_key_redactor(self._store)).redact
        return LimitPage(
            limits=[redact_usage(usage, redact) for usage in usages[offset:end]],
            overrides={redact(key): rule for key, rule in overrides.items()},
            open_breakers=set(map(redact, await self._store.limits.open_breakers())),
            total=len(usages),
            reached=sum(usage.is_full for usage in usages),
            next_offset=end if end < len(usages) else None,
        )

    async def set(
        self,
        text: str,
        *,
        concurrency: int | None = None,
        rate: int | None = None,
        per: float | None = None,
        reason: str | None = None,
    ) -> LimitUsage:
        """Change the given parts of an override, which may be only its reason."""
        key = await self.check_key(text)
        if reason and concurrency is None and rate is None and per is None:
            usage = await set_reason(self._limits, key, reason)
        else:
            usage = await edit_cap(self._limits, key, concurrency=concurrency, rate=rate, per=per, reason=reason)
        return await self._redact(await self._note_if_unused(key, usage))

    async def pause(self, text: str, *, reason: str | None = None) -> LimitUsage:
        key = await self.check_key(text)
        return await self._redact(await self._note_if_unused(key, await self._limits.pause(key, reason=reason)))

    async def resume(self, text: str) -> LimitUsage:
        return await self._redact(await self._limits.resume(await self._find_override(text)))

    async def remove_cap(self, text: str) -> LimitUsage:
        return await self._redact(await remove_cap(self._limits, await self._find_override(text)))

    async def clear(self, text: str) -> LimitUsage:
        return await self._redact(await self._limits.clear(await self._find_override(text)))

    async def _redact(self, usage: LimitUsage) -> LimitUsage:
        return redact_usage(usage, (await load_key_redactor(self._store)).redact)

    async def check_key(self, text: str) -> str:
        """Return a key without the spaces around its name and its value.

        A value keeps its spaces if runs have exactly that value.

        Raises:
            InvalidOption: The key is malformed, or names a limit, a job or a queue that does not exist.
            PolicyDenied: The policy denies the `pause` action for the key.
        """
        name, separator, value = text.partition("=")
        prefix = name.strip() + separator
        if value == value.strip() or not await self._has_runs(prefix + value):
            value = value.strip()
        key = prefix + value
        await self._services.guard.limit(to_stored_key(key))  # A suggestion would reveal other names.
        await check_limit_name(self._store, limit_name(key))
        if prefix in ("job=", "queue="):
            await self._check_exists(key)
        return key

    async def _find_override(self, text: str) -> str:
        """Like `check_key`, but accept any key that has an override, so that a useless override can be removed."""
        overrides = await self._store.limits.overrides()
        for key in (text, text.strip()):
            if key in overrides:
                return key
        return await self.check_key(text)

    async def _check_exists(self, key: str) -> None:
        """Raise `InvalidOption` unless the job or the queue of a cap is declared or has runs."""
        kind, _, name = key.partition("=")
        known = await self._list_jobs() if kind == "job" else await self._list_queues()
        # The listed key of a long name has a digest.
        if to_stored_key(key) in {to_stored_key(f"{kind}={other}") for other in known} or await self._has_runs(key):
            return
        raise InvalidOption(
            f"Unknown {kind} {name[:128]!r}.{did_you_mean(name, known)} If no worker has declared it yet, "
            "pass --app on the command line."
        )

    async def _list_jobs(self) -> Collection[str]:
        workers = await self._store.workers.list()
        published = {job for worker in workers if worker.metadata for job in worker.metadata.jobs}
        return {*self._services.registry.jobs, *published, *await self._store.limits.list_jobs()}

    async def _list_queues(self) -> Collection[str]:
        return {*self._services.registry.queue_names, *(queue.name for queue in await self._store.queues.list())}

    async def _has_runs(self, key: str) -> bool:
        """Return whether any run has the value of a cap, or a running or due run has another key."""
        name, _, value = key.partition("=")
        if name in CAP_NAMES and await self._store.limits.has_runs(name, value):
            return True
        return any(usage.running or usage.waiting for usage in await self._store.limits.usage([to_stored_key(key)]))

    async def _note_if_unused(self, key: str, usage: LimitUsage) -> LimitUsage:
        """Add and log a note if a tenant or a value has no runs, because it may be misspelled."""
        name, value = limit_name(key), limit_value(key)
        # A digest is copied from a list, and does not reveal which runs to look for.
        if value is None or is_digest(value) or is_redacted_key(key):
            return usage
        if name in ("job", "queue") or await self._has_runs(key):
            return usage
        if name == "tenant":
            note = f"Tenant {value!r} has no runs. The change applies to its future runs."
        else:  # The value comes from a payload, so it stays out of the log.
            note = f"This value of {name} has no runs that are running or due. The change applies to its future runs."
        logger.warning("%s", note)
        return replace(usage, notes=(*usage.notes, note))
