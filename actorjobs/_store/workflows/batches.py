"""Batches: rows that group runs. Nothing counts the runs of a batch while they end: an index does when it is asked."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Literal, TypeAlias

import orjson
from sqlalchemy import (
    ColumnElement,
    Connection,
    String,
    and_,
    bindparam,
    case,
    delete,
    exists,
    func,
    literal,
    not_,
    or_,
    select,
    union_all,
    update,
)

from actorjobs._codec import encode
from actorjobs._codec.encryption import is_encrypted
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import (
    BLOCKED_UNTIL,
    BatchInfo,
    BatchState,
    Envelope,
    RunState,
    is_run_id,
    new_id,
    parse_batch_id,
)
from actorjobs._store.context import Repository, StoreContext, delete_runs, reads, writes
from actorjobs._store.records import BatchFlow
from actorjobs._store.schema.columns import UtcDateTime, among
from actorjobs._store.schema.tables import batches, dependencies, runs
from actorjobs._store.sql.new_rows import envelope_to_row, envelopes_to_rows
from actorjobs._store.sql.rows import Row, read_json_column, sanitize_row
from actorjobs._store.workflows.graph import (
    BATCH_SIZE,
    find_dependent_batches,
    find_failed_dependencies,
    is_active_parent,
)
from actorjobs.errors import ActorJobsError, RunNotFound, RunStateConflict

CALLBACKS = ("then", "catch", "finally")
CALLED = "[]"
"""Replaces the stored callbacks of `then` or `catch` once their runs are made. So code that fills the batch again
cannot set them a second time."""


def callback_batch_id(batch_id: str) -> list[str]:
    """What stands in the column `batch` of the batch's callbacks."""
    return [f"{word}:{batch_id}" for word in CALLBACKS]


LIVE = sorted({RunState.RUNNING, *WAITING})
FAILED = sorted(TERMINAL - {RunState.SUCCEEDED})

RUN_ID_LENGTH = 36

NextStep: TypeAlias = BatchState | Literal["then", "catch", "finally"]
"""What a batch does next: it ends in this state, or calls these callbacks."""


