"""Authorization policies for runs, queues, and schedules.

Checks fail closed, so a policy that raises or times out denies access.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import time
from collections.abc import Awaitable
from dataclasses import dataclass, replace
from typing import Any, Final, Literal, Protocol, TypeAlias

from actorjobs._jobs.dispatch.routing import current_tenant, external_publisher
from actorjobs._jobs.partition_key import limit_name, limit_value
from actorjobs._model.run import Envelope, Run
from actorjobs.errors import InvalidOption, PolicyDenied

logger = logging.getLogger("actorjobs.policy")

Action: TypeAlias = Literal["enqueue", "read", "cancel", "replay", "retry", "reschedule", "send", "delete", "pause"]
"""The operation that a `Policy` is authorizing.

- `"enqueue"`: Dispatch a run, or create a schedule that dispatches runs.
- `"read"`: Fetch, list, or count runs, batches, or schedules.
- `"cancel"`, `"reschedule"`, `"delete"`: Apply that operation to a run.
- `"replay"`: Create a new run (`Access.envelope`) from an existing run. `"enqueue"` is
  not checked for the new run.
- `"retry"`: Reopen a finished run.
- `"send"`: Send a message to a run.
- `"pause"`: Pause, resume, or scale a queue, change a limit, or pause or resume a
  schedule.
"""

POLICY_TIMEOUT: Final = 5.0
"""The time limit for a policy decision, in seconds. Slower decisions deny access."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Access:
    """An authorization request, as passed to `Policy.allows`.

    Listing or counting runs is authorized in two stages. The query is checked first,
    with the filter's tenant and without `run` or `envelope`. Then each matching run is
    checked.

    Attributes:
        action: The requested operation.
        caller: The `current_tenant()` of the calling code, or `None`.
        tenant: The tenant that owns the run, batch, or schedule, or `None`.
        job: The job name, if the request concerns a single job.
        queue: The queue name, if the request concerns a single queue.
        run: The existing run that the operation applies to, if any.
        envelope: The run to be created by an `"enqueue"` or a `"replay"`, if any.
        is_external: Whether an `"enqueue"` is for a job that was published to RabbitMQ,
            by a `Producer` or any other client. `caller` is then the tenant that the
            message claims, which nothing has verified.
        publisher: The RabbitMQ user that published the job, or `None` if the message
            has no `user_id` property. RabbitMQ verifies this property.
    """

    action: Action
    caller: str | None
    tenant: str | None = None
    job: str | None = None
    queue: str | None = None
    run: Run | None = None
    envelope: Envelope | None = None
    is_external: bool = False
    publisher: str | None = None


class Target(Protocol):
    """The subject of an access check, such as a run, an envelope, or a schedule."""

    @property
    def tenant(self) -> str | None: ...

    @property
    def job(self) -> str: ...

    @property
    def queue(self) -> str: ...


class Policy(Protocol):
    """An application's authorization policy.

    Pass any object with an `allows` method as `Runtime(policy=...)`. A denied operation
    raises `PolicyDenied`, and lists omit the runs that the caller may not read. Without
    a policy, everything is allowed.

    Example:
        ```python
        class OwnTenantOnly:
            async def allows(self, access: aj.types.Access) -> bool:
                return access.caller in (None, access.tenant)


        runtime = aj.Runtime(jobs=[send_welcome], policy=OwnTenantOnly())
        ```
    """

    def allows(self, access: Access, /) -> Awaitable[bool] | bool:
        """Decide whether an operation is allowed.

        The method can be `def` or `async def`. It runs on the event loop, so it must
        not block.

        Args:
            access: The operation, the caller, and the target.

        Returns:
            `True` to allow the operation. Any other value denies it, as does raising an
            exception or taking more than five seconds.
        """
        ...


class PolicyFailed(PolicyDenied):
    """The policy raised an error or timed out while checking a published job."""


class Guard:
    """The enforcer of the application's policy. With no policy, it allows everything."""

    def __init__(self, policy: Policy | None) -> None:
        if policy is not None and (isinstance(policy, type) or not callable(getattr(policy, "allows", None))):
            raise InvalidOption("policy= expects an instance (not a class) with an allows(access) method.")
        self._policy = policy
        self.is_enabled = policy is not None

    async def enqueue(self, envelope: Envelope) -> None:
        """Raise `PolicyDenied` unless the envelope may be dispatched."""
        if self._policy is not None:
            access = _access("enqueue", envelope, envelope=envelope)
            publisher = external_publisher.get()
            if publisher is not None:
                access = replace(access, is_external=True, publisher=publisher.user)
            await self._check(access)

    async def require(
        self, action: Action, *, tenant: str | None = None, job: str | None = None, queue: str | None = None
    ) -> None:
        """Raise `PolicyDenied` unless the action is allowed for this tenant, job, and queue."""
        if self._policy is not None:
            await self._check(Access(action=action, caller=current_tenant(), tenant=tenant, job=job, queue=queue))

    async def require_on(self, action: Action, target: Target, envelope: Envelope | None = None) -> None:
        """Raise `PolicyDenied` unless the action is allowed on the target.

        For a replay, `envelope` is the new run.
        """
        if self._policy is not None:
            await self._check(_access(action, target, envelope=envelope))

    async def limit(self, key: str) -> None:
        """Raise `PolicyDenied` unless the limit with this key may be changed."""
        name = limit_name(key)
        value = limit_value(key) or ""
        tenant, job, queue = (value if name == kind else None for kind in ("tenant", "job", "queue"))
        await self.require("pause", tenant=tenant, job=job, queue=queue)

    async def may_read(self, target: Target) -> bool:
        """Return `True` if the run or schedule may appear in a list."""
        return self._policy is None or await self._allows(_access("read", target))

    async def may_list(self, tenant: str | None) -> bool:
        """Return `True` if the caller has read access to this tenant."""
        return self._policy is None or await self._allows(Access(action="read", caller=current_tenant(), tenant=tenant))

    async def _check(self, access: Access) -> None:
        allowed = await self._decide(access)
        if allowed is None and access.is_external:  # No caller is there to retry, so the worker must.
            raise PolicyFailed("The application's policy raised an error or timed out. See the worker's log.")
        if not allowed:
            target = access.job or access.queue or "runs"
            raise PolicyDenied(f"The application's policy denied the {access.action!r} action on {target!r}.")

    async def _allows(self, access: Access) -> bool:
        return bool(await self._decide(access))

    async def _decide(self, access: Access) -> bool | None:
        """Return the policy's decision, or `None` if it failed to make one in time."""
        assert self._policy is not None
        started_at = time.monotonic()
        try:
            allowed = self._policy.allows(access)
            if inspect.isawaitable(allowed):
                async with asyncio.timeout(POLICY_TIMEOUT):
                    allowed = await allowed
        except Exception:
            logger.exception("Policy raised an error for action %r; denying access", access.action)
            return None
        # A policy that blocks the event loop cannot be interrupted, so check the elapsed time as well.
        return allowed is True if time.monotonic() - started_at < POLICY_TIMEOUT else None


def _access(action: Action, target: Target, **details: Any) -> Access:
    details["run"] = target if isinstance(target, Run) else None
    return Access(
        action=action, caller=current_tenant(), tenant=target.tenant, job=target.job, queue=target.queue, **details
    )
