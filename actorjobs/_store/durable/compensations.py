"""Find the compensations in runs, and in their ancestors and descendants."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from sqlalchemy import Connection, select

from actorjobs._model.callback_key import is_callback_key
from actorjobs._model.journal import GENERATED_KEY, EffectKey, StepKind, StepState, step_digest
from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import Values, is_found
from actorjobs._store.schema.tables import runs, steps
from actorjobs._store.sql.corruption import read_json_column, sanitize_row
from actorjobs._store.sql.run_rows import follow_links

IS_COMPENSATION = steps.c.kind == StepKind.COMPENSATION.value
HAS_COMPENSATED = is_found(select(steps.c.name).where(steps.c.run_id == runs.c.id, IS_COMPENSATION))

_LINKS = ("parent", "replay_of", "replayed_as")
_RUNS = select(*runs.c["id", *_LINKS, "idempotency_key", "deduplication_key", "inserted_at"])
_CHILDREN = _RUNS.where(runs.c.parent.is_not(None))


def find_compensated_descendants(connection: Connection, run_ids: Collection[str]) -> dict[str, dict[str, str]]:
    """Per run, map each child whose keys derive from the run's to a compensated run in its subtree."""
    found: dict[str, dict[str, str]] = {run_id: {} for run_id in run_ids}
    query = select(runs.c.id, runs.c.parent, HAS_COMPENSATED.label("has_compensated"))
    query = query.where(runs.c.parent.is_not(None), runs.c.idempotency_key.startswith(GENERATED_KEY))
    level = {run_id: (run_id, "") for run_id in run_ids}  # The root and the child that lead to each run.
    while level:
        parents = level
        level = {}
        for row in fetch_among(connection, query, runs.c.parent, parents):
            root, child = parents[row["parent"]]
            if row["id"] != root:
                level[row["id"]] = root, child or row["id"]
                if row["has_compensated"]:
                    found[root][child or row["id"]] = row["id"]
    return found


def find_compensated_ancestors(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> dict[str, str]:
    """Return, by run ID, an ancestor that has compensated since the dispatch that led to the run."""
    children = fetch_among(connection, _CHILDREN, runs.c.id, run_ids)
    relatives, journals = _load_relatives(context, connection, children)

    def find_ancestor(child: Values) -> str | None:
        visited: set[str] = set()
        while child["id"] not in visited and (parent := relatives.get(child["parent"])):
            if is_callback_key(_find_original(relatives, child)["idempotency_key"]):
                return None  # A failure callback follows the compensation, which undoes none of its work.
            visited.add(child["id"])
            for run_id in follow_links(relatives, parent, "replayed_as"):
                if journal := journals.get(run_id):
                    origin = _find_origin(journal, relatives, child)
                    if origin is not None and _is_compensation(origin):
                        return None
                    last = next(filter(_is_compensation, reversed(journal.values())), None)
                    if last is not None and (origin is None or origin["seq"] < last["seq"]):
                        return run_id
            child = parent
        return None

    return {child["id"]: ancestor for child in children if (ancestor := find_ancestor(child))}


def find_compensating_children(
    context: StoreContext, connection: Connection, run_ids: Iterable[str]
) -> defaultdict[str, list[str]]:
    """Return, by run ID, the unsuccessful runs that the run's compensations have dispatched."""
    query = _CHILDREN.where(runs.c.state != RunState.SUCCEEDED.value).order_by(runs.c.id)
    children = fetch_among(connection, query, runs.c.parent, run_ids)
    relatives, journals = _load_relatives(context, connection, children)
    found = defaultdict[str, list[str]](list)
    for child in children:
        if _is_from_compensation(journals[child["parent"]], relatives, child):
            found[child["parent"]].append(child["id"])
    return found


def find_cancelable_children(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> list[Values]:
    """Return the children of these runs, except those that compensate or report a failure."""
    query = _CHILDREN.add_columns(runs.c.state).where(runs.c.namespace == context.namespace)
    children = fetch_among(connection, query, runs.c.parent, run_ids)
    relatives, journals = _load_relatives(context, connection, children)
    return [
        child
        for child in children
        if not is_callback_key(_find_original(relatives, child)["idempotency_key"])
        and not _is_from_compensation(journals[child["parent"]], relatives, child)
    ]


def _load_relatives(
    context: StoreContext, connection: Connection, rows: Sequence[Values]
) -> tuple[dict[str, Values], defaultdict[str, dict[str, Values]]]:
    """Load the ancestors and replays of runs, and each compensated run's entries by `step_digest`."""
    relatives: dict[str, Values] = {}
    while ids := {row[link] for row in rows for link in _LINKS if row[link]}.difference(relatives):
        rows = fetch_among(connection, _RUNS, runs.c.id, ids)
        relatives |= {row["id"]: row for row in rows}
    compensated = context.fetch_by_id(connection, _RUNS.where(HAS_COMPENSATED), relatives)
    journals = defaultdict[str, dict[str, Values]](dict)
    for stored in fetch_among(connection, select(steps).order_by(steps.c.seq), steps.c.run_id, compensated):
        row = sanitize_row(steps, context.cipher.decrypt_row(stored))[0]
        digest = step_digest(compensated[row["run_id"]]["deduplication_key"] or row["run_id"], row["name"])
        journals[row["run_id"]][digest] = row
    return relatives, journals


def _find_original(relatives: Mapping[str, Values], run: Values) -> Values:
    """Return the first run in a sequence of replays."""
    *_, original = follow_links(relatives, run, "replay_of").values()
    return original


def _is_from_compensation(journal: Mapping[str, Values], relatives: Mapping[str, Values], child: Values) -> bool:
    origin = _find_origin(journal, relatives, child)
    return origin is not None and _is_compensation(origin)


def _find_origin(journal: Mapping[str, Values], relatives: Mapping[str, Values], child: Values) -> Values | None:
    """Return the entry that dispatched a child, if the journal has it."""
    original = _find_original(relatives, child)
    key = original["idempotency_key"] or ""
    if origin := journal.get(EffectKey.parse(key).step):
        return origin
    for entry in journal.values():
        if entry["kind"] == StepKind.DISPATCH:
            recorded = read_json_column(entry, "result", list, [])  # The child's ID, and whether it already existed.
            if recorded and recorded[0] == original["id"]:
                return entry
    if key.startswith(GENERATED_KEY) or is_callback_key(key):
        return None
    # A key of the caller's own does not name the step, so find the step that was running. A tie favors a compensation.
    created_at = original["inserted_at"]
    later = [entry for entry in journal.values() if entry["at"] >= created_at or entry["state"] == StepState.PENDING]
    running = (
        entry for entry in later if _is_compensation(entry) and (entry["started_at"] or entry["at"]) <= created_at
    )
    return next(running, later[0] if later else None)


def _is_compensation(entry: Values) -> bool:
    return bool(entry["kind"] == StepKind.COMPENSATION)