class BatchStore(Repository):
    """`store.batches`. `RunNotFound` for a batch that does not exist."""

    @writes
    def open(
        self,
        connection: Connection,
        batch_id: str,
        name: str,
        *,
        parent: str | None = None,
        tenant: str | None = None,
        key: str | None = None,
    ) -> str:
        """The id of the tenant's batch with this name and key, or of a new one. `RunStateConflict` when the parent is
        over, or that batch is not inside it."""
        its = {"namespace": self._context.namespace, "tenant": tenant or "", "name": name, "key": key}
        same = (batches.c[column] == value for column, value in its.items())
        query = self._context.dialect.read_latest(select(batches.c.id, batches.c.parent).where(*same))
        found = None if key is None else connection.execute(query).first()
        is_handlers = key is not None and is_run_id(key[:RUN_ID_LENGTH])  # which may be in a later batch by now
        if found is not None and found.parent != parent and not is_handlers:
            raise RunStateConflict(f"batch {found.id} has this name and key, and lies elsewhere: use another key")
        if found is not None:
            _fill_again(connection, found.id)
            return str(found.id)
        if parent is not None:
            for error in check_batches_open(self._context, connection, [parent]).values():
                raise error
        new: dict[str, Any] = its | {"id": batch_id, "parent": parent, "state": BatchState.OPEN.value}
        new["created_at"] = self._context.now(connection)
        connection.execute(self._context.dialect.insert_or_ignore(batches), [new])
        return batch_id if key is None else connection.execute(query).scalar() or batch_id

    @writes
    def resume_filling(self, connection: Connection, batch_id: str) -> None:
        """A handler goes on with a batch of which it has a record."""
        _fill_again(connection, batch_id)

    @writes
    def set_callbacks(self, connection: Connection, batch_id: str, callbacks: Mapping[str, Sequence[Envelope]]) -> None:
        """Store the callbacks of the batch (`then`, `catch`, `finally`). They replace those stored before, unless the
        batch is sealed or has called these already."""
        for row in envelopes_to_rows([one for envelopes in callbacks.values() for one in envelopes]):
            if isinstance(row, Exception):
                raise row
        is_open = (
            batches.c.id == batch_id,
            batches.c.namespace == self._context.namespace,
            batches.c.sealed_at.is_(None),
        )
        for word, envelopes in callbacks.items():
            calls = batches.c[f"{word}_calls"]
            new = encode([one.model_dump(mode="json") for one in envelopes], what=f"the callbacks of {word}")
            new = self._context.cipher.encrypt_calls({one.job for one in envelopes}, batch_id, new)
            may_come = or_(calls.is_(None), calls != CALLED)
            connection.execute(update(batches).where(*is_open, may_come).values({calls: new}))

    @writes
    def seal(self, connection: Connection, batch_id: str) -> None:
        """The batch may end from now on. Does nothing if it is sealed."""
        mine = batches.c.id == batch_id, batches.c.namespace == self._context.namespace, batches.c.sealed_at.is_(None)
        # One that was canceled while it was filled may have ended.
        state = case((batches.c.ended_at.is_(None), BatchState.RUNNING.value), else_=batches.c.state)
        connection.execute(update(batches).where(*mine).values(sealed_at=self._context.now(connection), state=state))

    @writes
    def cancel(self, connection: Connection, batch_id: str) -> None:
        """The batch takes no more runs, and may end from now on. Does nothing if it has ended. One that is not sealed
        can be filled again after a retry: see `DependencyStore.resume`."""
        mine = batches.c.id == batch_id, batches.c.namespace == self._context.namespace, batches.c.ended_at.is_(None)
        canceled = {"canceled_at": self._context.now(connection), "state": BatchState.RUNNING.value}
        connection.execute(update(batches).where(*mine).values(**canceled))

    @writes
    def hold(self, connection: Connection, batch_id: str, seconds: float) -> None:
        """Let the batch neither end nor call anything for so long, while many of its runs are retried. 0: go on."""
        until = self._context.now(connection) + timedelta(seconds=seconds) if seconds else None
        mine = batches.c.id == batch_id, batches.c.namespace == self._context.namespace
        connection.execute(update(batches).where(*mine).values(held_until=until))

    @reads
    def count(self, connection: Connection, tenant: str) -> int:
        """How many batches a tenant has."""
        its = batches.c.namespace == self._context.namespace, batches.c.tenant == tenant
        return connection.execute(select(func.count()).select_from(batches).where(*its)).scalar_one()

    @reads
    def count_shared(self, connection: Connection, tenant: str) -> int:
        """Count the tenant's unsuccessful runs in batches that it does not own."""
        shared = _shared_runs(self._context, tenant).subquery()
        return connection.execute(select(func.count()).select_from(shared)).scalar_one()

    @writes
    def delete_for_tenant(self, connection: Connection, tenant: str) -> int:
        """Delete a tenant's batches and their callbacks, but not their runs. Return the number of batches.

        The tenant's unsuccessful runs leave all other batches, which count them as failed for good.
        """
        shared = connection.execute(_shared_runs(self._context, tenant).order_by(runs.c.id).with_for_update()).all()
        for batch_id, count in sorted(Counter(row.batch for row in shared).items()):
            _add_deleted(connection, batch_id, "deleted_failed", count)
        for start in range(0, len(shared), BATCH_SIZE):
            run_ids = [row.id for row in shared[start : start + BATCH_SIZE]]
            connection.execute(update(runs).where(runs.c.id.in_(run_ids)).values(batch=None))
        its = select(batches.c.id).where(batches.c.namespace == self._context.namespace, batches.c.tenant == tenant)
        ids = connection.execute(its.with_for_update()).scalars().all()
        for start in range(0, len(ids), BATCH_SIZE):
            some = ids[start : start + BATCH_SIZE]
            own = [one for batch_id in some for one in (batch_id, *callback_batch_id(batch_id))]
            connection.execute(update(runs).where(runs.c.batch.in_(own)).values(batch=None))
            connection.execute(delete(dependencies).where(dependencies.c.dependent_id.in_(some)))
            connection.execute(delete(batches).where(batches.c.id.in_(some)))
        return len(ids)

    async def get(self, batch_id: str) -> BatchInfo:
        for found in await self._list(batches.c.id == batch_id, limit=1) if is_run_id(batch_id) else ():
            return found
        raise RunNotFound(f"there is no batch {batch_id[:64]!r} in namespace {self._context.namespace!r}")

    async def list(self, *, name: str | None, limit: int, cursor: str | None) -> Sequence[BatchInfo]:
        """The newest first, after the id `cursor`."""
        conditions = [] if name is None else [batches.c.name == name]
        if cursor is not None:
            conditions.append(batches.c.id < cursor)
        return await self._list(*conditions, limit=limit)

    async def list_children(self, batch_id: str, limit: int) -> Sequence[BatchInfo]:
        """The batches inside this one, the newest first."""
        return await self._list(batches.c.parent == batch_id, limit=limit)

    async def list_abandoned(self, seconds: float, limit: int) -> Sequence[BatchInfo]:
        """Batches that have been open for longer than this."""
        now = await self._context.database.read(self._context.now)
        return await self._list(
            batches.c.state == BatchState.OPEN.value,
            batches.c.created_at < now - timedelta(seconds=seconds),
            limit=limit,
        )

    @reads
    def flow(self, connection: Connection, batch_id: str, limit: int) -> BatchFlow:
        """What a picture of the batch shows, with its first runs."""
        members = select(runs.c.job, runs.c.state).where(runs.c.batch == batch_id).order_by(runs.c.id).limit(limit)
        mine = batches.c.id == batch_id, batches.c.namespace == self._context.namespace
        columns = {word: batches.c[f"{word}_calls"] for word in CALLBACKS}
        row = self._context.fetch_one(connection, select(batches.c.id, *columns.values()).where(*mine))
        if row is None:
            return BatchFlow(runs=[], callbacks={})
        return BatchFlow(
            runs=[(job, state) for job, state in connection.execute(members)],
            callbacks={word: callback_jobs(row[column.name]) for word, column in columns.items()},
        )

    @reads
    def tenants(self, connection: Connection, ids: Collection[str]) -> Mapping[str, str | None]:
        """Whose these batches are, by id. Ids of runs are left out."""
        mine = batches.c.id.in_([*ids]), batches.c.namespace == self._context.namespace
        query = select(batches.c.id, batches.c.tenant).where(*mine)
        return {row.id: row.tenant or None for row in connection.execute(query)}

    @reads
    def find_for_replay(self, connection: Connection, run_id: str) -> str | None:
        """The batch of this run. If it is in none and is a replay, the batch of the run that it repeats."""
        asked: str | None = run_id
        while asked is not None:
            mine = runs.c.id == asked, runs.c.namespace == self._context.namespace
            row = connection.execute(select(runs.c.batch, runs.c.replay_of).where(*mine)).first()
            if row is None or row.batch is not None:
                return None if row is None else str(row.batch)
            asked = row.replay_of
        return None

    @reads
    def list_adopted_runs(self, connection: Connection, batch_id: str) -> Sequence[str]:
        """The runs of this batch that were there before they were added to it."""
        return (
            connection.execute(select(dependencies.c.depends_on_id).where(dependencies.c.dependent_id == batch_id))
            .scalars()
            .all()
        )

    @reads
    def interrupted(self, connection: Connection, run_id: str, at: datetime) -> datetime | None:
        """The creation time of the oldest batch that the handler of this run was still filling at the time `at`. None
        if it was filling none."""
        its = batches.c.namespace == self._context.namespace, batches.c.key.between(f"{run_id}:", f"{run_id}:~")
        had_not_left = batches.c.created_at <= at, or_(batches.c.sealed_at.is_(None), batches.c.sealed_at > at)
        query = select(batches.c.created_at).where(*its, *had_not_left, batches.c.canceled_at.is_(None))
        return connection.execute(query.order_by(batches.c.created_at).limit(1)).scalar()

    @reads
    def list_unfinished_children(self, connection: Connection, batch_id: str) -> Sequence[str]:
        """The batches in this one that have not succeeded."""
        query = select(batches.c.id).where(batches.c.parent == batch_id, batches.c.state != BatchState.SUCCEEDED.value)
        return connection.execute(query).scalars().all()

    @reads
    def _list(self, connection: Connection, *conditions: ColumnElement[bool], limit: int) -> Sequence[BatchInfo]:
        mine = select(batches).where(batches.c.namespace == self._context.namespace, *conditions)
        rows = self._context.fetch_all(connection, mine.order_by(batches.c.id.desc()).limit(limit))
        counts = _counts(connection, [row["id"] for row in rows])
        return [_info_of(row, counts[row["id"]]) for row in rows]


