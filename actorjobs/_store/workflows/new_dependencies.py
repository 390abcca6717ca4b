"""Checks the `after=` and `batch=` of new runs before they are accepted, and then records what waits for what."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from graphlib import CycleError, TopologicalSorter

import orjson
from sqlalchemy import Connection, insert, select

from actorjobs._jobs.options.unique import unique_digest
from actorjobs._model.run import BLOCKED_UNTIL, Accepted, Envelope, is_run_id, parse_batch_id
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import batches, dependencies, runs
from actorjobs._store.sql.new_rows import digest_at
from actorjobs._store.sql.rows import Row
from actorjobs._store.workflows.batches import check_batches_open
from actorjobs._store.workflows.graph import find_transitive_dependents
from actorjobs._store.workflows.successors import add_to_batch, find_current_holder
from actorjobs._store.workflows.uniqueness import find_duplicate, same_job_and_tenant
from actorjobs.errors import ActorJobsError, InvalidOption, RunNotFound, RunStateConflict


def has_dependencies(envelope: Envelope) -> bool:
    """Whether the envelope names other runs or a batch, which must exist."""
    return bool(envelope.after) or envelope.batch is not None or envelope.replay_of is not None


def as_blocked(envelope: Envelope) -> Envelope:
    """If the run waits for others: a copy of the envelope that never becomes due by itself, and is not unique yet. The
    run takes its unique place when its wait ends. Other envelopes stay as they are."""
    held = {"run_at": BLOCKED_UNTIL, "delay": None, "unique": None}
    return envelope.model_copy(update=held) if envelope.after else envelope


def check_dependencies(
    core: StoreContext, connection: Connection, envelopes: Sequence[Envelope]
) -> dict[int, ActorJobsError]:
    """By position, why envelopes cannot be accepted: what they wait for does not exist, or waits for them, or their
    batch is over."""
    into = {parse_batch_id(one.batch) for one in envelopes if one.batch is not None}
    closed = check_batches_open(core, connection, into) if into else {}
    wanted = {after.id for one in envelopes for after in one.after} - {one.id for one in envelopes}
    missing = wanted - _known(core, connection, [*filter(is_run_id, wanted)]) if wanted else wanted
    before = defaultdict[str, set[str]](set)
    for one in envelopes if wanted else ():
        if one.batch is not None:
            before[one.batch] |= wanted.intersection(after.id for after in one.after)
    behind = {batch: find_transitive_dependents(connection, batch, ids) for batch, ids in before.items() if ids}
    found: dict[int, ActorJobsError] = {}
    circle, late = _circle(envelopes), _late_replays(connection, envelopes)
    for index, one in enumerate(envelopes):
        if index in late:
            found[index] = RunStateConflict(f"run {one.replay_of} was retried or replayed meanwhile")
        elif own := [after.id for after in one.after if after.id in behind.get(one.batch or "", ())]:
            words = f"after= names {own[0]}, which cannot end before this run, a part of batch {one.batch}"
            found[index] = InvalidOption(words)
        elif one.id in circle:
            words = f"after= makes a circle, in which no run could start: {' after '.join(circle)}"
            found[index] = InvalidOption(words)
        elif one.batch is not None and (error := closed.get(parse_batch_id(one.batch))) is not None:
            there = _holder(core, connection, one) or _twin(core, connection, one)
            if there is None or not _is_in(connection, there, one.batch):  # who fills it again goes past what is there
                found[index] = error
        elif unknown := [after.id for after in one.after if after.id in missing]:
            words = f"after= names {unknown[0]!r}: there is no such run or batch, or it is not committed yet"
            found[index] = RunNotFound(words)
        elif one.after and one.idempotency_key is not None:
            old = _holder(core, connection, one)
            if old is not None and find_transitive_dependents(connection, old["id"], [after.id for after in one.after]):
                words = f"after= names what waits for run {old['id']}, whose place this run would take"
                found[index] = InvalidOption(words)
    return found


def _late_replays(connection: Connection, envelopes: Sequence[Envelope]) -> set[int]:
    """The positions of replays whose `replay_if` does not hold any more. The old runs stay locked, so that nobody
    retries or replays them until the transaction ends."""
    asked = {i: one for i, one in enumerate(envelopes) if one.replay_if is not None}
    ids = [one.replay_of or "" for one in asked.values()]
    query = select(runs.c.id, runs.c.state, runs.c.replayed_as).where(among(runs.c.id, ids)).order_by(runs.c.id)
    old = {row.id: row for row in connection.execute(query.with_for_update())} if ids else {}
    late, replayed = set[int](), {row.id: row.replayed_as for row in old.values()}
    for index, one in asked.items():
        row = old.get(one.replay_of)
        if row is None or row.state != one.replay_if or replayed[row.id] not in (None, one.id):
            late.add(index)
        else:
            replayed[row.id] = one.id  # the next one in this group comes too late
    return late


def _holder(core: StoreContext, connection: Connection, envelope: Envelope) -> Row | None:
    """The run that has the idempotency key of this envelope, or the one that has its place."""
    if envelope.idempotency_key is None:
        return None
    query = select(runs.c.id).where(
        *same_job_and_tenant(core, envelope), runs.c.idempotency_key == envelope.idempotency_key
    )
    run_id = connection.execute(query).scalar()
    return None if run_id is None else find_current_holder(core, connection, run_id)


def _twin(core: StoreContext, connection: Connection, envelope: Envelope) -> Row | None:
    """The run that has the unique place of this envelope now."""
    digest = digest_at(unique_digest(envelope), envelope.unique, core.now(connection))
    return find_duplicate(core, connection, (envelope, {"unique_digest": digest}), lock=False) if digest else None


def _is_in(connection: Connection, run: Row, batch: str) -> bool:
    """Whether a run is in the batch, or was added to it when it was there already."""
    is_other = select(dependencies.c.depends_on_id).where(
        dependencies.c.depends_on_id == run["id"], dependencies.c.dependent_id == parse_batch_id(batch)
    )
    return run["batch"] == batch or connection.execute(is_other).first() is not None


def _circle(envelopes: Sequence[Envelope]) -> Sequence[str]:
    """The ids of runs and batches of which each waits for the next one, and the last for the first. Runs that exist
    already cannot wait for new ones."""
    graph = TopologicalSorter[str]()
    for one in envelopes:
        if one.after:
            graph.add(one.id, *(after.id for after in one.after))
            graph.add(one.batch or "", one.id)
    try:
        graph.prepare()
    except CycleError as error:
        circle: Sequence[str] = error.args[1]
        return circle[::-1]
    return ()


def _known(core: StoreContext, connection: Connection, ids: Collection[str]) -> set[str]:
    """Those of the ids that a run or a batch has."""
    queries = (
        select(table.c.id).where(table.c.id.in_(ids), table.c.namespace == core.namespace) for table in (runs, batches)
    )
    return {found for query in queries for found in connection.execute(core.dialect.read_latest(query)).scalars()}


def record_dependencies(
    core: StoreContext, connection: Connection, answered: Sequence[tuple[Envelope, Accepted | Exception]]
) -> None:
    """Note what the new runs among these wait for, and which batches wait for runs that were there before."""
    accepted = [(envelope, answer) for envelope, answer in answered if isinstance(answer, Accepted)]
    # A step of a chain may have been there before, under another id.
    ids = {envelope.id: answer.run_id for envelope, answer in accepted}
    others = {after.id for envelope, _ in accepted for after in envelope.after} - ids.keys()
    replaced = select(runs.c.id).where(runs.c.id.in_(others), runs.c.replayed_as.is_not(None))
    for run_id in connection.execute(replaced).scalars().all() if others else ():
        ids[run_id] = (find_current_holder(core, connection, run_id) or {"id": run_id})["id"]
    input_fields: dict[tuple[str, str], str | None] = {
        (ids.get(after.id, after.id), answer.run_id): None
        if after.input_fields is None
        else orjson.dumps(after.input_fields).decode()
        for envelope, answer in accepted
        if answer.replaced or not answer.existing
        for after in envelope.after
    }
    if input_fields:
        rows = [
            {"depends_on_id": depends_on_id, "dependent_id": run_id, "input_fields": some}
            for (depends_on_id, run_id), some in input_fields.items()
        ]
        connection.execute(insert(dependencies), rows)
    for envelope, answer in accepted:
        if envelope.batch is not None and answer.existing:
            add_to_batch(core, connection, envelope.batch, answer.run_id)
