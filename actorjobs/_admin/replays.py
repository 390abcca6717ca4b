"""Replay the groups of runs that a bulk replay selects."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, NamedTuple

from actorjobs._admin.bulk import ItemResult
from actorjobs._admin.retries import RefusedTicks
from actorjobs._jobs.dispatch.request import RunHandle
from actorjobs._model.refusals import Refusal
from actorjobs._model.run import Run, RunState
from actorjobs._store.recovery.replays import ReplayRefused
from actorjobs._store.recovery.ticks import ScheduleBusy, get_schedule_name
from actorjobs._store.search.filters import Selection
from actorjobs._store.store import Store
from actorjobs._support.sequences import batched
from actorjobs.errors import ActorJobsError, PolicyDenied, RunNotFound, RunStateConflict, StoreUnavailable

MAX_CONCURRENT_REPLAYS = 50


class Replay(NamedTuple):
    """The new run that replays one run, and the warnings for the operator."""

    handle: RunHandle[Any]
    notes: tuple[str, ...]


class BulkReplay:
    """The state of one bulk replay.

    `dispatch` is `Runs._dispatch_replay`, with the options that apply to every run. `selection` has
    the runs of the operation, including those that have already been replayed.
    """

    def __init__(
        self, store: Store, dispatch: Callable[..., Awaitable[object]], selection: Selection, *, again: bool
    ) -> None:
        self._store = store
        self._dispatch = dispatch
        self._selection = selection
        self._again = again
        self.ticks = RefusedTicks()

    async def apply(self, group: Sequence[Run]) -> Sequence[ItemResult]:
        """Replay runs concurrently, except for ticks, of which a schedule may accept only the first."""
        if any(get_schedule_name(run.meta, run.parent) for run in group):
            return await self.apply_in_order(group)
        skips = await self._find_skips(group)
        results: list[ItemResult] = []
        for page in batched(group, MAX_CONCURRENT_REPLAYS):
            results += await asyncio.gather(*(self._apply_to_run(run, skips) for run in page))
        return results

    async def apply_in_order(self, group: Sequence[Run]) -> Sequence[ItemResult]:
        """Replay runs one at a time."""
        skips = await self._find_skips(group)
        results: list[ItemResult] = []
        for run in group:
            busy = self.ticks.errors.get(get_schedule_name(run.meta, run.parent) or "")
            results.append(busy or await self._apply_to_run(run, skips))
            self.ticks.record(results[-1:])
        return results

    async def _find_skips(self, group: Sequence[Run]) -> Mapping[str, Refusal]:
        run_ids = [run.id for run in group if self._is_repeated(run)]
        return await self._store.runs.find_backfill_skips(run_ids, self._selection) if run_ids else {}

    def _is_repeated(self, run: Run) -> bool:
        return self._again and run.state is RunState.SUCCEEDED

    async def _apply_to_run(self, run: Run, skips: Mapping[str, Refusal]) -> ItemResult:
        if run.id in skips:
            return skips[run.id].attach(ReplayRefused(skips[run.id].reason))
        try:
            # Another caller may be replaying or retrying the same runs concurrently.
            await self._dispatch(run.id, again=self._is_repeated(run), only_if=run.state, in_bulk=True)
        except StoreUnavailable:
            raise
        except (ReplayRefused, ScheduleBusy) as refusal:
            return refusal
        except (RunNotFound, RunStateConflict, PolicyDenied):
            return False
        except ActorJobsError as error:
            return error
        return True
