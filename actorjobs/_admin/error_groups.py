"""Runs that have failed, grouped by cause: `runtime.errors`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

from typing_extensions import Unpack

from actorjobs._admin.filters import Criteria, authorize_filter
from actorjobs._engine.services import Services
from actorjobs._model.run import Run
from actorjobs._store.records import ErrorGroup
from actorjobs.errors import RunNotFound


class Errors:
    """Dead letters and runs that are being retried. The id of a group selects its runs: `runs.replay_many(error=...)`.

    A group has one job, one exception class, one place in the application, and a message that differs in numbers only.
    """

    def __init__(self, core: Services) -> None:
        self._store = core.store
        self._guard = core.guard

    async def list(self, **criteria: Unpack[Criteria]) -> Sequence[ErrorGroup]:
        """The 200 largest groups, the largest first. With the criteria of `runs.list`, only such runs count."""
        return await self._readable(await self._store.errors.list(None, await authorize_filter(self._guard, criteria)))

    async def get(self, group_id: str, **criteria: Unpack[Criteria]) -> ErrorGroup:
        """`RunNotFound` if no run fails for this cause any more."""
        found = await self._readable(
            await self._store.errors.list(group_id, await authorize_filter(self._guard, criteria))
        )
        if not found:
            raise RunNotFound(f"no run fails with an error of group {group_id[:16]!r} any more")
        return found[0]

    async def _readable(self, groups: Sequence[ErrorGroup]) -> Sequence[ErrorGroup]:
        """Those whose example the caller may read: its message is shown."""
        if not self._guard.is_on:
            return groups
        examples = await self._store.runs.get_each([group.example for group in groups])
        return [
            group
            for group, run in zip(groups, examples, strict=True)
            if isinstance(run, Run) and await self._guard.may_read(run)
        ]

    async def recent_counts(self, **criteria: Unpack[Criteria]) -> Mapping[str, Mapping[datetime, int]]:
        """For each group, how many of the failing runs were accepted in each half hour of the last day."""
        return await self._store.errors.recent_counts(await authorize_filter(self._guard, criteria))
