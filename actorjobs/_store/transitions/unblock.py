"""Unblock, cancel or fail runs when their dependencies finish.

Each row of `actorjobs_dependencies` links a dependent to one run or batch. The design
relies on two invariants:
- Rows are kept until their dependent is unblocked. If a process dies after finishing a
  run but before unblocking its dependents, the next sweep finds the rows and unblocks
  them.
- A run is unblocked only while it is locked and still blocked, so it is never unblocked
  twice.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import orjson
from sqlalchemy import Connection, Table, bindparam, case, or_, select, text, update

from actorjobs._codec import MAX_SIZE
from actorjobs._codec.encryption import is_encrypted
from actorjobs._jobs.versions.links import explain_dropped_result, merge_input
from actorjobs._model.claims import NextAttempt
from actorjobs._model.encoded import Encoded, EncodedPayload
from actorjobs._model.lifecycle import is_result_rejected
from actorjobs._model.run import BatchState, RunState, is_run_id
from actorjobs._store import states
from actorjobs._store.context import Repository, StoreContext, build_events, record_events, sanitize_text, writes
from actorjobs._store.dependencies.batches import (
    BatchAction,
    find_next_actions,
    find_parent_batches,
    find_pending_actions,
    perform_actions,
    resume_batches,
)
from actorjobs._store.dependencies.duplicate_waits import WAITS_FOR_DUPLICATE, find_waiting_runs
from actorjobs._store.dependencies.graph import (
    BATCH_SIZE,
    IS_BLOCKED,
    find_affected,
    upstream_runs,
)
from actorjobs._store.dependencies.successors import redirect_dependents, substitute
from actorjobs._store.dependencies.unmet import BLOCKED_IDS, CANCELS_DEPENDENTS, SUCCESSOR_ID, fetch_unmet
from actorjobs._store.durable.inbox import adopt_messages, move_messages
from actorjobs._store.durable.wakeups import signal_waits
from actorjobs._store.records import RunSummary, UnblockResult
from actorjobs._store.recovery.reopening import restore_dependents
from actorjobs._store.schema.bulk import delete_among, lock_rows, update_all, update_runs
from actorjobs._store.schema.columns import Values, among, read_id, unindexed
from actorjobs._store.schema.tables import (
    HAS_WAITS_SQL,
    WAITING_FOR_DUPLICATE,
    WAITING_FOR_RUN,
    OrderRank,
    batches,
    dependencies,
    runs,
)
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.database import LockTimeout, WriteKind
from actorjobs._store.sql.new_rows import NewRun, add_timestamps
from actorjobs._store.sql.run_rows import row_to_summary
from actorjobs._store.sql.run_types import KeyedRun, RunId, RunRow, SummaryRow
from actorjobs._store.uniqueness.deferral import (
    catch_up,
    find_overtaking,
    list_deferred,
    replace_with_aliases,
)
from actorjobs._store.uniqueness.keys import describe_as_dispatch, start_unique
from actorjobs._store.versions.results import LinkVersions
from actorjobs._support.sequences import batched
from actorjobs.errors import ActorJobsError, PayloadInvalid

Candidates: TypeAlias = tuple[Collection[str], Collection[str]]
"""The IDs of the blocked runs and of the batches that may be able to advance."""

SMALL_TABLE_ROWS = 200
"""The number of dependency rows below which `unblock` reads the whole table."""
MERGE_LOCK_TIMEOUT = 1.0
"""The seconds that a merge of all deferred runs waits for a lock. Another merge takes far less."""
CORRUPT_INPUT_REASON = "corrupt: the payload or the result of a dependency cannot be read"

_TIMING_COLUMNS = (
    "inserted_at",
    "order_rank",
    "available_at",
    "expires_at",
    "expires_in",
    "uniqueness_config",
)
"""The columns that a deferred run gets back when it acquires its unique key."""

_DISPATCH_ORDER = runs.c.inserted_at, runs.c.insert_seq


class Cause(NamedTuple):
    """The explanation of why a blocked run can never start."""

    reason: str
    canceled_with: str | None = None
    """The ID of the dependency that was canceled, has expired, or was deleted."""


@dataclass(frozen=True)
class _BlockedRun(KeyedRun):
    queue: str
    next_attempt: int
    next_seq: int
    is_unique: bool


@dataclass(frozen=True)
class _CanceledBatch(TypedRow):
    """The `Ending` of a batch, whose `finished_at` is the time of its cancellation, if that still stands."""

    id: str
    state: str
    finished_at: datetime | None
    cancel_requested_at = None


_BLOCKED_SUMMARIES = SummaryRow.select(runs).where(*IS_BLOCKED)
_ANY_PENDING = text(f"""
SELECT 'dependency' FROM (SELECT depends_on_id FROM actorjobs_dependencies LIMIT 1) found
UNION ALL
SELECT 'batch' FROM (
  SELECT id FROM actorjobs_batches WHERE namespace = :namespace AND state IN ('open', 'running') LIMIT 1) found
