"""Let a dispatch in a caller's transaction acquire its unique key after the commit.

A caller can keep its transaction open for any length of time, so a dispatch with
`Unique(while_="queued")` must lock neither the key nor the run that holds it. It inserts
a *deferred* run instead, which is blocked by the dependency `COMMIT`. Other transactions
can see that row only after the commit, so the dependency is always met. The dependency
check then gives the run its key, or merges it into the holder.

The outcome is that of a dispatch without a transaction. The deferred run keeps its
`Ordered` position while it is blocked, and is timed from its dispatch. A merge gives its
messages and dependents to the holder, deletes the run, and keeps its ID as an alias.

SQLite has one writer, so it defers nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import Connection, select

from actorjobs._codec import decode, encode
from actorjobs._model.merging import COMMIT, TIMING_KEY
from actorjobs._model.run import BLOCKED_UNTIL, Envelope
from actorjobs._model.unique_digest import DigestKind, UniqueDigest
from actorjobs._store.context import StoreContext, delete_runs
from actorjobs._store.dependencies.graph import IS_BLOCKED
from actorjobs._store.dependencies.successors import transfer_schedules
from actorjobs._store.limits.order_keys import OrderKeys
from actorjobs._store.schema.bulk import insert_rows, update_runs
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import OrderRank, aliases, dependencies, runs
from actorjobs._store.sql.corruption import read_json
from actorjobs._store.sql.dialect import KeyRange
from actorjobs._store.sql.new_rows import NewRow, NewRun
from actorjobs._store.sql.run_types import KeyedRun, RunId, RunRow
from actorjobs._store.versions.keys import fetch_in_ranges
from actorjobs.errors import PayloadInvalid

_DEFERRED_IDS = (
    select(runs.c.id)
    .join(dependencies, dependencies.c.dependent_id == runs.c.id)
    .where(dependencies.c.depends_on_id == COMMIT, *IS_BLOCKED)
    .order_by(runs.c.inserted_at, runs.c.insert_seq)
)


@dataclass(frozen=True)
class _DeferredRun(RunId):
    inserted_at: datetime
    uniqueness_config: str | None


def find_deferrable(
    context: StoreContext, connection: Connection, new: Mapping[int, NewRun], *, in_user_tx: bool
) -> list[int]:
    """Return the positions of the dispatches to defer.

    Outside a caller's transaction, those are the dispatches that would otherwise
    overtake a deferred run.
    """
    if not context.dialect.syntax.locks:
        return []
    candidates: dict[int, KeyRange] = {}
    for index, (envelope, row) in new.items():
        digest = row["unique_digest"]
        if envelope.unique is None or digest is None:
            continue
        is_unique_while_queued = UniqueDigest.parse(digest).holder == DigestKind.QUEUED
        if is_unique_while_queued and envelope.unique.get("on_conflict", "return") != "raise":
            candidates[index] = _to_range(row["tenant"], row["job"], digest)
    if in_user_tx:
        return list(candidates)
    duplicates = fetch_in_ranges(context, connection, KeyedRun, "unique_digest", list(candidates.values()))
    return [index for index, rows in zip(candidates, duplicates, strict=True) if rows]


def defer(new: NewRun) -> NewRun:
    """Return a blocked run that holds no key. Its rule records the timing of the dispatch."""
    envelope, row = new
    timing = envelope.model_dump(mode="json", include={"delay", "run_at", "expires_in"})
    digest = UniqueDigest.parse(row["unique_digest"] or "")._replace(holder=DigestKind.DEFERRED + row["id"])
    blocked = envelope.model_copy(update={"run_at": BLOCKED_UNTIL, "delay": None, "expires_in": None, "unique": None})
    rule = {**(envelope.unique or {}), TIMING_KEY: timing}
    rule.pop("defaults", None)  # The first link of a chain takes no input, so its payload is final.
    blocked_row: NewRow = {
        **row,
        "uniqueness_config": encode(rule),
        "unique_digest": str(digest),
        "expires_in": None,
        "partition_key": "",
    }
    return NewRun(blocked, blocked_row)


def pin_deferred(context: StoreContext, connection: Connection, rows: Iterable[NewRow]) -> None:
    """Record the positions of new deferred runs, so that the runs behind them wait for the merge.

    The position of a delayed run is its due time, so it blocks nothing that is due earlier.
    It needs none in the implied order of its unique key, whose later dispatches are deferred too.
    """
    with_key: list[str] = []
    without_key: list[str] = []  # A delayed run normally gets its key from the claim that finds it due.
    for row in rows:
        if row["order_key"]:
            with_key.append(row["id"])
        elif context.partitions.declares_order(row["job"], row["queue"]):
            without_key.append(row["id"])
    values: dict[str, Values] = {}
    for run in context.fetch_by_id(connection, _DeferredRun, with_key + without_key).values():
        due = _compute_due_time(decode(run.uniqueness_config or "")[TIMING_KEY], run.inserted_at)
        values[run.id] = _build_position(max(due, run.inserted_at), run.inserted_at)
    update_runs(connection, values)
    if without_key:
        OrderKeys(context).assign_pinned(connection, without_key)


def _build_position(due: datetime, inserted_at: datetime) -> Values:
    return {"order_at": due, "order_inserted_at": inserted_at, "order_rank": OrderRank.PINNED.value}


def catch_up(values: Values, now: datetime) -> Values:
    """Adapt the values that a deferred run had at its dispatch to the time of its merge.

    A run that has become due keeps its position. Its due time moves, because claims no
    longer scan the past.
    """
    if values["available_at"] > now:
        return {**values, "order_at": None, "order_inserted_at": None}
    return {**values, **_build_position(values["available_at"], values["inserted_at"]), "available_at": now}


def list_deferred(context: StoreContext, connection: Connection, run_ids: Sequence[str] | None) -> list[str]:
    """Return the IDs of all deferred runs, or of those with the unique keys of some, in dispatch order."""
    if run_ids is None:
        return list(connection.scalars(_DEFERRED_IDS.where(runs.c.namespace == context.namespace)))
    named = context.fetch_by_id(connection, KeyedRun, run_ids).values()
    keys = [_to_range(run.tenant, run.job, run.unique_digest) for run in named if run.unique_digest is not None]
    groups = fetch_in_ranges(context, connection, KeyedRun, "unique_digest", keys, latest=True)
    orders = {duplicate.id: duplicate.dispatch_order for duplicates in groups for duplicate in duplicates}
    return sorted(orders, key=orders.__getitem__)


def replace_with_aliases(context: StoreContext, connection: Connection, holder_ids: Mapping[str, str]) -> None:
    """Delete deferred runs that have joined other runs, which keep the IDs as aliases."""
    if not holder_ids:
        return
    transfer_schedules(context, connection, holder_ids)
    delete_runs(connection, list(holder_ids))
    rows = [{"id": run_id, "run_id": holder_id} for run_id, holder_id in holder_ids.items()]
    # A dispatch whose response was lost is repeated with its ID, and can be merged twice.
    insert_rows(connection, context.dialect.insert_or_ignore(aliases), rows)


def build_commit_dependencies(run_ids: Iterable[str]) -> list[Values]:
    """Return the dependency rows that block these deferred runs."""
    return [{"depends_on_id": COMMIT, "dependent_id": run_id} for run_id in run_ids]


def restore_timing(envelope: Envelope, inserted_at: datetime) -> Envelope:
    """Give a stored run's envelope the due time and the expiry of its dispatch, if it was deferred."""
    rule = dict(envelope.unique or {})
    timing = rule.pop(TIMING_KEY, None)
    if timing is None:
        return envelope
    run_at = _compute_due_time(timing, inserted_at)
    return envelope.model_copy(update={"unique": rule, "run_at": run_at, "expires_in": timing.get("expires_in")})