def callback_jobs(calls: str | None) -> Sequence[str]:
    """The jobs of noted callbacks. None if the row is damaged, or a key is missing."""
    with suppress(ValueError, TypeError, KeyError):
        return [str(one["job"]) for one in orjson.loads(calls or "[]")]
    return ()


def _counts(connection: Connection, ids: Sequence[str]) -> dict[str, dict[str, int]]:
    """For each of these batches, the number of runs and of inner batches in each state."""
    counts: dict[str, dict[str, int]] = {batch_id: {} for batch_id in ids}
    others = select(dependencies.c.dependent_id, runs.c.state, func.count()).join(
        runs, runs.c.id == dependencies.c.depends_on_id
    )
    for query, batch, state in (
        (select(runs.c.batch, runs.c.state, func.count()), runs.c.batch, runs.c.state),
        (select(batches.c.parent, batches.c.state, func.count()), batches.c.parent, batches.c.state),
        (others, dependencies.c.dependent_id, runs.c.state),
    ):
        counted = query.where(batch.in_(ids)).group_by(batch, state)
        for batch_id, found, count in connection.execute(counted) if ids else ():
            counts[batch_id][found] = counts[batch_id].get(found, 0) + count
    return counts


def _info_of(row: Row, counts: Mapping[str, int]) -> BatchInfo:
    row, corruption = sanitize_row(batches, row)
    for word in CALLBACKS:
        if not is_encrypted(row[f"{word}_calls"]):
            read_json_column(row, f"{word}_calls", list, corruption)
    same = ("id", "name", "key", "parent", "created_at", "sealed_at", "ended_at")
    return BatchInfo(
        **{name: row[name] for name in same},
        tenant=row["tenant"] or None,
        state=BatchState(row["state"]),
        done=counts.get(RunState.SUCCEEDED, 0) + row["deleted_done"],
        failed=sum(counts.get(state, 0) for state in (*FAILED, BatchState.FAILED)) + row["deleted_failed"],
        total=sum(counts.values()) + row["deleted_done"] + row["deleted_failed"],
        corruption="; ".join(corruption) or None,
    )


