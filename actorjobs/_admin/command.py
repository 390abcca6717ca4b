"""The parts that the commands on runs share.

Cancel, retry, replay, reschedule, and delete each have a module with one `Command`, which
Python, the CLI, the admin API, and the dashboard all call. Its `apply_to_one` and
`apply_to_plan` select runs and report the result, and change them through the same
operation of the store. `docs/reference/recovery-rules.md` lists their differences.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Protocol

from actorjobs._admin.bulk import Bulk
from actorjobs._admin.context import AdminContext
from actorjobs._engine.services import Services
from actorjobs._jobs.policy import Action, Target
from actorjobs._model.run import Run
from actorjobs._support.lifetime import ExpiringVar
from actorjobs._support.sequences import batched
from actorjobs.errors import PolicyDenied

_PAGE_SIZE = 200

_is_in_scope: ExpiringVar[Callable[[Target], bool]] = ExpiringVar("actorjobs_retry_scope")


def including_only(is_in_scope: Callable[[Target], bool]) -> AbstractContextManager[None]:
    """Restrict the children and chain links that the commands in a block, or in its tasks, may include."""
    return _is_in_scope.bind(is_in_scope)


async def select_allowed(services: Services, action: Action, run_ids: Sequence[str]) -> Sequence[str]:
    """Return the runs that an action may include, given the policy and the scope of `including_only`."""
    guard = services.guard
    is_in_scope = _is_in_scope.get()
    if is_in_scope is None and not guard.is_enabled:
        return run_ids
    allowed: set[str] = set()
    for page in batched(run_ids, _PAGE_SIZE):
        # Only a policy reads the contents.
        for run in await services.store.runs.get_existing(page, omit_large=not guard.has_policy):
            if is_in_scope is None or is_in_scope(run):
                with suppress(PolicyDenied):
                    await guard.require_on(action, run)
                    allowed.add(run.id)
    return [run_id for run_id in run_ids if run_id in allowed]


class Resolve(Protocol):
    async def __call__(self, run_id: str, *, merge: bool) -> Run: ...


class Command:
    """The base class for the commands."""

    def __init__(self, context: AdminContext, bulk: Bulk, resolve: Resolve) -> None:
        self._context = context
        self._services = context.services
        self._store = context.services.store
        self._guard = context.services.guard
        self._events = context.services.events
        self._registry = context.services.registry
        self._audit = context.audit
        self._bulk = bulk
        self._resolve = resolve

    async def _resolve_for(self, action: Action, run_id: str) -> Run:
        """Fetch the run that an action changes, and raise `PolicyDenied` unless the policy allows that."""
        run = await self._resolve(run_id, merge=True)
        await self._guard.require_on(action, run)
        return run
