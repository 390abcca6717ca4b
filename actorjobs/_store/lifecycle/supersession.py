"""Keep a run that is unique while queued from being retried after a newer duplicate.

A run that has released its key keeps a digest with the same prefix, so one index range
contains all duplicates. A superseded run has no digest. Each run that starts removes its
finished predecessors from the range, which therefore stays small. A run with a journal is
never superseded, because no other run can finish or compensate its steps.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext
from operator import itemgetter

from sqlalchemy import Boolean, Connection, literal_column, select, tuple_
from sqlalchemy.exc import IntegrityError

from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import RunState
from actorjobs._model.unique_digest import DigestKind, UniqueDigest
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.successors import KEY_COLUMNS, find_current_holders, transfer_relations
from actorjobs._store.run_locks import is_owned, lock_runs
from actorjobs._store.schema.bulk import update_all, update_runs
from actorjobs._store.schema.columns import force_index
from actorjobs._store.schema.tables import HAS_STEPS_SQL, runs
from actorjobs._store.sql.database import RowLocked
from actorjobs._store.sql.dialect import KeyRange
from actorjobs._store.sql.rows import Row, read_json_column, sanitize_row

SUPERSEDED = "superseded by a newer run with the same unique key"
LOCK_TIMEOUT = 0.02
"""The time to wait for a lock, which an application's open transaction may hold."""

_RUNS = select(
    *runs.c[*KEY_COLUMNS, "tenant", "job", "unique_digest", "reason", "cancel_requested_at"],
    *runs.c["attempt", "superseded_attempt", "generation", "inserted_at", "claimed_at", "uniqueness_config"],
    literal_column(HAS_STEPS_SQL, Boolean).label("has_steps"),
)
_dispatch_order = itemgetter("inserted_at", "id")


def is_released_at_start(digest: str | None) -> bool:
    """Return `True` for the digest of a run that is unique only while queued."""
    return digest is not None and UniqueDigest.parse(digest).is_released_at_start


def keeps_latest(row: Row) -> bool:
    """Return `True` if a started run takes its key back, because a dispatch would reset it.

    Any other run would resume after its checkpoint or with fewer attempts, so a dispatch
    must not join it.
    """
    rule = read_json_column(row, "uniqueness_config", dict, [])
    return rule is not None and rule.get("on_conflict") == "replace"


def _key_range(row: Row) -> KeyRange:
    """Return the range of a run's duplicates, which ends with the key of the waiting one."""
    payload_hash = UniqueDigest.parse(row["unique_digest"]).hash
    first = UniqueDigest(payload_hash, "0")  # No run ID sorts before this.
    waiting = UniqueDigest(payload_hash, DigestKind.QUEUED)
    return KeyRange(row["tenant"], row["job"], str(first), str(waiting))


def _holds_key(row: Row) -> bool:
    return UniqueDigest.parse(row["unique_digest"]).holder == DigestKind.QUEUED


def _has_started(row: Row) -> bool:
    return bool(row["attempt"] and row["claimed_at"])


def _is_newer(duplicate: Row, run: Row) -> bool:
    """Return `True` if a duplicate has started with a newer payload than the run's."""
    if not _has_started(duplicate) or duplicate["id"] == run["id"]:
        return False
    is_retried_without_key = any(row["attempt"] > 1 and not keeps_latest(row) for row in (duplicate, run))
    if is_retried_without_key or not _has_started(run):
        return bool(_dispatch_order(duplicate) > _dispatch_order(run))
    # Runs are claimed in the order in which they held the key, except that a durable run resumes without it.
    resumes = duplicate["has_steps"] or duplicate["generation"] > 1
    held_key_at = duplicate["inserted_at" if resumes else "claimed_at"]
    return (held_key_at, _dispatch_order(duplicate)) > (run["claimed_at"], _dispatch_order(run))


def _is_obsolete(run: Row, duplicate: Row) -> bool:
    is_partly_done = run["has_steps"] and run["state"] != RunState.SUCCEEDED
    return not is_partly_done and _is_newer(duplicate, run)


