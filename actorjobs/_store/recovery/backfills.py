"""Find the runs that a bulk replay with `again=True` skips, so that it repeats each effect once."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from sqlalchemy import Connection

from actorjobs._model.refusals import DESCENDANT, REPEAT, Refusal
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
) -> dict[str, Refusal]:
    """Return the reason to skip each of these succeeded runs, if there is one, by run ID."""
    family = _fetch_with_ancestors(context, connection, run_ids)
    parent_ids = _list_parents(family.values())
    selected_ids = filter_selected(context, connection, selection, parent_ids)
    selects_replays = False
    in_any_state = selection
    if isinstance(selection, RunFilter):
        selects_replays = bool(selection.is_replay)
        in_any_state = replace(selection, state=None)  # The replay of an ancestor may not have succeeded yet.
    matching_ids = filter_selected(context, connection, in_any_state, parent_ids)

    skips: dict[str, Refusal] = {}
    for run_id in family.keys() & run_ids:
        run, *ancestors = follow_links(family, family[run_id], lambda run: run.parent).values()
        if not selects_replays and _results_from_repeat(run, ancestors, matching_ids):
            skips[run_id] = REPEAT
        elif any(ancestor.id in selected_ids or ancestor.was_repeated for ancestor in ancestors):
            skips[run_id] = DESCENDANT
    return skips


def _fetch_with_ancestors(context: StoreContext, connection: Connection, run_ids: Collection[str]) -> dict[str, _Run]:
    family: dict[str, _Run] = {}
    while level := context.fetch_by_id(connection, _Run, run_ids):
        family |= level
        run_ids = _list_parents(level.values()) - family.keys()
    return family


def _list_parents(children: Iterable[_Run]) -> set[str]:
    return {run.parent for run in children if run.parent}


def _results_from_repeat(run: _Run, ancestors: Iterable[_Run], matching_ids: Collection[str]) -> bool:
    for ancestor in ancestors:
        if ancestor.is_repeat and ancestor.id in matching_ids:
            return True
    return run.is_repeat