def check_batches_open(
    core: StoreContext, connection: Connection, ids: Collection[str]
) -> dict[str, RunNotFound | RunStateConflict]:
    """Why runs cannot be added to these batches. The others stay locked until the transaction ends, so that none ends
    while a run is being added."""
    columns = batches.c.id, batches.c.ended_at, batches.c.canceled_at
    query = select(*columns).where(batches.c.id.in_(ids), batches.c.namespace == core.namespace)
    found = {row.id: row for row in connection.execute(query.with_for_update(read=True))}
    refused: dict[str, RunNotFound | RunStateConflict] = {}
    for batch_id in ids:
        if batch_id not in found:
            refused[batch_id] = RunNotFound(f"there is no batch {batch_id!r} in namespace {core.namespace!r}")
        elif found[batch_id].canceled_at is not None or found[batch_id].ended_at is not None:
            why = "is over" if found[batch_id].canceled_at is None else "was canceled"
            refused[batch_id] = RunStateConflict(f"batch {batch_id} {why}, and takes no more runs: make a new one")
    return refused


# --- how far a batch is ----------------------------------------------------------------------------------------------

_inner, _other = batches.alias("inner_batches"), runs.alias("other_runs")


def _has_runs(states: Iterable[RunState]) -> ColumnElement[bool]:
    """Whether the batch has runs in these states, by its index. The empty state, which no run has, keeps PostgreSQL
    from the partial indexes of all runs in such states, where it would have to search."""
    others = select(dependencies.c.depends_on_id).join(_other, _other.c.id == dependencies.c.depends_on_id)
    return or_(
        exists().where(runs.c.batch == batches.c.id, runs.c.state.in_(["", *states])),
        others.where(dependencies.c.dependent_id == batches.c.id, _other.c.state.in_([*states])).exists(),
    )


