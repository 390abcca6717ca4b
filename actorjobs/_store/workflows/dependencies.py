"""Runs that wait for other runs, or for batches.

Each row of `actorjobs_dependencies` names one thing that a run waits for. The rows stay until the run may start. If a process
dies before it has started the runs that waited for its own, the next sweep finds these rows and starts them. No run
starts twice: the update that starts one applies only to a run that still waits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import groupby
from typing import Any, TypeAlias, cast

import orjson
from sqlalchemy import Connection, Table, bindparam, delete, or_, select, text, update

from actorjobs._codec.encryption import is_encrypted
from actorjobs._model.lifecycle import RESULT_REJECTED
from actorjobs._model.run import BatchState, RunState, is_run_id
from actorjobs._store.context import Repository, StoreContext, reads, writes
from actorjobs._store.records import Dependency, RunSummary, UnblockResult
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import batches, dependencies, runs
from actorjobs._store.sql.rows import Row, row_to_summary
from actorjobs._store.workflows import transitions as changes
from actorjobs._store.workflows.batches import (
    find_parent_batches,
    next_steps,
    overdue_batches,
    resume_batches,
    take_steps,
)
from actorjobs._store.workflows.graph import (
    BATCH_SIZE,
    IS_BLOCKED,
    find_dependent_batches,
    find_failed_dependencies,
    upstream_runs,
)
from actorjobs._store.workflows.steps import notify_parents
from actorjobs._store.workflows.successors import restore_dependents, substitute
from actorjobs._store.workflows.uniqueness import start_unique
from actorjobs.errors import ActorJobsError

Found: TypeAlias = tuple[Collection[str], Collection[str]]
"""The ids of waiting runs and of batches that something may have changed for."""

FEW = 200
UNREADABLE = "damaged: its payload, or the result that it waited for, cannot be read"

_ANY = text("""
SELECT 1 FROM (SELECT depends_on_id FROM actorjobs_dependencies LIMIT 1) found
UNION ALL
SELECT 1 FROM (
  SELECT id FROM actorjobs_batches WHERE namespace = :namespace AND state IN ('open', 'running') LIMIT 1) found
