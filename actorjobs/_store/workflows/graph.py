"""Who waits for whom, directly or through others: questions to the table of waits.

A run waits for runs and batches. A batch waits for its runs, and for the batches inside it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

from sqlalchemy import ColumnElement, Connection, and_, or_, select

from actorjobs._model.run import BLOCKED_UNTIL, BatchState, RunState, parse_batch_id
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import WAITING_SQL, as_indexed, batches, dependencies, runs, steps

BATCH_SIZE = 500
"""Ids in one question."""

IS_BLOCKED = (as_indexed(WAITING_SQL), runs.c.available_at >= BLOCKED_UNTIL)
"""The condition for a run that waits for others."""

upstream_runs = runs.alias("upstream_runs")
_AFTER = (
    select(
        dependencies.c.dependent_id,
        dependencies.c.depends_on_id,
        upstream_runs.c.state,
        batches.c.state.label("of_batch"),
    )
    .outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
    .outerjoin(batches, batches.c.id == dependencies.c.depends_on_id)
)


_WAITERS = (
    select(dependencies.c.dependent_id, runs.c.id, runs.c.batch)
    .outerjoin(runs, runs.c.id == dependencies.c.dependent_id)
    .where(among(dependencies.c.depends_on_id), or_(runs.c.id.is_(None), and_(*IS_BLOCKED)))
)


def is_active_parent(maker_id: ColumnElement[str]) -> ColumnElement[bool]:
    """Whether the run `maker_id` has steps and is not over. Then the runs and batches that it has made must be kept:
    its next attempt looks for them, and would make them again if they were gone."""
    maker = runs.alias("maker")
    half_done = select(steps.c.run_id).join(maker, maker.c.id == steps.c.run_id).where(maker.c.finished_at.is_(None))
    # As a single row: PostgreSQL may read all steps for an EXISTS.
    return half_done.where(steps.c.run_id == maker_id).limit(1).scalar_subquery().is_not(None)


def find_failed_dependencies(connection: Connection, run_ids: Collection[str]) -> dict[str, str]:
    """Those of these runs that wait for something that has failed, directly or through others, each with its id. They
    cannot go on by themselves."""
    waiters, by, seen = defaultdict[str, list[str]](list), dict[str, str](), set[str]()
    asked = {*run_ids}
    while asked:
        seen |= asked
        following = set[str]()
        for part in _parts(asked):
            for row in connection.execute(_AFTER.where(among(dependencies.c.dependent_id, part))):
                waiters[row.depends_on_id].append(row.dependent_id)
                if row.state == RunState.DEAD_LETTERED or row.of_batch == BatchState.FAILED:
                    by[row.depends_on_id] = row.depends_on_id
                elif row.state == RunState.SCHEDULED:
                    following.add(row.depends_on_id)
        asked = following - seen
    found = [*by]
    for depends_on_id in found:
        for waiter in waiters[depends_on_id]:
            if waiter not in by:
                by[waiter] = by[depends_on_id]
                found.append(waiter)
    return {run_id: by[run_id] for run_id in run_ids if run_id in by}


def find_dependent_batches(connection: Connection, ids: Collection[str]) -> set[str]:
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
                    found |= set() if batch is None else {parse_batch_id(batch)}
        asked = following - seen
    return found


def find_transitive_dependents(connection: Connection, target: str, ids: Collection[str]) -> set[str]:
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
                select(dependencies.c.depends_on_id).where(among(dependencies.c.dependent_id, part)),
                select(dependencies.c.depends_on_id)
                .join(runs, runs.c.id == dependencies.c.dependent_id)
                .where(among(runs.c.batch, part)),
                select(batches.c.id).where(among(batches.c.parent, part)),
            ):
                following |= {*connection.execute(query).scalars()}
        asked = following - seen
    return target in asked


def _parts(ids: Collection[str]) -> Iterator[Sequence[str]]:
    ordered = sorted(ids)
    for start in range(0, len(ordered), BATCH_SIZE):
        yield ordered[start : start + BATCH_SIZE]