UNION ALL
SELECT 'wait' FROM (SELECT 1 AS one) one WHERE {HAS_WAITS_SQL}
""")
_FIRST_ROWS = text(f"""
SELECT 'dependency', depends_on_id FROM (
  SELECT depends_on_id FROM actorjobs_dependencies LIMIT {SMALL_TABLE_ROWS}) found
UNION ALL
SELECT 'wait', awaited_id FROM (
  SELECT awaited_id FROM actorjobs_waits WHERE state = '{WAITING_FOR_RUN}' LIMIT {SMALL_TABLE_ROWS}) found
UNION ALL
SELECT 'duplicate', awaited_id FROM (
  SELECT awaited_id FROM actorjobs_waits WHERE state = '{WAITING_FOR_DUPLICATE}' LIMIT {SMALL_TABLE_ROWS}) found
""")
_LOCK_BLOCKED = (
    _BlockedRun.select(
        runs,
        next_attempt=runs.c.attempt + 1,
        next_seq=runs.c.seq + 1,
        is_unique=runs.c.uniqueness_config.is_not(None),
    )
    .where(among(runs.c.id), unindexed(runs.c.namespace == bindparam("namespace"), *IS_BLOCKED))
    .with_for_update(skip_locked=True)
)
_SUCCESSORS = select(upstream_runs.c.id, SUCCESSOR_ID.label("successor_id")).where(
    among(upstream_runs.c.id), SUCCESSOR_ID.is_not(None)
)
_RUN_DEPENDENCIES = select(dependencies.c.dependent_id, dependencies.c.depends_on_id).join(
    runs, runs.c.id == dependencies.c.depends_on_id
)
_other = dependencies.alias("other_waits")

_HAS_PENDING_DEPENDENCY = (
    select(_other.c.dependent_id)
    .outerjoin(upstream_runs, upstream_runs.c.id == _other.c.depends_on_id)
    .outerjoin(batches, batches.c.id == _other.c.depends_on_id)
    .where(_other.c.dependent_id == dependencies.c.dependent_id)
    .where(
        or_(
            upstream_runs.c.state.not_in([RunState.SUCCEEDED.value, *CANCELS_DEPENDENTS]) & SUCCESSOR_ID.is_(None),
            (batches.c.state != BatchState.SUCCEEDED.value) & batches.c.has_lost_run.is_(None),
        )
    )
    .correlate(dependencies)
    .exists()
)
_RESOLVED = (
    BLOCKED_IDS.add_columns(*_DISPATCH_ORDER)
    .where(runs.c.namespace == bindparam("namespace"), ~_HAS_PENDING_DEPENDENCY, ~WAITS_FOR_DUPLICATE)
    .order_by(*_DISPATCH_ORDER)
    .limit(BATCH_SIZE)
)
"""The query for blocked runs that have nothing left to wait for."""


class DependencyStore(Repository):
    """The repository behind `store.dependencies`."""

    async def unblock(self, ended: Collection[str], batch_ids: Collection[str]) -> UnblockResult:
        """Advance the dependents of the finished runs and batches in `ended`.

        A dependent is unblocked if all its dependencies have succeeded, and canceled if
        any of them can no longer succeed. `batch_ids` lists batches in which something
        has finished. These batches are advanced too.
        """
        batch_ids = list(filter(is_run_id, batch_ids))  # A corrupt run can have any text as its batch ID.
        # If the table is small, reading all of it is faster than looking up every finished run.
        first = await self._context.database.read_statement(lambda connection: list(connection.execute(_FIRST_ROWS)))
        awaited = _filter_referenced(ended, [run_id for kind, run_id in first if kind == "wait"])
        depended_on = _filter_referenced(ended, [run_id for kind, run_id in first if kind == "dependency"])
        duplicates = _filter_referenced(ended, [run_id for kind, run_id in first if kind == "duplicate"])
        resumed: Sequence[NextAttempt] = ()
        check_again: Collection[str] = ()
        if awaited:
            signal = partial(signal_waits, self._context, ended=awaited)
            resumed, check_again = await self._context.database.write(signal, kind=WriteKind.POLLING)

        def find(connection: Connection) -> Candidates:
            run_ids, dependent_batches = find_affected(connection, depended_on)
            waiting_ids = find_waiting_runs(connection, duplicates)
            return sorted(waiting_ids.union(run_ids))[:BATCH_SIZE], dependent_batches.union(batch_ids)

        result = await self._advance(find) if depended_on or duplicates or batch_ids else UnblockResult()
        return replace(result, due=(*result.due, *resumed), check_again=list(check_again))

    async def sweep(self) -> UnblockResult:
        """Advance all runs and batches that a call to `unblock` has missed."""
        parameters = {"namespace": self._context.namespace}
        pending = await self._context.database.read_statement(
            lambda connection: {kind for (kind,) in connection.execute(_ANY_PENDING, parameters)}
        )
        if not pending:
            return UnblockResult()
        woken = UnblockResult()
        if "wait" in pending:
            woken = await self._context.database.write(self._wake_missed, kind=WriteKind.POLLING)
        result = await self._advance(self._find_missed)
        return replace(result, due=(*result.due, *woken.due), has_more=result.has_more or woken.has_more)

    async def list_deferred(self, run_ids: Sequence[str] | None = None) -> Sequence[str]:
        """Return the IDs of all deferred runs, or of those with the unique keys of some runs."""
        if not self._context.dialect.syntax.locks:
            return ()
        return await self._context.database.read(partial(list_deferred, self._context, run_ids=run_ids))

    async def merge(self, run_ids: Sequence[str] | None = None) -> AsyncIterator[UnblockResult]:
        """Merge all deferred runs, or those with the unique keys of some, and yield each group's result.

        Unlike `unblock`, this waits for the runs that another process is merging. If it
        merges all runs, it leaves those that stay locked to the sweep, because an
        application's open transaction must not hold up unrelated work.
        """
        for waits in (False, True) if run_ids is None else (True,):
            deferred_ids = await self.list_deferred(run_ids)
            if not deferred_ids:
                return
            for group in batched(deferred_ids, BATCH_SIZE):
                try:
                    yield await self._merge_group(list(group), waits=waits, has_timeout=run_ids is None)
                except LockTimeout:
                    if run_ids is not None:
                        raise

    @writes
    def _merge_group(
        self, connection: Connection, run_ids: list[str], *, waits: bool, has_timeout: bool
    ) -> UnblockResult:
        context = self._context
        with context.dialect.lock_timeout_scope(connection, MERGE_LOCK_TIMEOUT) if has_timeout else nullcontext():
            if waits:
                context.fetch_by_id(connection, RunId, run_ids, lock=True)
            return _advance_runs(context, connection, run_ids)

    def _wake_missed(self, connection: Connection) -> UnblockResult:
        resumed, check_again = signal_waits(self._context, connection)
        recipients = adopt_messages(self._context, connection, None)
        # Require progress, or a run that stays locked would make the sweep spin.
        has_more_waits = bool(resumed and check_again)
        return UnblockResult(due=(*resumed, *recipients), has_more=has_more_waits or bool(recipients))

    def _find_missed(self, connection: Connection) -> Candidates:
        namespace = self._context.namespace
        free = connection.execute(_RESOLVED, {"namespace": namespace}).scalars().all()
        return free, find_pending_actions(connection, namespace, BATCH_SIZE, self._context.now(connection))

    async def _advance(self, find: Callable[[Connection], Candidates]) -> UnblockResult:
        """Advance the runs and batches that `find` returns.

        A lock-free read comes first, because there is usually nothing to do. Locked
        rows are skipped, because the process that locked them may be frozen. That
        process or the next sweep handles them.
        """

        def find_ready(connection: Connection) -> _Ready:
            run_ids, batch_ids = find(connection)
            actions = _find_actions(self._context, connection, batch_ids)
            is_full_page = max(len(run_ids), len(actions)) >= BATCH_SIZE
            return _Ready(list(_decide(connection, run_ids)), list(actions), is_full_page)

        ready = await self._context.database.read(find_ready)
        if not ready.run_ids and not ready.batch_ids:
            return UnblockResult()
        return await self._context.database.write(partial(_apply, self._context, ready=ready))

    @writes
    def resume(self, connection: Connection, batch_id: str) -> None:
        """Undo the cancellation of a batch, and restore its dependents. Its runs have to be retried separately."""
        # Even a batch that is not canceled can have canceled dependents, if it had already succeeded.
        may_restore = batches.c.canceled_at.is_not(None) | batches.c.has_lost_run.is_(None)
        query = _CanceledBatch.select(batches, finished_at=batches.c.canceled_at).where(
            batches.c.namespace == self._context.namespace, batches.c.id == batch_id, may_restore
        )
        causes = _CanceledBatch.read_all(connection.execute(query).mappings())
        canceled = [batch.id for batch in causes if batch.finished_at is not None]
        resume_batches(connection, canceled)
        state = case((batches.c.sealed_at.is_(None), BatchState.OPEN.value), else_=BatchState.RUNNING.value)
        connection.execute(update(batches).where(batches.c.id.in_(canceled)).values(canceled_at=None, state=state))
        restore_dependents(connection, causes, self._context.now(connection))


def _filter_referenced(ended: Collection[str], first_ids: Sequence[Any]) -> Collection[str]:
    """Return the IDs in `ended` that a table may refer to, given the IDs in its first rows."""
    if len(first_ids) >= SMALL_TABLE_ROWS:
        return ended
    return set(map(read_id, first_ids)).intersection(ended)


class _Ready(NamedTuple):
    """The runs and batches that can advance, according to a read without locks."""

    run_ids: list[str]
    batch_ids: list[str]
    is_full_page: bool


def _apply(context: StoreContext, connection: Connection, ready: _Ready) -> UnblockResult:
    """Advance those of the runs and batches that can be locked and are still ready."""
    actions = _find_actions(context, connection, _lock(connection, batches, ready.batch_ids))
    result = _advance_runs(context, connection, ready.run_ids) if ready.run_ids else UnblockResult()
    taken, called = perform_actions(context, connection, actions)
    if not (result.due or result.canceled or result.failed or taken):  # Everything was left to other processes.
        return UnblockResult()
    ended = [batch_id for batch_id, action in actions.items() if isinstance(action, BatchState)]
    parents = list(find_parent_batches(connection, ended))
    return replace(result, callbacks=called, ended=ended, batches=parents, has_more=ready.is_full_page)


def _find_actions(context: StoreContext, connection: Connection, batch_ids: Collection[str]) -> dict[str, BatchAction]:
    return find_next_actions(connection, batch_ids, context.now(connection)) if batch_ids else {}


def _advance_runs(context: StoreContext, connection: Connection, run_ids: list[str]) -> UnblockResult:
    """Unblock, cancel or dead-letter the runs that no longer need to wait."""
    rows = connection.execute(_LOCK_BLOCKED, {"ids": run_ids, "namespace": context.namespace})
    locked = {run.id: run for run in _BlockedRun.read_all(rows.mappings())}
    decisions = _decide_locked(context, connection, sorted(locked))
    causes = {run_id: cause for run_id, cause in decisions.items() if cause is not None}
    ready = [run_id for run_id in decisions if run_id not in causes]
    inputs = _merge_payloads(context, connection, ready)
    causes |= dict.fromkeys(inputs.corrupt, Cause(CORRUPT_INPUT_REASON))
    skipped = inputs.undecryptable.union(inputs.rejected, inputs.corrupt)
    free = [locked[run_id] for run_id in ready if run_id not in skipped]
    overtaking = find_overtaking(context, connection, free)
    free = [run for run in free if run.id not in overtaking]
    # Read the time last, so that it is not earlier than any change observed above.
    now = context.now(connection)
    started = _start(context, connection, free, inputs.merged, now)
    canceled = finish_blocked(connection, causes, RunState.CANCELED, now)
    failed = finish_blocked(connection, inputs.rejected, RunState.DEAD_LETTERED, now)
    return replace(started, canceled=[*started.canceled, *canceled], failed=failed)


def _decide_locked(context: StoreContext, connection: Connection, run_ids: Collection[str]) -> dict[str, Cause | None]:
    """Call `_decide` for locked runs, omitting the cancellations whose cause cannot be locked."""
    decisions = _decide(connection, run_ids)
    # A merge cannot see a dependency that commits after it, which then seems to have been deleted.
    while targets := context.resolve_aliases(connection, _list_causes(decisions)):
        redirect_dependents(context, connection, targets)
        decisions = _decide(connection, run_ids)
    to_cancel = [run_id for run_id, cause in decisions.items() if cause is not None]
    if to_cancel:
        # A dependency may be retried or replayed concurrently, and then its dependents must
        # keep waiting. Lock the dependencies and decide again before canceling anything.
        awaited = connection.execute(_RUN_DEPENDENCIES.where(dependencies.c.dependent_id.in_(to_cancel))).all()
        locked = _lock(connection, runs, {depends_on_id for _, depends_on_id in awaited})
        for run_id in to_cancel:
            del decisions[run_id]
        successors = {row.id: row.successor_id for row in connection.execute(_SUCCESSORS, {"ids": list(locked)})}
        if successors:
            redirect_dependents(context, connection, successors)
        checked = locked - successors.keys()  # The next sweep checks the successors.
        undecided = {run_id for run_id, depends_on_id in awaited if depends_on_id not in checked}
        decisions |= _decide(connection, [run_id for run_id in to_cancel if run_id not in undecided])
    return decisions


def _list_causes(decisions: Mapping[str, Cause | None]) -> list[str]:
    return [cause.canceled_with for cause in decisions.values() if cause is not None and cause.canceled_with]


def _lock(connection: Connection, table: Table, ids: Collection[str]) -> set[str]:
    """Lock the rows that are not already locked, and return their IDs."""
    if not ids:
        return set()
    query = select(table.c.id).where(among(table.c.id, ids)).with_for_update(skip_locked=True)
    return set(connection.execute(query).scalars())


def _decide(connection: Connection, run_ids: Collection[str]) -> dict[str, Cause | None]:
    """Decide which of these runs no longer need to wait.

    Returns:
        A mapping from run ID to `None` if the run may start, or to the reason why it
            never will. Runs that must keep waiting are omitted.
    """
    if not run_ids:
        return {}
    blocked: set[str] = set()
    causes: dict[str, Cause] = {}
    for unmet in fetch_unmet(connection, run_ids):
        if unmet.final_outcome is None:
            blocked.add(unmet.dependent_id)
        else:
            reason = f"it waited for {unmet.depends_on_id}, which {unmet.final_outcome}"
            causes[unmet.dependent_id] = Cause(reason, canceled_with=unmet.depends_on_id)
    return {run_id: causes.get(run_id) for run_id in run_ids if run_id in causes or run_id not in blocked}


def _start(
    context: StoreContext,
    connection: Connection,
    rows: Sequence[_BlockedRun],
    merged: Mapping[str, _MergedInput],
    now: datetime,
) -> UnblockResult:
    """Unblock locked runs with their merged payloads, unless duplicates do their work or must finish first."""
    plain: dict[str, Values] = {}
    unique: dict[str, Values] = {}
    for run in rows:
        values = states.admitted(now, run.next_seq)
        if run.id in merged:
            values |= merged[run.id]._asdict()
        if run.is_unique:
            unique[run.id] = values
        else:
            plain[run.id] = values
    result = UnblockResult()
    blocked_ids: set[str] = set()
    if unique:
        result, blocked_ids = _start_unique(context, connection, unique, merged, now)
    update_runs(connection, plain)
    superseded_ids = {*result.joined, *(summary.run_id for summary in result.canceled)}
    started = [run for run in rows if run.id not in superseded_ids and run.id not in blocked_ids]
    delete_among(connection, dependencies.c.dependent_id, [run.id for run in started])
    due = [NextAttempt(run.queue, run.job, run.id, run.next_attempt) for run in started]
    return replace(result, due=[*due, *result.due])


def _start_unique(
    context: StoreContext,
    connection: Connection,
    values: Mapping[str, Values],
    merged: Mapping[str, _MergedInput],
    now: datetime,
) -> tuple[UnblockResult, set[str]]:
    """Acquire the keys of locked unique runs, and give the runs their new `values`.

    If a duplicate holds the key, a deferred run becomes its alias, and any other run is canceled,
    unless it must wait for the duplicate to finish.

    Returns:
        A result with the runs that have ended and the duplicates that may have become due,
            and the IDs of the runs that stay blocked.
    """
    rows = context.fetch_by_id(connection, RunRow, values, lock=True)
    new: list[NewRun] = []
    causes: dict[str, Cause] = {}
    deferred_at: dict[str, datetime] = {}
    updates = dict(values)
    for run in sorted(rows.values(), key=lambda run: run.dispatch_order):
        payload, unset, input_from = merged.get(run.id, (run.payload, run.unset_fields, None))
        payload = context.cipher.decrypt(run.id, payload)
        unset = context.cipher.decrypt(run.id, unset, "unset_fields")
        try:
            dispatch = describe_as_dispatch(replace(run, payload=payload, unset_fields=unset))
        except ActorJobsError as error:
            causes[run.id] = Cause(f"its unique key could not be acquired: {error}")
            continue
        dispatch.row["input_from"] = input_from
        dispatch.row["batch"] = run.batch
        dispatch.row["is_intermediate"] = run.is_intermediate
        new.append(dispatch)
        if dispatch.envelope.run_at is not None:
            deferred_at[run.id] = run.inserted_at
            updates[run.id] = {**values[run.id], **_restore_dispatch(run, dispatch, now)}
    duplicates, blocked_ids = start_unique(context, connection, new, updates, deferred_at, now)
    joined = {run_id: other for run_id, other in duplicates.items() if run_id in deferred_at}
    for run_id in duplicates.keys() - joined.keys():
        causes[run_id] = Cause(f"duplicate of run {duplicates[run_id]}, which does the work instead")
    canceled = finish_blocked(connection, causes, RunState.CANCELED, now)
    substitute(context, connection, [(rows[run_id], other) for run_id, other in duplicates.items()])
    due = move_messages(context, connection, duplicates)
    replace_with_aliases(context, connection, joined)
    holder_ids = set(duplicates.values()) - rows.keys()  # A replacement can make an earlier run due.
    for holder in context.fetch_by_id(connection, SummaryRow, holder_ids).values():
        due.append(NextAttempt(holder.queue, holder.job, holder.id, holder.attempt + 1))
    return UnblockResult(due=due, canceled=canceled, joined=list(joined)), blocked_ids


def _restore_dispatch(run: RunRow, dispatch: NewRun, now: datetime) -> Values:
    """Give a deferred run's dispatch its place in the order, and return the values that unblock the run."""
    dispatch.row["insert_seq"] = run.insert_seq
    dispatch.row["order_key"] = run.order_key
    dispatch.row["order_rank"] = None if run.order_key is None else OrderRank.WAITING.value
    timed = add_timestamps(dispatch, run.inserted_at, lambda at: at)
    timing = catch_up({name: timed[name] for name in _TIMING_COLUMNS}, now)
    return {**timing, **states.admitted(timing["available_at"], run.seq + 1, RunState(timed["state"]))}