def _has_called(states: Iterable[RunState]) -> ColumnElement[bool]:
    """Whether the batch has callbacks in these states."""
    own = [literal(f"{word}:") + batches.c.id for word in CALLBACKS]
    return exists().where(runs.c.batch.in_(own), runs.c.state.in_(["", *states]))


_filler = runs.alias("filler")
_IS_LEFT = and_(
    batches.c.sealed_at.is_(None),
    exists().where(_filler.c.id == func.substr(batches.c.key, 1, RUN_ID_LENGTH), _filler.c.state.in_(sorted(TERMINAL))),
)
"""Whether the handler that filled the batch is over, and has not left its block. See `ContextInternals.make_batch`."""
_IS_FULL = or_(batches.c.sealed_at.is_not(None), batches.c.canceled_at.is_not(None), _IS_LEFT)
_IS_BUSY = or_(
    _has_runs([RunState.QUEUED, RunState.RETRYING, RunState.RUNNING]),
    exists().where(_inner.c.parent == batches.c.id, _inner.c.ended_at.is_(None)),
)
_HAS_FAILED = or_(
    batches.c.canceled_at.is_not(None),
    _IS_LEFT,
    batches.c.deleted_failed > 0,
    _has_runs(FAILED),
    exists().where(_inner.c.parent == batches.c.id, _inner.c.state == BatchState.FAILED.value),
)
_FACTS = select(
    *(batches.c[name] for name in ("id", "state", "ended_at", "canceled_at", "finally_at")),
    *((batches.c[f"{word}_calls"] != CALLED).label(f"has_{word}") for word in CALLBACKS),
    _IS_FULL.label("is_full"),
    _IS_BUSY.label("is_busy"),
    _has_runs([RunState.SCHEDULED]).label("has_waiting"),
    _HAS_FAILED.label("has_failed"),
    _has_called(LIVE).label("is_calling"),
    _has_called(FAILED).label("has_failed_calls"),
).where(
    among(batches.c.id),
    or_(batches.c.held_until.is_(None), batches.c.held_until <= bindparam("now", type_=UtcDateTime)),
)


def next_steps(connection: Connection, ids: Collection[str], now: datetime) -> dict[str, NextStep]:
    """What these batches do next, if anything. A batch is over when it is sealed and none of its runs can go on by
    itself. Then it calls `then`, if all have succeeded, and after that `finally`. `catch` comes with the first
    failure."""
    steps: dict[str, NextStep] = {}
    for row in connection.execute(_FACTS, {"ids": [*ids], "now": now}).mappings() if ids else ():
        is_over, has_failed = row["is_full"] and not row["is_busy"], bool(row["has_failed"])
        if is_over and row["has_waiting"]:
            # A run may have started since the first statement: then it neither waits now, nor was it at work then.
            is_over = _wait_in_vain(connection, row["id"]) and not connection.execute(_BUSY, {"id": row["id"]}).scalar()
            has_failed = has_failed or is_over
        if has_failed and row["has_catch"] and row["canceled_at"] is None:
            steps[row["id"]] = "catch"
        elif is_over and row["has_then"] and not has_failed:
            steps[row["id"]] = "then"
        elif is_over and not row["is_calling"]:
            state = BatchState.FAILED if has_failed or row["has_failed_calls"] else BatchState.SUCCEEDED
            if row["has_finally"] and row["finally_at"] is None:
                steps[row["id"]] = "finally"
            elif row["ended_at"] is None or row["state"] != state:
                steps[row["id"]] = state
    return steps


_BUSY = select(_IS_BUSY).where(batches.c.id == bindparam("id"))


