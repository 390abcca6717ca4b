"""Detect changes to many runs with a fixed number of statements."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace

from sqlalchemy import Connection

from actorjobs._model.run import RunState
from actorjobs._model.stamps import RunStamp
from actorjobs._store.dependencies.graph import find_failed_dependencies, find_pending_dependencies
from actorjobs._store.schema.bulk import MAX_LIST_SIZE
from actorjobs._store.sql.syntax import SqlSyntax, statement
from actorjobs._support.sequences import batched


def fetch_stamps(connection: Connection, syntax: SqlSyntax, run_ids: Iterable[str]) -> Mapping[str, RunStamp]:
    """Return the stamps of the runs that exist, by ID."""
    stamps = _fetch_own_stamps(connection, syntax, run_ids)
    scheduled = [run_id for run_id, stamp in stamps.items() if stamp.state == RunState.SCHEDULED]
    pending: defaultdict[str, set[str]] = defaultdict(set)
    for dependent_id, depends_on_id in find_pending_dependencies(connection, scheduled):
        pending[dependent_id].add(depends_on_id)
    blocked = [run_id for run_id in scheduled if run_id in pending]
    failed = find_failed_dependencies(connection, blocked)
    link_ids = {run_id: _follow_links(pending, run_id) for run_id in blocked}
    links = _fetch_own_stamps(connection, syntax, set(link_ids.values()))
    for run_id, link_id in link_ids.items():
        stamps[run_id] = replace(stamps[run_id], link=links.get(link_id), has_failed_dependency=run_id in failed)
    return stamps


def _follow_links(pending: Mapping[str, set[str]], run_id: str) -> str:
    """Follow sole pending dependencies, as `find_current_link` does with a query per run."""
    seen: set[str] = set()  # Corrupt rows can form a cycle.
    while run_id not in seen and len(pending.get(run_id, ())) == 1:
        seen.add(run_id)
        [run_id] = pending[run_id]
    return run_id


def _fetch_own_stamps(connection: Connection, syntax: SqlSyntax, run_ids: Iterable[str]) -> dict[str, RunStamp]:
    last_event = "SELECT MAX(e.id) FROM actorjobs_events e WHERE e.run_id = actorjobs_runs.id"
    columns = f"{syntax.id_text}, state, progress, progress_at, seq, attempt, available_at, ({last_event})"
    query = statement(syntax, f"SELECT {columns} FROM actorjobs_runs WHERE {syntax.in_ids}")
    stamps: dict[str, RunStamp] = {}
    for chunk in batched(list(run_ids), MAX_LIST_SIZE):
        for run_id, state, progress, progress_at, *history in connection.execute(
            query, {"ids": syntax.pack_ids(chunk)}
        ):
            stamps[run_id] = RunStamp(state=state, history=tuple(history), progress=(run_id, progress, progress_at))
    return stamps
