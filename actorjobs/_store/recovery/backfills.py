"""Find the runs that a bulk replay with `again=True` skips, so that it repeats each effect once."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace

from sqlalchemy import Connection

from actorjobs._model.run import RunFilter
from actorjobs._model.work_key import is_key_of_repeat
from actorjobs._store.context import StoreContext
from actorjobs._store.search.filters import Selection, filter_selected
from actorjobs._store.sql.run_rows import follow_links
from actorjobs._store.sql.run_types import RunStatus


@dataclass(frozen=True)
class _Run(RunStatus):
    parent: str | None
    replayed_as: str | None
    work_key: str | None

    @property
    def is_repeat(self) -> bool:
        return is_key_of_repeat(self.work_key)

    @property
    def was_repeated(self) -> bool:
        return self.has_succeeded and self.replayed_as is not None


def find_backfill_skips(
    context: StoreContext, connection: Connection, run_ids: Collection[str], selection: Selection
) -> dict[str, str]:
    """Return the reason to skip each of these succeeded runs, if there is one, by run ID."""
    family: dict[str, _Run] = {}
    pending = run_ids
    while level := context.fetch_by_id(connection, _Run, pending):
        family |= level
        pending = {run.parent for run in level.values() if run.parent} - family.keys()
    selects_replays = isinstance(selection, RunFilter) and bool(selection.is_replay)
    parent_ids = {run.parent for run in family.values() if run.parent}
    selected_ids = filter_selected(context, connection, selection, parent_ids)
    # The replay of an ancestor may not have succeeded yet.
    in_any_state = replace(selection, state=None) if isinstance(selection, RunFilter) else selection
    matching_ids = filter_selected(context, connection, in_any_state, parent_ids)

    skips: dict[str, str] = {}
    for run_id in family.keys() & run_ids:
        run, *ancestors = follow_links(family, family[run_id], lambda run: run.parent).values()
        repeated = next((other for other in ancestors if other.id in selected_ids or other.was_repeated), None)
        matching = [run, *(other for other in ancestors if other.id in matching_ids)]
        if not selects_replays and any(other.is_repeat for other in matching):
            skips[run_id] = (
                "It was skipped, because it results from an earlier replay with again=True. "
                "To repeat the replays too, pass replayed=True, or --replayed."
            )
        elif repeated is not None:
            skips[run_id] = (
                f"It was skipped, because the replay of its ancestor, run {repeated.id}, dispatches it again."
            )
    return skips