def _wait_in_vain(connection: Connection, batch_id: str) -> bool:
    """Whether some runs of a batch wait, and all of these wait for something that has failed."""
    own = select(runs.c.id, runs.c.available_at).where(runs.c.batch == batch_id)
    others = select(runs.c.id, runs.c.available_at).join(dependencies, dependencies.c.depends_on_id == runs.c.id)
    answer = False
    for query in (own, others.where(dependencies.c.dependent_id == batch_id)):
        waiting = query.where(runs.c.state == RunState.SCHEDULED.value).order_by(runs.c.id.desc()).limit(BATCH_SIZE)
        some = connection.execute(waiting).all()
        while some:
            ids = [row.id for row in some]
            if any(row.available_at < BLOCKED_UNTIL for row in some) or len(
                find_failed_dependencies(connection, ids)
            ) < len(ids):
                return False
            answer = True
            some = connection.execute(waiting.where(runs.c.id < ids[-1])).all()
    return answer


_MAY_GO_ON = (
    select(batches.c.id)
    .where(batches.c.namespace == bindparam("namespace"), batches.c.ended_at.is_(None))
    .where(
        or_(
            and_(_IS_FULL, not_(_IS_BUSY)),
            and_(batches.c.catch_calls != CALLED, _HAS_FAILED),
        )
    )
    .where(batches.c.id > bindparam("after"))
    .order_by(batches.c.id)
    .limit(BATCH_SIZE)
)


def overdue_batches(connection: Connection, namespace: str, limit: int, now: datetime) -> dict[str, NextStep]:
    """The next steps of up to `limit` batches that should have taken them."""
    steps, after = dict[str, NextStep](), ""
    while len(steps) < limit:
        ids = connection.execute(_MAY_GO_ON, {"namespace": namespace, "after": after}).scalars().all()
        if not ids:
            break
        steps |= next_steps(connection, ids, now)
        after = ids[-1]
    return steps


def take_steps(core: StoreContext, connection: Connection, steps: Mapping[str, NextStep]) -> tuple[int, list[Envelope]]:
    """End these batches, or call their callbacks. Returns how many steps were taken, and the runs that this makes."""
    taken, called = len(steps), list[Envelope]()
    for batch_id, step in steps.items():
        mine, now = batches.c.id == batch_id, core.now(connection)
        if isinstance(step, BatchState):
            connection.execute(update(batches).where(mine).values(state=step.value, ended_at=now))
            continue
        column = batches.c[f"{step}_calls"]
        [batch] = core.fetch_all(connection, select(batches.c.id, column, batches.c.ended_at).where(mine))
        calls = batch[column.name]
        if is_encrypted(calls):
            taken -= 1  # a process that has the key will call them
            continue
        if batch["ended_at"] is not None:  # what had failed in it was deleted
            resume_batches(connection, [batch_id])
        values: dict[str, Any] = {"finally_at": now} if step == "finally" else {f"{step}_calls": CALLED}
        try:
            new = [Envelope(**one).model_copy(update={"id": new_id()}) for one in orjson.loads(calls)]
            rows = [(one, envelope_to_row(one)) for one in new]
        except (TypeError, ValueError, ActorJobsError):
            values = {"finally_at": now, "canceled_at": now}  # damaged, which the batch says
        else:
            core.add_runs(connection, core.namespace, rows)
            called += new
        connection.execute(update(batches).where(mine).values(**values))
    return taken, called


def find_parent_batches(connection: Connection, ids: Collection[str]) -> set[str]:
    """The batches in which these batches are."""
    query = select(batches.c.parent).where(batches.c.id.in_(ids), batches.c.parent.is_not(None))
    return {*connection.execute(query).scalars()} if ids else set()


def reopen_batches(connection: Connection, rows: Sequence[Row]) -> None:
    """These runs are retried: their batches go on, and all that wait for them or for these batches."""
    own = {row["batch"] for row in rows if row["batch"] is not None}
    last = {parse_batch_id(batch) for batch in own if batch.startswith("finally:")}
    if last:  # not a new end of the batch, which would call `finally` once more
        connection.execute(update(batches).where(batches.c.id.in_(last)).values(**_GOES_ON))
    members = {parse_batch_id(batch) for batch in own} - last
    behind = find_dependent_batches(connection, [row["id"] for row in rows]) | find_parent_batches(connection, last)
    resume_batches(connection, members | behind)