def finish_blocked(
    connection: Connection, causes: Mapping[str, Cause], state: RunState, now: datetime
) -> list[RunSummary]:
    """Cancel or dead-letter blocked runs. They keep their dependencies, which a retry checks again."""
    if not causes:
        return []
    rows = SummaryRow.read_all(lock_rows(connection, _BLOCKED_SUMMARIES, causes))
    update_all(connection, (run.id for run in rows), **states.ended(state, now))
    values: dict[str, Values] = {}
    history: list[Values] = []
    for run in rows:
        cause = causes[run.id]
        values[run.id] = {"reason": sanitize_text(cause.reason), "canceled_with": cause.canceled_with}
        history += build_events([run], state.value, state, now, cause.reason)
    update_runs(connection, values)
    record_events(connection, history)
    return [replace(row_to_summary(row), state=state) for row in rows]


class _MergedInput(NamedTuple):
    """The new values of a run that takes the result of another run. They are in stored form."""

    payload: str
    unset_fields: str | None
    input_from: str


class _Inputs(NamedTuple):
    """The outcome of merging results into payloads, by run ID."""

    merged: dict[str, _MergedInput]
    corrupt: set[str]
    """The runs whose payload or input cannot be read."""
    undecryptable: set[str]
    """The runs that need an encryption key that this process lacks."""
    rejected: dict[str, Cause]
    """The runs that cannot take their input."""


