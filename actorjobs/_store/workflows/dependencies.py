"""Runs that wait for other runs, or for batches.

Each row of `actorjobs_waits` names one thing that a run waits for. The rows stay until the run may start. If a process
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
from actorjobs._model.lifecycle import RESULT_REFUSED
from actorjobs._model.run import BatchState, RunState, is_run_id
from actorjobs._store.context import Duty, StoreCore, reads, writes
from actorjobs._store.records import Mark, Released, Wait
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import batches, runs, waits
from actorjobs._store.sql.rows import Row, mark_of
from actorjobs._store.workflows import transitions as changes
from actorjobs._store.workflows.batches import batches_around, go_on, next_steps, overdue_batches, take_steps
from actorjobs._store.workflows.graph import AT_ONCE, IS_HELD, after_runs, batches_behind, stopped
from actorjobs._store.workflows.steps import tell_ends
from actorjobs._store.workflows.successors import bring_back, stand_in
from actorjobs._store.workflows.uniqueness import start_unique
from actorjobs.errors import ActorJobsError

Found: TypeAlias = tuple[Collection[str], Collection[str]]
"""The ids of waiting runs and of batches that something may have changed for."""

FEW = 200
UNREADABLE = "damaged: its payload, or the result that it waited for, cannot be read"

_ANY = text("""
SELECT 1 FROM (SELECT after_id FROM actorjobs_waits LIMIT 1) found
UNION ALL
SELECT 1 FROM (
  SELECT id FROM actorjobs_batches WHERE namespace = :namespace AND state IN ('open', 'running') LIMIT 1) found
