"""Policies decide who may do what with runs and queues. A policy that fails or is too slow denies access."""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import Any, Final, Literal, Protocol, TypeAlias

from actorjobs._jobs.dispatch.routing import current_tenant
from actorjobs._model.run import Envelope, Run
from actorjobs.errors import InvalidOption, PolicyDenied

logger = logging.getLogger("actorjobs.policy")

Action: TypeAlias = Literal["enqueue", "read", "cancel", "replay", "retry", "reschedule", "send", "delete", "pause"]
"""`replay` creates a new run, its `envelope`, from an old one; `enqueue` is not checked for it. `retry` reopens a run.
`pause` covers pausing, resuming and scaling a queue, changing a limit, and pausing and resuming a
schedule. Who makes a schedule needs `enqueue` for its runs."""

ANSWER_SECONDS: Final = 5.0
"""If a policy takes longer than this, access is denied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """One request for access.

    `caller` is the current tenant of the code that makes the call, `tenant` the owner of the run. Lists and counts of
    runs are checked twice: first as a whole, without `run` and `envelope` and with the tenant of the filter; then for
    each run found.
    """

    action: Action
    caller: str | None
    tenant: str | None = None
    job: str | None = None
    queue: str | None = None
    run: Run | None = None
    envelope: Envelope | None = None


class Target(Protocol):
    """What access is asked for: something with an owner, a job and a queue."""

    @property
    def tenant(self) -> str | None: ...

    @property
    def job(self) -> str: ...

    @property
    def queue(self) -> str: ...


class Policy(Protocol):
    """The application's policy: any object with this method."""

    def allows(self, access: Access, /) -> Awaitable[bool] | bool:
        """Return True to allow. Any other value, an exception, or no answer within five seconds denies."""
        ...


class Guard:
    """Checks access with the application's policy. Without a policy, everything is allowed."""

    def __init__(self, policy: Policy | None) -> None:
        if policy is not None and (isinstance(policy, type) or not callable(getattr(policy, "allows", None))):
            raise InvalidOption("policy= takes an object, not a class, with a method allows(access)")
        self._policy = policy
        self.is_on = policy is not None

    async def enqueue(self, envelope: Envelope) -> None:
        """`PolicyDenied` unless this run may be dispatched."""
        if self._policy is not None:
            await self._check(_access("enqueue", envelope, envelope=envelope))

    async def run(self, action: Action, run: Run, envelope: Envelope | None = None) -> None:
        """`PolicyDenied` unless the action is allowed for the run. `envelope` is the new run of a replay."""
        if self._policy is not None:
            await self._check(_access(action, run, run=run, envelope=envelope))

    async def may_read(self, run: Run) -> bool:
        """Whether a list may show the run."""
        return self._policy is None or await self._allows(_access("read", run, run=run))

    async def runs(self, *, tenant: str | None = None, job: str | None = None, queue: str | None = None) -> None:
        """`PolicyDenied` unless the runs of this filter may be listed and counted."""
        if self._policy is not None:
            await self._check(Access(action="read", caller=current_tenant(), tenant=tenant, job=job, queue=queue))

    async def batch(self, action: Action, tenant: str | None) -> None:
        """`PolicyDenied` unless the action is allowed for a batch of this tenant as a whole."""
        if self._policy is not None:
            await self._check(Access(action=action, caller=current_tenant(), tenant=tenant))

    async def may_list(self, tenant: str | None) -> bool:
        """The same as an answer."""
        return self._policy is None or await self._allows(Access(action="read", caller=current_tenant(), tenant=tenant))

    async def queue(self, name: str) -> None:
        """`PolicyDenied` unless the queue may be paused, resumed and scaled."""
        if self._policy is not None:
            await self._check(Access(action="pause", caller=current_tenant(), queue=name))

    async def limit(self, key: str) -> None:
        """`PolicyDenied` unless the limit with this key may be changed."""
        if self._policy is not None:
            name, _, value = key.partition("=")
            tenant, job, queue = (value if name == kind else None for kind in ("tenant", "job", "queue"))
            await self._check(Access(action="pause", caller=current_tenant(), tenant=tenant, job=job, queue=queue))

    async def schedule(self, action: Action, schedule: Target) -> None:
        """`PolicyDenied` unless the action is allowed for the schedule, which has the tenant, job and queue of its
        runs."""
        if self._policy is not None:
            await self._check(_access(action, schedule))

    async def may_see(self, schedule: Target) -> bool:
        """Whether a list may show the schedule."""
        return self._policy is None or await self._allows(_access("read", schedule))

    async def _check(self, access: Access) -> None:
        if not await self._allows(access):
            what = access.job or access.queue or "runs"
            raise PolicyDenied(f"the application's policy does not allow to {access.action} {what!r} here")

    async def _allows(self, access: Access) -> bool:
        assert self._policy is not None
        began = time.monotonic()
        try:
            answer = self._policy.allows(access)
            if inspect.isawaitable(answer):
                async with asyncio.timeout(ANSWER_SECONDS):
                    answer = await answer
        except Exception:
            logger.exception("the policy raised an error for %r: access is denied", access.action)
            return False
        # A policy that blocks the event loop cannot be interrupted, but its answer is too late.
        return answer is True and time.monotonic() - began < ANSWER_SECONDS


def _access(action: Action, to: Target, **what: Any) -> Access:
    return Access(action=action, caller=current_tenant(), tenant=to.tenant, job=to.job, queue=to.queue, **what)