@dataclass(frozen=True)
class _Link(LinkVersions):
    """A dependency, with the payload of the dependent and the result of the upstream run."""

    dependent_id: str
    depends_on_id: str
    input_fields: str | None
    """The fields that take the result, as JSON, or `None` if the dependent takes no result."""
    job: str
    payload: str
    unset_fields: str | None
    result: str | None
    result_details: str | None
    upstream_state: str | None
    upstream_reason: str | None

    @property
    def is_input_lost(self) -> bool:
        """Whether the dependent takes a result that could not be stored."""
        return self.input_fields is not None and is_result_rejected(self.upstream_state or "", self.upstream_reason)

    @property
    def lacks_key(self) -> bool:
        """Whether this process lacks the key for the payload or the input."""
        return is_encrypted(self.payload) or (bool(self.input_fields) and is_encrypted(self.result))


_LINKS = (
    _Link.select(
        dependencies,
        job=runs.c.job,
        payload=runs.c.payload,
        unset_fields=runs.c.unset_fields,
        result=upstream_runs.c.result,
        result_details=upstream_runs.c.result_details,
        result_version=upstream_runs.c.result_version,
        upstream_version=upstream_runs.c.version,
        upstream_state=upstream_runs.c.state,
        upstream_reason=upstream_runs.c.reason,
    )
    .join_from(dependencies, runs, runs.c.id == dependencies.c.dependent_id)
    .outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
    .where(among(dependencies.c.dependent_id))
    .where(or_(dependencies.c.input_fields.is_not(None), runs.c.uniqueness_config.is_not(None)))
)