_GOES_ON = {"state": BatchState.RUNNING.value, "ended_at": None}


def resume_batches(connection: Connection, ids: Collection[str]) -> None:
    """Let these batches go on, and all that wait for them."""
    found, following = set[str](), {*ids}
    while following:
        found |= following
        following = (find_parent_batches(connection, following) | find_dependent_batches(connection, following)) - found
    has_ended = or_(*(batches.c[name].is_not(None) for name in ("ended_at", "canceled_at", "finally_at")))
    values = _GOES_ON | {"canceled_at": None, "finally_at": None}
    if found:
        in_order = select(batches.c.id).where(batches.c.id.in_(found)).order_by(batches.c.id)
        connection.execute(in_order.with_for_update())  # one of them may be ending
        mine = batches.c.id.in_(found), has_ended
        # One that was canceled while it was filled ends with the runs that it has.
        was_open = update(batches).where(*mine, batches.c.sealed_at.is_(None))
        connection.execute(was_open.values(sealed_at=batches.c.canceled_at))
        connection.execute(update(batches).where(*mine).values(**values))


def transfer_batches(core: StoreContext, connection: Connection, old_id: str, new_id: str) -> None:
    """Give the batches that the failed run `old_id` has made to the run `new_id`, so that its handler finds them."""
    mine = batches.c.namespace == core.namespace, batches.c.key.between(f"{old_id}:", f"{old_id}:~")
    rest = func.substr(batches.c.key, RUN_ID_LENGTH + 1, type_=String)
    connection.execute(update(batches).where(*mine).values(key=literal(new_id) + rest))


def _fill_again(connection: Connection, batch_id: str) -> None:
    """Open the batch again if it has ended only because its handler stopped while filling it. Now a handler goes on
    filling it."""
    is_left = batches.c.sealed_at.is_(None), batches.c.canceled_at.is_(None), batches.c.ended_at.is_not(None)
    if connection.execute(select(batches.c.id).where(batches.c.id == batch_id, *is_left)).first() is not None:
        resume_batches(connection, [batch_id])
        connection.execute(update(batches).where(batches.c.id == batch_id).values(state=BatchState.OPEN.value))


def find_sealed_parents(connection: Connection, ids: Sequence[str]) -> set[str]:
    """The sealed batches that directly contain one of these runs or batches."""
    inside = select(runs.c.batch).where(among(runs.c.id, ids))
    around = union_all(inside, select(batches.c.parent).where(among(batches.c.id, ids)))
    query = select(batches.c.id).where(batches.c.id.in_(around), batches.c.sealed_at.is_not(None))
    return {*connection.execute(query).scalars()} if ids else set()


def detach_batches(connection: Connection, ids: Sequence[str]) -> None:
    """Give these batches another key and no parent. So the handler makes new batches when it repeats the steps that
    made these."""
    key = func.substr(batches.c.key, 1, RUN_ID_LENGTH, type_=String) + literal(":") + batches.c.id
    connection.execute(update(batches).where(among(batches.c.id, ids)).values(key=key, parent=None))


def leave_batches(core: StoreContext, connection: Connection, run_ids: Sequence[str]) -> None:
    """These runs will be deleted. The batches that they have not filled to the end go on with the runs they have."""
    within = batches.c.key.between(min(run_ids), f"{max(run_ids)}:~")  # by the index
    mine = batches.c.namespace == core.namespace, within, func.substr(batches.c.key, 1, RUN_ID_LENGTH).in_(run_ids)
    left = connection.execute(select(batches.c.id).where(*mine, batches.c.sealed_at.is_(None))).scalars().all()
    if left:
        values = {"sealed_at": core.now(connection), "state": BatchState.RUNNING.value}
        connection.execute(update(batches).where(batches.c.id.in_(left)).values(**values))
        resume_batches(connection, left)