class Supersession:
    """The `RequeuePolicy` for runs that are unique while queued."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context

    def handles(self, claim: Claim) -> bool:
        return is_released_at_start(claim.unique_digest)

    def after_claim(self, connection: Connection, claims: Sequence[Claim]) -> None:
        """Record in the older duplicates that these runs have started, which outlasts their deletion."""
        started = self._fetch(connection, (claim.run_id for claim in claims))
        duplicates = self._fetch_duplicates(connection, started)
        newer = {old["id"]: run for run in started for old in duplicates[_key_range(run)] if _is_obsolete(old, run)}
        if not newer:
            return
        locked, _ = lock_runs(self._context, connection, newer)
        older = [row for row in self._fetch(connection, locked) if _is_obsolete(row, newer[row["id"]])]
        running = [row for row in older if row["state"] == RunState.RUNNING and not row["cancel_requested_at"]]
        update_all(connection, (row["id"] for row in running), superseded_attempt=runs.c.attempt, reason=SUPERSEDED)
        finished = [row for row in older if row["state"] in TERMINAL]
        update_all(connection, (row["id"] for row in finished), unique_digest=None)
        if failed := [row for row in finished if row["state"] != RunState.SUCCEEDED and not row["replayed_as"]]:
            with self._context.dialect.lock_timeout_scope(connection, LOCK_TIMEOUT):
                self._supersede(connection, failed, {row["id"]: newer[row["id"]]["id"] for row in failed})

    def before_settle(self, connection: Connection, settlements: Sequence[Settlement], *, skip_locked: bool) -> None:
        """Supersede the runs that have a newer duplicate, and give keys back to those that a dispatch may join."""
        context = self._context
        run_ids = {item.claim.run_id for item in settlements}
        locked, skipped = lock_runs(context, connection, run_ids, skip_locked=skip_locked)
        if skipped:
            raise RowLocked
        states = {item.claim.run_id: item.decision.state for item in settlements if is_owned(item.fence, locked)}
        rows = [row for row in self._fetch(connection, states) if not row["has_steps"]]
        if not rows:
            return
        unstarted = {item.claim.run_id for item in settlements if item.claim.attempt == 1 and not item.has_started}
        with context.dialect.lock_timeout_scope(connection, LOCK_TIMEOUT) if skip_locked else nullcontext():
            self._lock_keys(connection, rows, nowait=skip_locked)
            successors = self.find_successors(connection, rows)
            superseded: list[Row] = []
            requeued: list[Row] = []
            for row in rows:
                if row["id"] in successors or row["superseded_attempt"] == row["attempt"]:
                    superseded.append(row)
                elif states[row["id"]] not in TERMINAL and not row["cancel_requested_at"]:
                    requeued.append(row)
            self._reacquire_keys(connection, [row for row in requeued if row["id"] in unstarted or keeps_latest(row)])
            self._supersede(connection, superseded, successors)

    def find_successors(self, connection: Connection, rows: Sequence[Row]) -> dict[str, str]:
        """Return the newest duplicate that is waiting or has started, by the ID of each older run."""
        duplicates = self._fetch_duplicates(connection, rows)
        successors: dict[str, str] = {}
        for row in rows:
            newest = row
            for other in duplicates[_key_range(row)]:
                if _holds_key(other) and other["id"] != row["id"]:
                    newest = other
                    break
                if _is_newer(other, newest):
                    newest = other
            if newest["id"] != row["id"]:
                successors[row["id"]] = newest["id"]
        return successors

    def _lock_keys(self, connection: Connection, rows: Sequence[Row], *, nowait: bool) -> None:
        """Lock the waiting duplicates. On MySQL, only `nowait` can wait for less than a second."""
        keys = {(row["tenant"], row["job"], _key_range(row).high) for row in rows}
        has_key = tuple_(runs.c.tenant, runs.c.job, runs.c.unique_digest).in_(sorted(keys))
        query = select(runs.c.id).where(runs.c.namespace == self._context.namespace, has_key)
        if self._context.dialect.syntax.locks:  # SQLite has one writer, and would scan the index.
            connection.execute(force_index(query, runs, "actorjobs_runs_unique").with_for_update(nowait=nowait))

    def _reacquire_keys(self, connection: Connection, rows: Sequence[Row]) -> None:
        """Take the keys, or raise `RowLocked` if a duplicate has arrived since the lookup."""
        try:
            update_runs(connection, {row["id"]: {"unique_digest": _key_range(row).high} for row in rows})
        except IntegrityError:
            raise RowLocked from None
        if self.find_successors(connection, rows):
            raise RowLocked

    def _supersede(self, connection: Connection, rows: Sequence[Row], successors: Mapping[str, str]) -> None:
        """Bar locked runs from being retried, and hand their dependents and batches to any successors."""
        current = find_current_holders(self._context, connection, successors.values())
        pairs = [(row, current[successors[row["id"]]]["id"]) for row in rows if successors.get(row["id"]) in current]
        transfer_relations(self._context, connection, pairs)
        reasons = {row["id"]: row["reason"] if row["cancel_requested_at"] else SUPERSEDED for row in rows}
        update_runs(connection, {run_id: {"unique_digest": None, "reason": text} for run_id, text in reasons.items()})

    def _fetch_duplicates(self, connection: Connection, rows: Sequence[Row]) -> dict[KeyRange, list[Row]]:
        context = self._context
        duplicates: dict[KeyRange, list[Row]] = defaultdict(list)
        if ranges := set(map(_key_range, rows)):
            ids = context.dialect.find_by_key(connection, context.namespace, "unique_digest", ranges, latest=False)
            for row in self._fetch(connection, ids):
                duplicates[_key_range(row)].append(row)
        return duplicates

    def _fetch(self, connection: Connection, run_ids: Iterable[str]) -> list[Row]:
        rows = (sanitize_row(runs, row)[0] for row in self._context.fetch_by_id(connection, _RUNS, run_ids).values())
        return [row for row in rows if is_released_at_start(row["unique_digest"])]