""")
_FIRST = text(f"SELECT after_id FROM actorjobs_waits LIMIT {FEW}")
_WAITING = select(waits.c.waiter_id).join(runs, runs.c.id == waits.c.waiter_id).where(*IS_HELD).distinct()

_WAITING_FOR = _WAITING.where(among(waits.c.after_id))
_AWAITED = select(waits.c.waiter_id, waits.c.after_id).join(runs, runs.c.id == waits.c.after_id)
_other = waits.alias("other_waits")

_HOPELESS = {RunState.CANCELED.value: "was canceled", RunState.EXPIRED.value: "has expired"}
"""A dead letter is not hopeless: what waits for it goes on when it is retried."""


_IS_HELD_BACK = (
    select(_other.c.waiter_id)
    .outerjoin(after_runs, after_runs.c.id == _other.c.after_id)
    .outerjoin(batches, batches.c.id == _other.c.after_id)
    .where(_other.c.waiter_id == waits.c.waiter_id)
    .where(
        or_(
            after_runs.c.state.not_in([RunState.SUCCEEDED.value, *_HOPELESS]),
            batches.c.state != BatchState.SUCCEEDED.value,
        )
    )
    .correlate(waits)
    .exists()
)
_FREE = _WAITING.where(runs.c.namespace == bindparam("namespace"), ~_IS_HELD_BACK).limit(AT_ONCE)
"""Runs that nothing holds back any more."""


class Waits(Duty):
    """`store.waits`."""

    async def release(self, ended: Collection[str], batch_ids: Collection[str]) -> Released:
        """Let the runs start that have waited only for these runs and batches, which have ended. Cancel those that wait
        in vain. In the batches of `batch_ids` something has ended: take their next steps."""
        batch_ids = [*filter(is_run_id, batch_ids)]  # a damaged run may have any text for one
        # If runs wait for only a few others, it is faster to read those than to ask for each run that has ended.
        first = await self._core.database.write(lambda connection: [*connection.execute(_FIRST)], only="one statement")
        if len(first) < FEW:
            ended = {row[0] for row in first}.intersection(ended)
        if not ended and not batch_ids:
            return Released()
        tell = partial(tell_ends, self._core, ended=ended)
        queues, untold = await self._core.database.write(tell) if ended else (None, ())

        def find(connection: Connection) -> Found:
            ids = {"ids": [*ended]}
            found = connection.execute(_WAITING_FOR.limit(AT_ONCE), ids).scalars().all() if ended else ()
            return found, {*batch_ids, *batches_behind(connection, ended)}

        return replace(_with_queues(await self._release(find), queues), untold=[*untold])

    async def sweep(self) -> Released:
        """Do the same for all runs and batches whose release did not happen."""
        mine = {"namespace": self._core.namespace}
        look = self._core.database.write(lambda connection: [*connection.execute(_ANY, mine)], only="one statement")
        if not await look:
            return Released()
        queues, _ = await self._core.database.write(partial(tell_ends, self._core))
        return _with_queues(await self._release(self._overlooked), queues)

    def _overlooked(self, connection: Connection) -> Found:
        namespace = self._core.namespace
        free = connection.execute(_FREE, {"namespace": namespace}).scalars().all()
        return free, overdue_batches(connection, namespace, AT_ONCE, self._core.now(connection))

    async def _release(self, find: Callable[[Connection], Found]) -> Released:
        """First look without locks, because most looks find nothing to do. What others have locked is left to them, or
        to the next sweep: their process may stand still."""

        def has_work(connection: Connection) -> bool:
            run_ids, batch_ids = find(connection)
            return bool(_judged(connection, run_ids) or next_steps(connection, batch_ids, self._core.now(connection)))

        def work(connection: Connection) -> Released:
            run_ids, batch_ids = find(connection)
            steps = next_steps(connection, _lock(connection, batches, batch_ids), self._core.now(connection))
            judged = _judged(connection, run_ids)
            ours = _lock(connection, runs, judged)
            judged = {run_id: reason for run_id, reason in judged.items() if run_id in ours}
            if in_vain := [run_id for run_id, reason in judged.items() if reason]:
                # What they waited for may be retried or replayed at this moment: then they go on waiting.
                awaited = connection.execute(_AWAITED.where(waits.c.waiter_id.in_(in_vain))).all()
                ours = _lock(connection, runs, {after_id for _, after_id in awaited})
                for run_id in in_vain:
                    del judged[run_id]
                unsure = {run_id for run_id, after_id in awaited if after_id not in ours}
                judged |= _judged(connection, [run_id for run_id in in_vain if run_id not in unsure])
            missing = _missing_inputs(connection, [run_id for run_id, reason in judged.items() if not reason])
            judged = {run_id: reason for run_id, reason in judged.items() if run_id not in missing}
            payloads, for_others = _payloads(self._core, connection, [one for one in judged if not judged[one]])
            judged = {run_id: reason for run_id, reason in judged.items() if run_id not in for_others}
            judged |= {run_id: UNREADABLE for run_id, payload in payloads.items() if payload is None}
            now = self._core.now(connection)  # only now, because what was just seen is not later than that
            free = [run_id for run_id, reason in judged.items() if reason is None]
            ended = [batch_id for batch_id, step in steps.items() if isinstance(step, BatchState)]
            canceled = _start_unique(self._core, connection, free, payloads, now)
            queues = _start(connection, free, payloads, now)
            canceled += _cancel(connection, {run_id: reason for run_id, reason in judged.items() if reason}, now)
            failed = _fail(connection, missing, now)
            taken, called = take_steps(self._core, connection, steps)
            if not (judged or failed or taken):  # all is left to other processes
                return Released()
            return Released(
                queues=queues,
                canceled=canceled,
                failed=failed,
                called=called,
                ended=ended,
                batches=[*batches_around(connection, ended)],
                has_more=len(run_ids) >= AT_ONCE,
            )

        return await self._core.database.write(work) if await self._core.database.read(has_work) else Released()

    @writes
    def resume(self, connection: Connection, batch_id: str) -> None:
        """Let a canceled batch go on, and what waited for it. Its runs have to be retried."""
        is_canceled = select(batches.c.id).where(
            batches.c.namespace == self._core.namespace, batches.c.id == batch_id, batches.c.canceled_at.is_not(None)
        )
        canceled = connection.execute(is_canceled).scalars().all()
        was_open = batches.c.id.in_(canceled), batches.c.sealed_at.is_(None)
        still_open = update(batches).where(*was_open).values(canceled_at=None, finally_at=None)
        connection.execute(still_open.values(state=BatchState.OPEN.value, ended_at=None))
        go_on(connection, canceled)
        bring_back(connection, canceled, self._core.now(connection))

    @reads
    def of(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Wait]:
        """What these runs wait for."""
        return _waits(connection, _WAITS.where(waits.c.waiter_id.in_(run_ids)))

    @reads
    def after(self, connection: Connection, after_id: str) -> Sequence[str]:
        """The runs that wait for the success of this run or batch."""
        return connection.execute(_WAITING.where(waits.c.after_id == after_id)).scalars().all()

    @reads
    def stopped(self, connection: Connection, run_ids: Sequence[str]) -> Mapping[str, str]:
        """See `dependencies.stopped`."""
        return stopped(connection, run_ids)

    @reads
    def stuck(self, connection: Connection, limit: int) -> Sequence[Wait]:
        """What waits for a dead letter."""
        is_dead = after_runs.c.namespace == self._core.namespace, after_runs.c.state == RunState.DEAD_LETTERED.value
        waits_still = waits.c.waiter_id.in_(select(runs.c.id).where(*IS_HELD))
        return _waits(connection, _WAITS.where(*is_dead, waits_still).limit(limit))


def _lock(connection: Connection, table: Table, ids: Collection[str]) -> set[str]:
    """Lock those of these rows that nobody else has locked. Returns their ids."""
    query = select(table.c.id).where(among(table.c.id, ids)).with_for_update(skip_locked=True)
    return {*connection.execute(query).scalars()} if ids else set()


def _lock_blocked(connection: Connection, run_ids: Collection[str]) -> Sequence[Row]:
    """Lock and return the runs that are still blocked by a dependency."""
    query = select(runs).where(runs.c.id.in_(run_ids), *IS_HELD).order_by(runs.c.id).with_for_update()
    return connection.execute(query).mappings().all() if run_ids else ()


def _with_queues(released: Released, more: Mapping[str, int] | None) -> Released:
    return replace(released, queues=Counter(released.queues) + Counter(more)) if more else released


_WAITS = (
    select(waits.c.waiter_id, waits.c.after_id, after_runs.c.job, after_runs.c.state, batches.c.name, batches.c.state)
    .outerjoin(after_runs, after_runs.c.id == waits.c.after_id)
    .outerjoin(batches, batches.c.id == waits.c.after_id)
    .order_by(waits.c.waiter_id, waits.c.after_id)
)


def _waits(connection: Connection, query: Any) -> list[Wait]:
    rows: Any = connection.execute(query)
    return [
        Wait(run_id=run_id, after_id=after_id, is_batch=name is not None, name=name or job, state=of_batch or state)
        for run_id, after_id, job, state, name, of_batch in rows
    ]


_UNMET = (
    select(waits.c.waiter_id, waits.c.after_id, after_runs.c.state, batches.c.id.label("batch"))
    .outerjoin(after_runs, after_runs.c.id == waits.c.after_id)
    .outerjoin(batches, batches.c.id == waits.c.after_id)
    .where(or_(after_runs.c.state.is_(None), after_runs.c.state != RunState.SUCCEEDED.value))
    .where(or_(batches.c.state.is_(None), batches.c.state != BatchState.SUCCEEDED.value))
)


def _judged(connection: Connection, run_ids: Collection[str]) -> dict[str, str | None]:
    """Those of these runs that need not wait any longer: None for a run that may start, else why it never will."""
    rows = connection.execute(_UNMET.where(waits.c.waiter_id.in_(run_ids))).all() if run_ids else ()
    held, reasons = set[str](), dict[str, str]()
    for run_id, after_id, state, batch in rows:
        why = None if batch is not None else "was deleted" if state is None else _HOPELESS.get(state)
        if why is None:
            held.add(run_id)
        else:
            reasons[run_id] = f"it waited for {after_id}, which {why}"
    return {run_id: reasons.get(run_id) for run_id in run_ids if run_id in reasons or run_id not in held}


def _start(
    connection: Connection, run_ids: Sequence[str], payloads: Mapping[str, str | None], now: datetime
) -> dict[str, int]:
    """Make these runs due, with these payloads. Returns their number by queue."""
    if not run_ids:
        return {}
    if complete := [{"of_run": run_id, "completed": payloads[run_id]} for run_id in run_ids if run_id in payloads]:
        is_it = runs.c.id == bindparam("of_run")
        giver = select(waits.c.after_id).where(waits.c.waiter_id == runs.c.id, waits.c.takes.is_not(None)).limit(1)
        taken: dict[str, Any] = {"payload": bindparam("completed"), "input_from": giver.scalar_subquery()}
        connection.execute(update(runs).where(is_it, *IS_HELD).values(taken), complete)
    mine = runs.c.id.in_(run_ids)
    connection.execute(update(runs).where(mine, *IS_HELD).values(available_at=now, seq=runs.c.seq + 1))
    connection.execute(delete(waits).where(waits.c.waiter_id.in_(run_ids)))
    return Counter(connection.execute(select(runs.c.queue).where(mine)).scalars())


def _start_unique(
    core: StoreCore, connection: Connection, run_ids: list[str], payloads: Mapping[str, str | None], now: datetime
) -> list[Mark]:
    """Let each unique run among these take its unique place. A run that cannot, for example because another run has the
    place, is canceled and removed from `run_ids`. Returns the canceled runs."""
    unique = select(runs).where(runs.c.id.in_(run_ids), runs.c.uniqueness_config.is_not(None), *IS_HELD)
    rows = core.fetch_all(connection, unique.order_by(runs.c.id).with_for_update()) if run_ids else ()
    canceled: list[Mark] = []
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
                stand_in(core, connection, row, twin)
    return canceled


def _missing_inputs(connection: Connection, run_ids: Sequence[str]) -> dict[str, str]:
    """Return the runs that need a result that was not stored, each with the run that lost it."""
    query = (
        select(waits.c.waiter_id, waits.c.after_id)
        .join(after_runs, after_runs.c.id == waits.c.after_id)
        .where(waits.c.waiter_id.in_(run_ids), waits.c.takes.is_not(None), after_runs.c.reason == RESULT_REFUSED)
    )
    return {row.waiter_id: row.after_id for row in connection.execute(query)} if run_ids else {}


def _fail(connection: Connection, missing: Mapping[str, str], now: datetime) -> list[Mark]:
    """Dead-letter runs whose input is missing. They keep their dependency, so a retry fails too."""
    rows = _lock_blocked(connection, missing)
    for row in rows:
        reason = (
            f"it needs the result of run {missing[row['id']]}, which could not be stored. "
            "Fix the error recorded on that run, then dispatch the chain again"
        )
        changes.fail(connection, [row], now, reason)
    return [replace(mark_of(row), state=RunState.DEAD_LETTERED) for row in rows]


def _payloads(
    core: StoreCore, connection: Connection, run_ids: Sequence[str]
) -> tuple[dict[str, str | None], set[str]]:
    """The payloads of those runs that take something from the result of the run before, as they are stored; None where
    one of both is damaged. And the runs that are left to other processes, because this one lacks a key."""
    query = (
        select(waits.c.waiter_id, waits.c.after_id, waits.c.takes, runs.c.job, runs.c.payload, after_runs.c.result)
        .join(runs, runs.c.id == waits.c.waiter_id)
        .join(after_runs, after_runs.c.id == waits.c.after_id)
        .where(waits.c.waiter_id.in_(run_ids), or_(waits.c.takes.is_not(None), runs.c.uniqueness_config.is_not(None)))
    )
    found, for_others = dict[str, str | None](), set[str]()
    owners = {"payload": "waiter_id", "result": "after_id"}
    for row in core.fetch_all(connection, query, owners=owners) if run_ids else ():
        run_id = row["waiter_id"]
        if is_encrypted(row["payload"]) or (row["takes"] and is_encrypted(row["result"])):
            for_others.add(run_id)
        elif row["takes"] is not None:
            try:
                payload = completed(row["payload"], orjson.loads(row["takes"]), row["result"])
                found[run_id] = core.cipher.encrypt(row["job"], run_id, payload, "payload")
            except (TypeError, ValueError):
                found[run_id] = None
    return found, for_others


def completed(payload: str, takes: Sequence[str] | str, result: str | None) -> str:
    """The payload with what it takes from the result of the run before, both as JSON text.

    If `takes` is a string, this field gets the whole result. If it is a list of names, these fields are copied from the
    result; a result that is no object goes into the first of them, unless that is "". An object goes there too if the
    name has a "*" before it, and the object has no such field. If the list is empty, the result is the payload."""
    if not takes:
        return result or "null"
    value: Any = orjson.loads(result or "null")
    if isinstance(takes, str):
        taken = {takes: value}
    else:
        first = takes[0].removeprefix("*")
        fields: dict[str, Any] = {first: value}
        if isinstance(value, dict | None):
            fields = cast("dict[str, Any]", value or {})
        if value is not None and takes[0] != first and first not in fields:
            fields = {first: value}
        taken = {name: fields[name] for name in (first, *takes[1:]) if name and name in fields}
    return orjson.dumps(taken | (orjson.loads(payload) or {})).decode()


def _cancel(connection: Connection, reasons: Mapping[str, str], now: datetime) -> list[Mark]:
    """Cancel these waiting runs. What they wait for is kept, in case that they are retried."""
    rows = _lock_blocked(connection, reasons)
    for reason, group in groupby(sorted(rows, key=lambda row: reasons[row["id"]]), lambda row: reasons[row["id"]]):
        changes.cancel(connection, [*group], now, reason, None)
    return [replace(mark_of(row), state=RunState.CANCELED) for row in rows]