def find_deferred_due_time(run: RunRow) -> datetime | None:
    """Return the due time of a run's dispatch, if the run was deferred and never unblocked."""
    rule: dict[str, Any] = read_json(run.uniqueness_config, dict) or {}
    timing = rule.get(TIMING_KEY)
    if timing is None or not run.is_blocked:
        return None
    return _compute_due_time(timing, run.inserted_at)


def _compute_due_time(timing: Mapping[str, Any], inserted_at: datetime) -> datetime:
    try:
        run_at = inserted_at if timing["run_at"] is None else datetime.fromisoformat(timing["run_at"])
        return max(run_at, inserted_at + timedelta(seconds=timing["delay"])) if timing["delay"] else run_at
    except (KeyError, TypeError, ValueError, OverflowError):
        raise PayloadInvalid("The stored timing of the dispatch is corrupt.") from None


def find_overtaking(context: StoreContext, connection: Connection, locked: Sequence[KeyedRun]) -> set[str]:
    """Return the IDs of the runs that must wait, because an earlier deferred duplicate is not among them.

    Another process may be merging that duplicate, which would then replace their newer payload.
    """
    locked_ids = {run.id for run in locked}
    ranges = {_to_range(run.tenant, run.job, run.unique_digest) for run in locked if run.unique_digest is not None}
    overtaking: set[str] = set()
    for duplicates in fetch_in_ranges(context, connection, KeyedRun, "unique_digest", list(ranges)):
        has_skipped = False
        for duplicate in sorted(duplicates, key=lambda run: run.dispatch_order):
            if duplicate.id not in locked_ids:
                has_skipped = True
            elif has_skipped:
                overtaking.add(duplicate.id)
    return overtaking


def _to_range(tenant: str, job: str, digest: str) -> KeyRange:
    """Return the range of the digests of the deferred runs that have this unique key."""
    prefix = UniqueDigest.parse(digest).hash + DigestKind.DEFERRED
    return KeyRange(tenant, job, prefix, prefix + "g")  # A run ID starts with a hexadecimal digit.
