"""The places of unique runs. A unique index decides who has a place; a run that waits for others takes it when it
starts, because only then its payload is whole."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Any, cast

from sqlalchemy import ColumnElement, Connection, and_, case, delete, func, select, update
from sqlalchemy.exc import IntegrityError

from actorjobs._codec import decode
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import Fence
from actorjobs._model.lifecycle import WAITING, advance
from actorjobs._model.run import Envelope, RunState, Transition, parse_trace_id
from actorjobs._store.context import StoreContext, change_run, fence_conditions, record_event
from actorjobs._store.schema.tables import SENT, attempts, dependencies, runs, steps
from actorjobs._store.sql.new_rows import New, add_timestamps, digest_at, envelope_to_row
from actorjobs._store.sql.rows import Row, row_to_envelope
from actorjobs._store.workflows.successors import KEY_COLUMNS, SUPERSEDED, transfer_keys

KEPT = ("id", "tenant", "job", "batch", "idempotency_key", "key_expires_at", "fingerprint", "unique_digest")
"""What a run keeps when another dispatch replaces the one that made it. The number of its attempts goes on too, because
it is the fence against an old attempt that may still run."""


def is_unique_while_queued(envelope: Envelope) -> bool:
    return envelope.unique is not None and envelope.unique.get("while_") == "queued"


def same_job_and_tenant(core: StoreContext, envelope: Envelope) -> tuple[ColumnElement[bool], ...]:
    """Runs of the same job for the same tenant."""
    return (
        runs.c.namespace == core.namespace,
        runs.c.tenant == (envelope.tenant or ""),
        runs.c.job == envelope.job,
    )


def find_duplicate(core: StoreContext, connection: Connection, new: New, *, lock: bool) -> Row | None:
    """The run that has the place of this unique one."""
    envelope, digest = new[0], new[1]["unique_digest"]
    column, has_period = runs.c.unique_digest, Unique.from_json(envelope.unique).period is not None
    is_twin = column.startswith(f"{digest}.") if has_period and "." not in digest else column == digest
    query = select(runs).where(*same_job_and_tenant(core, envelope), is_twin).order_by(runs.c.id.desc()).limit(1)
    query = query.with_for_update() if lock else core.dialect.read_latest(query)
    return connection.execute(query).mappings().first()


def _started_twins(core: StoreContext, new: New) -> tuple[ColumnElement[bool], ...]:
    """The runs that equal this one, which is unique while it waits, and that have started."""
    same = new[1]["unique_digest"].removesuffix("q")
    return (*same_job_and_tenant(core, new[0]), runs.c.unique_digest.between(f"{same}0", f"{same}g"))


def lock_started_duplicates(core: StoreContext, connection: Connection, new: Iterable[New]) -> None:
    """A run that is retried takes its place again. It must not do so while a newer run is being added: each would wait
    for the other."""
    for one in new:
        if is_unique_while_queued(one[0]):
            twins = select(runs.c.id).where(*_started_twins(core, one)).order_by(runs.c.id)
            connection.execute(twins.with_for_update()).all()


def supersede(core: StoreContext, connection: Connection, newer: New) -> None:
    """Let the runs that have started end as canceled, unless they succeed: a newer one has their place. (Some may have
    started since they were locked: the new run waited for their claim.)"""
    has_failed = runs.c.state != RunState.SUCCEEDED.value
    older = connection.execute(select(*KEY_COLUMNS).where(*_started_twins(core, newer), has_failed)).mappings().all()
    for one in older:
        transfer_keys(core, connection, one, newer[1])
    reason = case((has_failed, SUPERSEDED), else_=runs.c.reason)
    twins = update(runs).where(*_started_twins(core, newer))
    connection.execute(twins.values(reason=reason, unique_digest=None))


def replace(core: StoreContext, connection: Connection, twin: Row, new: New) -> None:
    """Make a waiting run do what the envelope asks for, as if it had just been accepted."""
    now, max_wait = core.now(connection), Unique.from_json(new[0].unique).max_wait
    state = advance(RunState(twin["state"]), Transition.REPLACE)
    content = {name: value for name, value in add_timestamps(new, now, lambda at: at).items() if name not in KEPT}
    content |= dict.fromkeys(("result", "progress", "progress_at", "checkpoint", "cancel_requested_at", "reason"))
    first = twin["first_inserted_at"] or twin["inserted_at"]
    if max_wait is not None and not new[0].after:
        content["available_at"] = min(content["available_at"], max(now, first + timedelta(seconds=max_wait)))
    content |= {
        "state": state.value,
        "failures": 0,
        "lost_attempts": 0,
        "seq": runs.c.seq + 1,
        "first_inserted_at": first,
    }
    change_run(connection, twin, **core.cipher.encrypt_row(new[0].job, twin["id"], content))
    connection.execute(delete(dependencies).where(dependencies.c.dependent_id == twin["id"]))
    if twin["attempt"]:
        # An attempt without a trace id was made in its run's trace, and the run now gets another one.
        deferred = attempts.c.run_id == twin["id"], attempts.c.trace_id.is_(None)
        connection.execute(update(attempts).where(*deferred).values(trace_id=parse_trace_id(twin["traceparent"])))
    record_event(connection, [twin], "replaced", state, now, accepted_at=twin["inserted_at"].isoformat())


def is_replaceable(connection: Connection, twin: Row) -> bool:
    """Whether a newer run may take the place of this one: it waits, and has done no step."""
    has_steps = select(steps.c.name).where(steps.c.run_id == twin["id"], steps.c.attempt != SENT).limit(1)
    return twin["state"] in WAITING and connection.execute(has_steps).first() is None


def acquire_unique_key(connection: Connection, row: Row, digest: str | None, **values: Any) -> bool:
    """Change a unique run so that it has its place. False, and no change, if another run has that."""
    try:
        with connection.begin_nested():
            change_run(connection, row, **values, unique_digest=digest)
    except IntegrityError:
        return False
    return True


def start_unique(
    core: StoreContext, connection: Connection, row: Row, completed: str | None, now: datetime
) -> Row | None:
    """Start a unique run whose dependencies have finished.

    `completed` is the new payload in its stored form, if the run takes a result from a
    dependency. Returns the duplicate that does the work instead, if there is one.

    Raises:
        PayloadInvalid: The run's row is corrupt.
        InvalidOption: The run's options are no longer valid.
    """
    rule = decode(row["uniqueness_config"])
    whole: Any = decode(core.cipher.decrypt(row["id"], completed) if completed else row["payload"])
    payload = completed or runs.c.payload
    if isinstance(whole, dict):  # a step has not stored the defaults of what it could take from the one before
        whole = {**rule.get("defaults", {}), **cast("Row", whole)}
    own = {"id": row["id"], "partition_key": row["partition_key"], "replay_of": None, "unique": rule, "payload": whole}
    envelope = row_to_envelope(row).model_copy(update=own)
    new = envelope, envelope_to_row(envelope)
    digest = digest_at(new[1]["unique_digest"], rule, now)
    lock_started_duplicates(core, connection, [new])
    twin: Row | None = None
    while not acquire_unique_key(connection, row, digest, payload=payload, available_at=now, seq=runs.c.seq + 1):
        twin = find_duplicate(core, connection, new, lock=True)
        if twin is not None:
            if rule["on_conflict"] == "replace" and is_replaceable(connection, twin):
                replace(core, connection, twin, new)
            return twin
    if is_unique_while_queued(envelope):
        supersede(core, connection, new)
    return None


def yield_to_newer_run(fence: Fence, connection: Connection) -> bool:
    """If a newer run has taken the place of this unique one, mark this one as superseded: then it need not wait again.

    Otherwise the dispatch of the newer run does this. But in a transaction of the application under REPEATABLE READ, it
    does not see a run that starts meanwhile."""
    own, other = runs, runs.alias()
    kind = (other.c[name] == own.c[name] for name in ("namespace", "tenant", "job"))
    place = other.c.unique_digest == func.replace(own.c.unique_digest, own.c.id, "q")
    query = select(own.c.id).join(other, and_(*kind, place, other.c.id != own.c.id)).where(*fence_conditions(fence))
    is_taken = connection.execute(query).first() is not None
    if is_taken:
        connection.execute(update(runs).where(*fence_conditions(fence)).values(unique_digest=None, reason=SUPERSEDED))
    return is_taken