def _merge_payloads(context: StoreContext, connection: Connection, run_ids: Sequence[str]) -> _Inputs:
    """Merge the results of dependencies into the payloads of the runs that take them."""
    inputs = _Inputs(merged={}, corrupt=set(), undecryptable=set(), rejected={})
    if not run_ids:
        return inputs
    owners: dict[str, str] = dict.fromkeys(("payload", "unset_fields"), "dependent_id")
    owners |= dict.fromkeys(("result", "result_details"), "depends_on_id")
    for link in _Link.read_all(context.fetch_all(connection, _LINKS, {"ids": run_ids}, owners=owners)):
        receivers = [] if link.input_fields is None else [link.job]
        context.encryption.refresh_in(connection, receivers)
        if link.is_input_lost:
            inputs.rejected[link.dependent_id] = Cause(
                f"the required result of run {link.depends_on_id} could not be stored. "
                "Fix the error recorded on that run, then dispatch the chain again"
            )
        elif link.lacks_key or context.encryption.refuses(*receivers):
            inputs.undecryptable.add(link.dependent_id)
        elif link.input_fields is not None:
            _merge_payload(context, link, link.input_fields, inputs)
    return inputs


def _merge_payload(context: StoreContext, link: _Link, input_fields: str, inputs: _Inputs) -> None:
    """Merge one result into a payload, and add the outcome to `inputs`."""
    run_id = link.dependent_id
    if link.result is not None and not link.expects(link.returned_version):
        inputs.rejected[run_id] = Cause(
            f"it cannot safely take the result of run {link.depends_on_id}, because the chain was not "
            f"dispatched for version {link.returned_version} of that job. Replay this run with a complete payload"
        )
        return
    try:
        fields = orjson.loads(input_fields)
        if objection := explain_dropped_result(fields, link.result):
            inputs.rejected[run_id] = Cause(f"{objection}. To continue, replay this run with a complete payload")
            return
        result = Encoded(link.result or "null", link.result_details)
        payload = merge_input(EncodedPayload(link.payload, link.unset_fields), fields, result)
    except (PayloadInvalid, TypeError, ValueError):
        inputs.corrupt.add(run_id)
        return
    definition = context.jobs.definitions.get(link.job)
    limit = MAX_SIZE if definition is None else definition.max_size
    size = len(payload.text.encode())
    if size > limit:
        inputs.rejected[run_id] = Cause(
            f"its payload would be {size:,} bytes with the result of run {link.depends_on_id}, but the "
            f"limit is {limit:,}. Raise the max_size= of {link.job} (up to 4 MiB), then retry this run"
        )
        return
    stored = context.cipher.encrypt(link.job, run_id, payload.text, "payload")
    stored_unset = context.cipher.encrypt(link.job, run_id, payload.details, "unset_fields")
    inputs.merged[run_id] = _MergedInput(stored, stored_unset, link.depends_on_id)