def count_deleted(connection: Connection, rows: Sequence[Row]) -> None:
    """Keep runs that are about to be deleted in the progress of their batches.

    A run that never finished counts as failed, unless its batch has already ended
    without it. A failed run is dropped, because deleting it accepts the failure.
    """
    kept = [row for row in rows if row["batch"] is not None and row["state"] not in FAILED]
    counts = Counter((row["batch"], row["state"] == RunState.SUCCEEDED) for row in kept)
    for (batch_id, has_succeeded), count in sorted(counts.items()):
        if has_succeeded:
            _add_deleted(connection, batch_id, "deleted_done", count)
        else:
            _add_deleted(connection, batch_id, "deleted_failed", count, batches.c.ended_at.is_(None))


def _add_deleted(connection: Connection, batch_id: str, column: str, count: int, *where: ColumnElement[bool]) -> None:
    batch = update(batches).where(batches.c.id == batch_id, *where)
    connection.execute(batch.values({column: batches.c[column] + count}))


def _shared_runs(core: StoreContext, tenant: str) -> Any:
    """Select a tenant's unsuccessful runs in the batches of other tenants, or of no tenant."""
    is_shared = exists().where(batches.c.id == runs.c.batch, batches.c.tenant != tenant)
    is_unsuccessful = runs.c.state.in_([*FAILED, *sorted(WAITING)])
    query = select(runs.c.id, runs.c.batch)
    return query.where(runs.c.namespace == core.namespace, runs.c.tenant == tenant, is_unsuccessful, is_shared)


def _is_awaited() -> ColumnElement[bool]:
    """Whether a run outside of the batch waits for it or for one of its runs."""
    member, waiter = runs.alias("member"), runs.alias("waiter")
    own = [batches.c.id, *(literal(f"{word}:") + batches.c.id for word in CALLBACKS)]
    elsewhere = or_(waiter.c.batch.is_(None), waiter.c.batch.not_in(own))
    is_outside = exists().where(waiter.c.id == dependencies.c.dependent_id, elsewhere).correlate(dependencies, batches)
    return or_(
        exists().where(dependencies.c.depends_on_id == batches.c.id, is_outside),
        exists().where(member.c.batch.in_(own), dependencies.c.depends_on_id == member.c.id, is_outside),
    )


_IS_AWAITED = _is_awaited()


def purge_batches(core: StoreContext, connection: Connection, until: Mapping[BatchState, datetime], limit: int) -> int:
    """Delete batches that ended before `until[state]`, with all their runs: up to `limit` runs and batches. A batch
    inside another one goes after that. A batch stays as long as runs outside of it wait for it, or for a run in it, and
    until the handler is over that has filled it. Runs that were added to other batches, too, stay for these."""
    around = batches.alias("around")
    is_inside = exists().where(around.c.id == batches.c.parent)
    filler = func.substr(batches.c.key, 1, RUN_ID_LENGTH)  # see `ContextInternals.make_batch`
    deleted = 0
    for state, moment in until.items():
        ended = (batches.c.namespace == core.namespace, batches.c.state == state.value, batches.c.ended_at < moment)
        old = (
            select(batches.c.id)
            .where(*ended, ~is_inside, ~_IS_AWAITED, ~is_active_parent(filler))
            .limit(1)
            .with_for_update(skip_locked=True, of=batches)
        )
        while deleted < limit and (batch_id := connection.execute(old).scalar()) is not None:
            own = [batch_id, *callback_batch_id(batch_id)]
            members = select(runs.c.id).where(runs.c.batch.in_(own)).limit(limit - deleted)
            if ids := connection.execute(members).scalars().all():
                added = select(dependencies.c.depends_on_id).join(batches, batches.c.id == dependencies.c.dependent_id)
                if shared := {*connection.execute(added.where(dependencies.c.depends_on_id.in_(ids))).scalars()}:
                    connection.execute(update(runs).where(runs.c.id.in_(shared)).values(batch=None))
                delete_runs(connection, [run_id for run_id in ids if run_id not in shared])
                deleted += len(ids)
            if deleted < limit:
                connection.execute(delete(dependencies).where(dependencies.c.dependent_id == batch_id))
                connection.execute(delete(batches).where(batches.c.id == batch_id))
                deleted += 1
    return deleted
