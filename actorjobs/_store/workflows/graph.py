"""Who waits for whom, directly or through others: questions to the table of waits.

A run waits for runs and batches. A batch waits for its runs, and for the batches inside it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from sqlalchemy import ColumnElement, Connection, and_, or_, select

from actorjobs._model.run import AFTER_OTHERS, BatchState, RunState, batch_id_of
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import WAITING_SQL, as_indexed, batches, runs, steps, waits

AT_ONCE = 500
"""Ids in one question."""

IS_HELD = (as_indexed(WAITING_SQL), runs.c.available_at >= AFTER_OTHERS)
"""The condition for a run that waits for others."""

after_runs = runs.alias("after_runs")
_AFTER = (
    select(waits.c.waiter_id, waits.c.after_id, after_runs.c.state, batches.c.state.label("of_batch"))
    .outerjoin(after_runs, after_runs.c.id == waits.c.after_id)
    .outerjoin(batches, batches.c.id == waits.c.after_id)
)


_WAITERS = (
    select(waits.c.waiter_id, runs.c.id, runs.c.batch)
    .outerjoin(runs, runs.c.id == waits.c.waiter_id)
    .where(among(waits.c.after_id), or_(runs.c.id.is_(None), and_(*IS_HELD)))
)


def is_needed_by(maker_id: ColumnElement[str]) -> ColumnElement[bool]:
    """Whether the run `maker_id` has steps and is not over. Then the runs and batches that it has made must be kept:
    its next attempt looks for them, and would make them again if they were gone."""
    maker = runs.alias("maker")
    half_done = select(steps.c.run_id).join(maker, maker.c.id == steps.c.run_id).where(maker.c.finished_at.is_(None))
    # As a single row: PostgreSQL may read all steps for an EXISTS.
    return half_done.where(steps.c.run_id == maker_id).limit(1).scalar_subquery().is_not(None)


def stopped(connection: Connection, run_ids: Collection[str]) -> dict[str, str]:
    """Those of these runs that wait for something that has failed, directly or through others, each with its id. They
    cannot go on by themselves."""
    waiters, by, seen = defaultdict[str, list[str]](list), dict[str, str](), set[str]()
    asked = {*run_ids}
    while asked:
        seen |= asked
        following = set[str]()
        for part in _parts(asked):
            for row in connection.execute(_AFTER.where(among(waits.c.waiter_id, part))):
                waiters[row.after_id].append(row.waiter_id)
                if row.state == RunState.DEAD_LETTERED or row.of_batch == BatchState.FAILED:
                    by[row.after_id] = row.after_id
                elif row.state == RunState.SCHEDULED:
                    following.add(row.after_id)
        asked = following - seen
    found = [*by]
    for after_id in found:
        for waiter in waiters[after_id]:
            if waiter not in by:
                by[waiter] = by[after_id]
                found.append(waiter)
    return {run_id: by[run_id] for run_id in run_ids if run_id in by}


def batches_behind(connection: Connection, ids: Collection[str]) -> set[str]:
    """The batches that wait for one of these runs or batches, directly or through runs."""
    found, seen, asked = set[str](), set[str](), {*ids}
    while asked:
        seen |= asked
        following = set[str]()
        for part in _parts(asked):
            for waiter, run_id, batch in connection.execute(_WAITERS, {"ids": part}):
                if run_id is None:
                    found.add(waiter)
                else:
                    following.add(run_id)
                    found |= set() if batch is None else {batch_id_of(batch)}
        asked = following - seen
    return found


def leading_to(connection: Connection, target: str, ids: Collection[str]) -> set[str]:
    """Those of these runs and batches that wait for this one, directly or through others. If it waited for them, none
    could ever end."""
    return {one for one in ids if _leads_to(connection, target, one)} if _leads_to(connection, target, *ids) else set()


def _leads_to(connection: Connection, target: str, *ids: str) -> bool:
    seen, asked = set[str](), {*ids}
    while asked and target not in asked:
        seen |= asked
        following = set[str]()
        for part in _parts(asked):
            for query in (
                select(waits.c.after_id).where(among(waits.c.waiter_id, part)),
                select(waits.c.after_id).join(runs, runs.c.id == waits.c.waiter_id).where(among(runs.c.batch, part)),
                select(batches.c.id).where(among(batches.c.parent, part)),
            ):
                following |= {*connection.execute(query).scalars()}
        asked = following - seen
    return target in asked


def _parts(ids: Collection[str]) -> Iterator[Sequence[str]]:
    ordered = sorted(ids)
    for start in range(0, len(ordered), AT_ONCE):
        yield ordered[start : start + AT_ONCE]