""")
_FIRST = text(f"SELECT depends_on_id FROM actorjobs_dependencies LIMIT {FEW}")
_WAITING = (
    select(dependencies.c.dependent_id)
    .join(runs, runs.c.id == dependencies.c.dependent_id)
    .where(*IS_BLOCKED)
    .distinct()
)

_WAITING_FOR = _WAITING.where(among(dependencies.c.depends_on_id))
_AWAITED = select(dependencies.c.dependent_id, dependencies.c.depends_on_id).join(
    runs, runs.c.id == dependencies.c.depends_on_id
)
_other = dependencies.alias("other_waits")

_HOPELESS = {RunState.CANCELED.value: "was canceled", RunState.EXPIRED.value: "has expired"}
"""A dead letter is not hopeless: what waits for it goes on when it is retried."""


_IS_HELD_BACK = (
    select(_other.c.dependent_id)
    .outerjoin(upstream_runs, upstream_runs.c.id == _other.c.depends_on_id)
    .outerjoin(batches, batches.c.id == _other.c.depends_on_id)
    .where(_other.c.dependent_id == dependencies.c.dependent_id)
    .where(
        or_(
            upstream_runs.c.state.not_in([RunState.SUCCEEDED.value, *_HOPELESS]),
            batches.c.state != BatchState.SUCCEEDED.value,
        )
    )
    .correlate(dependencies)
    .exists()
)
_FREE = _WAITING.where(runs.c.namespace == bindparam("namespace"), ~_IS_HELD_BACK).limit(BATCH_SIZE)
"""Runs that nothing holds back any more."""


class DependencyStore(Repository):
    """`store.waits`."""

    async def unblock(self, ended: Collection[str], batch_ids: Collection[str]) -> UnblockResult:
        """Let the runs start that have waited only for these runs and batches, which have ended. Cancel those that wait
        in vain. In the batches of `batch_ids` something has ended: take their next steps."""
        batch_ids = [*filter(is_run_id, batch_ids)]  # a damaged run may have any text for one
        # If runs wait for only a few others, it is faster to read those than to ask for each run that has ended.
        first = await self._context.database.write(
            lambda connection: [*connection.execute(_FIRST)], only="one statement"
        )
        if len(first) < FEW:
            ended = {row[0] for row in first}.intersection(ended)
        if not ended and not batch_ids:
            return UnblockResult()
        tell = partial(notify_parents, self._context, ended=ended)
        queues, deferred = await self._context.database.write(tell) if ended else (None, ())

        def find(connection: Connection) -> Found:
            ids = {"ids": [*ended]}
            found = connection.execute(_WAITING_FOR.limit(BATCH_SIZE), ids).scalars().all() if ended else ()
            return found, {*batch_ids, *find_dependent_batches(connection, ended)}

        return replace(_with_queues(await self._release(find), queues), deferred=[*deferred])

    async def sweep(self) -> UnblockResult:
        """Do the same for all runs and batches whose release did not happen."""
        mine = {"namespace": self._context.namespace}
        look = self._context.database.write(lambda connection: [*connection.execute(_ANY, mine)], only="one statement")
        if not await look:
            return UnblockResult()
        queues, _ = await self._context.database.write(partial(notify_parents, self._context))
        return _with_queues(await self._release(self._overlooked), queues)

    def _overlooked(self, connection: Connection) -> Found:
        namespace = self._context.namespace
        free = connection.execute(_FREE, {"namespace": namespace}).scalars().all()
        return free, overdue_batches(connection, namespace, BATCH_SIZE, self._context.now(connection))

    async def _release(self, find: Callable[[Connection], Found]) -> UnblockResult:
        """First look without locks, because most looks find nothing to do. What others have locked is left to them, or
        to the next sweep: their process may stand still."""

        def has_work(connection: Connection) -> bool:
            run_ids, batch_ids = find(connection)
            return bool(
                _judged(connection, run_ids) or next_steps(connection, batch_ids, self._context.now(connection))
            )

        def work(connection: Connection) -> UnblockResult:
            run_ids, batch_ids = find(connection)
            steps = next_steps(connection, _lock(connection, batches, batch_ids), self._context.now(connection))
            judged = _judged(connection, run_ids)
            ours = _lock(connection, runs, judged)
            judged = {run_id: reason for run_id, reason in judged.items() if run_id in ours}
            if in_vain := [run_id for run_id, reason in judged.items() if reason]:
                # What they waited for may be retried or replayed at this moment: then they go on waiting.
                awaited = connection.execute(_AWAITED.where(dependencies.c.dependent_id.in_(in_vain))).all()
                ours = _lock(connection, runs, {depends_on_id for _, depends_on_id in awaited})
                for run_id in in_vain:
                    del judged[run_id]
                unsure = {run_id for run_id, depends_on_id in awaited if depends_on_id not in ours}
                judged |= _judged(connection, [run_id for run_id in in_vain if run_id not in unsure])
            missing = _missing_inputs(connection, [run_id for run_id, reason in judged.items() if not reason])
            judged = {run_id: reason for run_id, reason in judged.items() if run_id not in missing}
            payloads, for_others = _payloads(self._context, connection, [one for one in judged if not judged[one]])
            judged = {run_id: reason for run_id, reason in judged.items() if run_id not in for_others}
            judged |= {run_id: UNREADABLE for run_id, payload in payloads.items() if payload is None}
            now = self._context.now(connection)  # only now, because what was just seen is not later than that
            free = [run_id for run_id, reason in judged.items() if reason is None]
            ended = [batch_id for batch_id, step in steps.items() if isinstance(step, BatchState)]
            canceled = _start_unique(self._context, connection, free, payloads, now)
            queues = _start(connection, free, payloads, now)
            canceled += _cancel(connection, {run_id: reason for run_id, reason in judged.items() if reason}, now)
            failed = _fail(connection, missing, now)
            taken, called = take_steps(self._context, connection, steps)
            if not (judged or failed or taken):  # all is left to other processes
                return UnblockResult()
            return UnblockResult(
                queues=queues,
                canceled=canceled,
                failed=failed,
                called=called,
                ended=ended,
                batches=[*find_parent_batches(connection, ended)],
                has_more=len(run_ids) >= BATCH_SIZE,
            )

        return (
            await self._context.database.write(work) if await self._context.database.read(has_work) else UnblockResult()
        )

    @writes
    def resume(self, connection: Connection, batch_id: str) -> None:
        """Let a canceled batch go on, and what waited for it. Its runs have to be retried."""
        is_canceled = select(batches.c.id).where(
            batches.c.namespace == self._context.namespace, batches.c.id == batch_id, batches.c.canceled_at.is_not(None)
        )
        canceled = connection.execute(is_canceled).scalars().all()
        was_open = batches.c.id.in_(canceled), batches.c.sealed_at.is_(None)
        still_open = update(batches).where(*was_open).values(canceled_at=None, finally_at=None)
        connection.execute(still_open.values(state=BatchState.OPEN.value, ended_at=None))
        resume_batches(connection, canceled)
        restore_dependents(connection, canceled, self._context.now(connection))

    @reads
    def list_for_runs(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Dependency]:
        """What these runs wait for."""
        return _waits(connection, _WAITS.where(dependencies.c.dependent_id.in_(run_ids)))

    @reads
    def list_dependents(self, connection: Connection, depends_on_id: str) -> Sequence[str]:
        """The runs that wait for the success of this run or batch."""
        return connection.execute(_WAITING.where(dependencies.c.depends_on_id == depends_on_id)).scalars().all()

    @reads
    def find_failed(self, connection: Connection, run_ids: Sequence[str]) -> Mapping[str, str]:
        """See `dependencies.stopped`."""
        return find_failed_dependencies(connection, run_ids)

    @reads
    def stuck(self, connection: Connection, limit: int) -> Sequence[Dependency]:
        """What waits for a dead letter."""
        is_dead = (
            upstream_runs.c.namespace == self._context.namespace,
            upstream_runs.c.state == RunState.DEAD_LETTERED.value,
        )
        waits_still = dependencies.c.dependent_id.in_(select(runs.c.id).where(*IS_BLOCKED))
        return _waits(connection, _WAITS.where(*is_dead, waits_still).limit(limit))


def _lock(connection: Connection, table: Table, ids: Collection[str]) -> set[str]:
    """Lock those of these rows that nobody else has locked. Returns their ids."""
    query = select(table.c.id).where(among(table.c.id, ids)).with_for_update(skip_locked=True)
    return {*connection.execute(query).scalars()} if ids else set()


def _lock_blocked(connection: Connection, run_ids: Collection[str]) -> Sequence[Row]:
    """Lock and return the runs that are still blocked by a dependency."""
    query = select(runs).where(runs.c.id.in_(run_ids), *IS_BLOCKED).order_by(runs.c.id).with_for_update()
    return connection.execute(query).mappings().all() if run_ids else ()


def _with_queues(released: UnblockResult, more: Mapping[str, int] | None) -> UnblockResult:
    return replace(released, queues=Counter(released.queues) + Counter(more)) if more else released


_WAITS = (
    select(
        dependencies.c.dependent_id,
        dependencies.c.depends_on_id,
        upstream_runs.c.job,
        upstream_runs.c.state,
        batches.c.name,
        batches.c.state,
    )
    .outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
    .outerjoin(batches, batches.c.id == dependencies.c.depends_on_id)
    .order_by(dependencies.c.dependent_id, dependencies.c.depends_on_id)
)


def _waits(connection: Connection, query: Any) -> list[Dependency]:
    rows: Any = connection.execute(query)
    return [
        Dependency(
            run_id=run_id,
            depends_on_id=depends_on_id,
            is_batch=name is not None,
            name=name or job,
            state=of_batch or state,
        )
        for run_id, depends_on_id, job, state, name, of_batch in rows
    ]


_UNMET = (
    select(
        dependencies.c.dependent_id, dependencies.c.depends_on_id, upstream_runs.c.state, batches.c.id.label("batch")
    )
    .outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
    .outerjoin(batches, batches.c.id == dependencies.c.depends_on_id)
    .where(or_(upstream_runs.c.state.is_(None), upstream_runs.c.state != RunState.SUCCEEDED.value))
    .where(or_(batches.c.state.is_(None), batches.c.state != BatchState.SUCCEEDED.value))
)


def _judged(connection: Connection, run_ids: Collection[str]) -> dict[str, str | None]:
    """Those of these runs that need not wait any longer: None for a run that may start, else why it never will."""
    rows = connection.execute(_UNMET.where(dependencies.c.dependent_id.in_(run_ids))).all() if run_ids else ()
    held, reasons = set[str](), dict[str, str]()
    for run_id, depends_on_id, state, batch in rows:
        why = None if batch is not None else "was deleted" if state is None else _HOPELESS.get(state)
        if why is None:
            held.add(run_id)
        else:
            reasons[run_id] = f"it waited for {depends_on_id}, which {why}"
    return {run_id: reasons.get(run_id) for run_id in run_ids if run_id in reasons or run_id not in held}


def _start(
    connection: Connection, run_ids: Sequence[str], payloads: Mapping[str, str | None], now: datetime
) -> dict[str, int]:
    """Make these runs due, with these payloads. Returns their number by queue."""
    if not run_ids:
        return {}
    if complete := [{"of_run": run_id, "completed": payloads[run_id]} for run_id in run_ids if run_id in payloads]:
        is_it = runs.c.id == bindparam("of_run")
        giver = (
            select(dependencies.c.depends_on_id)
            .where(dependencies.c.dependent_id == runs.c.id, dependencies.c.input_fields.is_not(None))
            .limit(1)
        )
        taken: dict[str, Any] = {"payload": bindparam("completed"), "input_from": giver.scalar_subquery()}
        connection.execute(update(runs).where(is_it, *IS_BLOCKED).values(taken), complete)
    mine = runs.c.id.in_(run_ids)
    connection.execute(update(runs).where(mine, *IS_BLOCKED).values(available_at=now, seq=runs.c.seq + 1))
    connection.execute(delete(dependencies).where(dependencies.c.dependent_id.in_(run_ids)))
    return Counter(connection.execute(select(runs.c.queue).where(mine)).scalars())


def _start_unique(
    core: StoreContext, connection: Connection, run_ids: list[str], payloads: Mapping[str, str | None], now: datetime
) -> list[RunSummary]:
    """Let each unique run among these take its unique place. A run that cannot, for example because another run has the
    place, is canceled and removed from `run_ids`. Returns the canceled runs."""
    unique = select(runs).where(runs.c.id.in_(run_ids), runs.c.uniqueness_config.is_not(None), *IS_BLOCKED)
    rows = core.fetch_all(connection, unique.order_by(runs.c.id).with_for_update()) if run_ids else ()
    canceled: list[RunSummary] = []
    for row in rows:
        try:
            twin = start_unique(core, connection, row, payloads.get(row["id"]), now)
            reason = None if twin is None else f"run {twin['id']} is its unique twin, and does its work"
        except ActorJobsError as error:
            twin, reason = None, f"it cannot be unique: {error}"
        if reason is not None:
            run_ids.remove(row["id"])
            canceled += _cancel(connection, {row["id"]: reason}, now)
            if twin is not None:
                substitute(core, connection, row, twin)
    return canceled


def _missing_inputs(connection: Connection, run_ids: Sequence[str]) -> dict[str, str]:
    """Return the runs that need a result that was not stored, each with the run that lost it."""
    query = (
        select(dependencies.c.dependent_id, dependencies.c.depends_on_id)
        .join(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
        .where(
            dependencies.c.dependent_id.in_(run_ids),
            dependencies.c.input_fields.is_not(None),
            upstream_runs.c.reason == RESULT_REJECTED,
        )
    )
    return {row.dependent_id: row.depends_on_id for row in connection.execute(query)} if run_ids else {}


def _fail(connection: Connection, missing: Mapping[str, str], now: datetime) -> list[RunSummary]:
    """Dead-letter runs whose input is missing. They keep their dependency, so a retry fails too."""
    rows = _lock_blocked(connection, missing)
    for row in rows:
        reason = (
            f"it needs the result of run {missing[row['id']]}, which could not be stored. "
            "Fix the error recorded on that run, then dispatch the chain again"
        )
        changes.fail(connection, [row], now, reason)
    return [replace(row_to_summary(row), state=RunState.DEAD_LETTERED) for row in rows]


def _payloads(
    core: StoreContext, connection: Connection, run_ids: Sequence[str]
) -> tuple[dict[str, str | None], set[str]]:
    """The payloads of those runs that take something from the result of the run before, as they are stored; None where
    one of both is damaged. And the runs that are left to other processes, because this one lacks a key."""
    query = (
        select(
            dependencies.c.dependent_id,
            dependencies.c.depends_on_id,
            dependencies.c.input_fields,
            runs.c.job,
            runs.c.payload,
            upstream_runs.c.result,
        )
        .join(runs, runs.c.id == dependencies.c.dependent_id)
        .join(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
        .where(
            dependencies.c.dependent_id.in_(run_ids),
            or_(dependencies.c.input_fields.is_not(None), runs.c.uniqueness_config.is_not(None)),
        )
    )
    found, for_others = dict[str, str | None](), set[str]()
    owners = {"payload": "dependent_id", "result": "depends_on_id"}
    for row in core.fetch_all(connection, query, owners=owners) if run_ids else ():
        run_id = row["dependent_id"]
        if is_encrypted(row["payload"]) or (row["input_fields"] and is_encrypted(row["result"])):
            for_others.add(run_id)
        elif row["input_fields"] is not None:
            try:
                payload = merge_result(row["payload"], orjson.loads(row["input_fields"]), row["result"])
                found[run_id] = core.cipher.encrypt(row["job"], run_id, payload, "payload")
            except (TypeError, ValueError):
                found[run_id] = None
    return found, for_others


def merge_result(payload: str, input_fields: Sequence[str] | str, result: str | None) -> str:
    """The payload with what it takes from the result of the run before, both as JSON text.

    If `input_fields` is a string, this field gets the whole result. If it is a list of names, these fields are copied from the
    result; a result that is no object goes into the first of them, unless that is "". An object goes there too if the
    name has a "*" before it, and the object has no such field. If the list is empty, the result is the payload."""
    if not input_fields:
        return result or "null"
    value: Any = orjson.loads(result or "null")
    if isinstance(input_fields, str):
        taken = {input_fields: value}
    else:
        first = input_fields[0].removeprefix("*")
        fields: dict[str, Any] = {first: value}
        if isinstance(value, dict | None):
            fields = cast("dict[str, Any]", value or {})
        if value is not None and input_fields[0] != first and first not in fields:
            fields = {first: value}
        taken = {name: fields[name] for name in (first, *input_fields[1:]) if name and name in fields}
    return orjson.dumps(taken | (orjson.loads(payload) or {})).decode()


def _cancel(connection: Connection, reasons: Mapping[str, str], now: datetime) -> list[RunSummary]:
    """Cancel these waiting runs. What they wait for is kept, in case that they are retried."""
    rows = _lock_blocked(connection, reasons)
    for reason, group in groupby(sorted(rows, key=lambda row: reasons[row["id"]]), lambda row: reasons[row["id"]]):
        changes.cancel(connection, [*group], now, reason, None)
    return [replace(row_to_summary(row), state=RunState.CANCELED) for row in rows]
