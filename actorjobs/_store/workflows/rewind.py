"""Change journals when an operator retries, replays, or reschedules their runs."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection, bindparam, case, delete, insert, select, update

from actorjobs._codec.encryption import check_decrypted
from actorjobs._model.journal import (
    COMPENSATION_ROLES,
    FORCE_ADVICE,
    GENERATED_KEY,
    RESPONSE_ROLES,
    STEP_KINDS,
    Entry,
    Recovery,
    Role,
    StepKind,
    StepState,
    are_concurrent,
    decide_recovery,
    follows,
    is_followed,
    step_digest,
)
from actorjobs._model.lifecycle import REOPENABLE
from actorjobs._model.run import Envelope, RunState, new_id
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import KEEPS_RESULT, batches, messages, runs, steps, waits
from actorjobs._store.sql.rows import Row, sanitize_row
from actorjobs._store.workflows.batches import detach_batches
from actorjobs._store.workflows.graph import Lineage, find_compensated_descendants, find_journaled, has_role
from actorjobs._store.workflows.inbox import PENDING, RECEIVED
from actorjobs._store.workflows.streams import copy_stream
from actorjobs._store.workflows.successors import find_current_holder
from actorjobs._store.workflows.waits import unregister
from actorjobs.errors import InvalidOption, RunStateConflict

_ID_TIMESTAMP_LENGTH = 18
_RENEWED = ".renewed"
"""The suffix of the `deduplication_key` of a run that starts over after a compensation."""
_IS_COMPENSATION = steps.c.role.in_(sorted(role.value for role in COMPENSATION_ROLES))
_UNSUCCESSFUL = (StepState.FAILED.value, StepState.CANCELED.value)
_REOPENED = {"state": StepState.PENDING.value, "failures": 0, "error": None, "started_at": None}
"""The changes that give a step all of its tries again. It keeps its checkpoint.

The step also needs a due time, because a pending step without one has a try in progress.
A sleep keeps its own.
"""


class _Position(NamedTuple):
    name: str
    kind: str
    state: str
    seq: int
    branch: str
    role: str | None


class _Plan(NamedTuple):
    """The entries to delete, and those to make pending again."""

    removed: Sequence[_Position]
    reopened: Collection[str]


def load_recovery(context: StoreContext, connection: Connection, run_id: str) -> Recovery:
    """Return the ways in which a run may be recovered."""
    ancestor = Lineage(context, connection).find_compensated_ancestors([run_id]).get(run_id)
    return _load_recovery(context, connection, run_id, ancestor)


def _load_recovery(
    context: StoreContext, connection: Connection, run_id: str, ancestor: str | None, retried: Collection[str] = ()
) -> Recovery:
    """Decide a run's recovery, given its compensated ancestor and the runs that are retried with it."""
    if not find_journaled(connection, [run_id]):
        return decide_recovery([], ancestor=ancestor)
    columns = steps.c["name", "kind", "state", "role", "other_run"]
    query = select(*columns).where(steps.c.run_id == run_id, steps.c.role.is_not(None)).order_by(steps.c.seq)
    entries = [Entry(**sanitize_row(steps, row)[0]) for row in connection.execute(query).mappings()]

    def find_failed(run_ids: Iterable[str]) -> str | None:
        holders = (  # A run that was deleted cannot succeed either.
            find_current_holder(context, connection, other_id) or {"id": other_id, "state": RunState.CANCELED}
            for other_id in run_ids
        )
        return next((run["id"] for run in holders if run["state"] in REOPENABLE and run["id"] not in retried), None)

    has_compensation = any(entry.role in COMPENSATION_ROLES for entry in entries)
    compensating = Lineage(context, connection).find_compensating_children(run_id) if has_compensation else []
    return decide_recovery(
        entries,
        failed_run=find_failed(entry.other_run for entry in entries if entry.role == Role.RAISED and entry.other_run),
        failed_compensation=find_failed(compensating),
        descendant=min(find_compensated_descendants(connection, run_id).values(), default=None),
        ancestor=ancestor,
    )


def guards_undone_keys() -> ColumnElement[bool]:
    """Build the SQL condition that a run may have compensated, and is a replay or has a key.

    Without the run, another replay or dispatch would reuse the keys of undone steps.
    """
    has_failed = runs.c.state.in_(sorted(state.value for state in REOPENABLE))
    may_have_compensated = has_role(COMPENSATION_ROLES) | (has_failed & has_role([Role.HANDLED]))
    shares_keys = runs.c.replay_of.is_not(None) | ~runs.c.idempotency_key.startswith(GENERATED_KEY)
    return shares_keys & may_have_compensated


def check_retries(
    context: StoreContext, connection: Connection, run_ids: Sequence[str], from_step: str | None = None
) -> dict[str, RunStateConflict]:
    """Return an error by run ID for each locked run whose journal or ancestor forbids a retry."""
    errors: dict[str, RunStateConflict] = {}
    retried = set(run_ids)
    ancestors = Lineage(context, connection).find_compensated_ancestors(run_ids)
    # Children come before their parents.
    for run_id in sorted({*find_journaled(connection, run_ids), *ancestors}, reverse=True):
        recovery = _load_recovery(context, connection, run_id, ancestors.get(run_id), retried)
        removed = () if from_step is None else _plan(connection, run_id, from_step).removed
        if not recovery.allows_retry(from_step):
            advice = recovery.advice
        elif handled := [entry.name for entry in removed if entry.role == Role.HANDLED and entry.name != from_step]:
            advice = f"Step {handled[0]!r} responded to an error, and may have undone earlier steps. {FORCE_ADVICE}"
        else:
            continue
        retried.discard(run_id)
        start = "" if from_step is None else f" from step {from_step!r}"
        errors[run_id] = RunStateConflict(f"Run {run_id} cannot be retried{start}. {advice}")
    return errors


class ReplayRefused(RunStateConflict):
    """The journal of a run forbids a replay. Unlike a lost race, a bulk replay reports it."""


def plan_replay(
    context: StoreContext, connection: Connection, run_id: str, successor: Envelope, *, is_key_expired: bool
) -> str | None:
    """Return the `deduplication_key` for a run's successor, or `None` to keep the usual key.

    The latest of the run's earlier successors decides, because it has used the same keys.

    Raises:
        ReplayRefused: The successor would ignore a compensation.
    """
    holder = find_current_holder(context, connection, run_id, same_payload=True, lock=True)
    if holder is None:
        return None
    last_id = holder["id"]
    is_replay = successor.replay_of is not None
    # A dispatch is a new request, which may come from an ancestor that is starting over.
    has_ancestors = is_replay and successor.parent is not None
    ancestors = Lineage(context, connection).find_compensated_ancestors([run_id]) if has_ancestors else {}
    recovery = _load_recovery(context, connection, last_id, ancestors.get(run_id))
    if not recovery.can_replay:
        raise ReplayRefused(f"Run {last_id} cannot be repeated by a new run. {recovery.advice}")
    # The "compensation" may have been only an alert, so repeating every effect takes a deliberate decision.
    if recovery.starts_over and not (is_key_expired or (is_replay and successor.replay_if is None)):
        raise ReplayRefused(f"Run {last_id} must be replayed individually. {recovery.advice}")
    from_step = successor.replay_from
    query = select(runs.c.id, runs.c.deduplication_key).where(among(runs.c.id, [run_id, last_id]))
    keys: dict[str, str] = {row.id: row.deduplication_key or "" for row in connection.execute(query)}
    key = f"{last_id}{_RENEWED}" if recovery.starts_over else keys[last_id]
    if not key.endswith(_RENEWED):
        return None
    if from_step is not None and key != keys[run_id]:
        names = connection.execute(select(steps.c.name).where(steps.c.run_id == run_id)).all()
        if len(_plan(connection, run_id, from_step).removed) < len(names):
            raise ReplayRefused(
                f"Run {run_id} cannot be replayed from step {from_step!r}, because a compensation may have undone "
                "the earlier steps. Replay it from the beginning."
            )
    return key


def keep_cancellations(connection: Connection, rows: Sequence[Row]) -> None:
    """Restore the cancellation of retried runs that were dead-lettered on their way to it."""
    failed = {row["id"]: row for row in rows if row["state"] == RunState.DEAD_LETTERED and row["cancel_requested_at"]}
    is_waiting = steps.c.state == StepState.PENDING.value
    query = select(steps.c.run_id).where(among(steps.c.run_id, failed), is_waiting | _IS_COMPENSATION).distinct()
    for run_id in connection.execute(query).scalars().all() if failed else ():
        requested_at = failed[run_id]["cancel_requested_at"]
        connection.execute(update(runs).where(runs.c.id == run_id).values(cancel_requested_at=requested_at))


def _plan(connection: Connection, run_id: str, from_step: str | None, *, force: bool = False) -> _Plan:
    """Decide which entries a retry or a replay repeats.

    A failure that the handler has reacted to must stay, because later entries depend on
    it. Only `from_step` can undo those entries.

    Raises:
        InvalidOption: The run has no entry named `from_step`.
    """
    rows = connection.execute(select(*steps.c[*_Position._fields]).where(steps.c.run_id == run_id)).mappings()
    journal = [_Position(**sanitize_row(steps, row)[0]) for row in rows]
    start = next((entry for entry in journal if entry.name == from_step), None)
    if from_step is not None and start is None:
        raise InvalidOption(f"Run {run_id} has no step {from_step!r}. Use `actorjobs runs show {run_id}` to list them.")
    journal.sort(key=lambda entry: entry.seq)
    removed = [entry for entry in journal if start is not None and (entry is start or follows(entry, start))]
    undone = set(removed)
    kept = [entry for entry in journal if entry not in undone]
    latest = {entry.branch: entry for entry in journal}.values()
    latest_kept = {entry.branch: entry for entry in kept}.values()

    def is_handled(entry: _Position) -> bool:
        # Undoing a compensation also reopens the sibling branches that it has followed.
        is_sibling = start is not None and are_concurrent(entry.branch, start.branch)
        return is_followed(entry, latest_kept if is_sibling else latest)

    # Once a branch has compensated for a cancellation, its siblings must stay canceled too.
    compensated = {entry.branch for entry in kept if entry.state == StepState.CANCELED and is_handled(entry)}
    is_compensating = any(entry.role in COMPENSATION_ROLES for entry in (kept if force else journal))

    def is_repeated(entry: _Position) -> bool:
        if entry.role in (Role.RAISED, Role.STALLED) and entry.state != StepState.PENDING:
            return True
        if entry.state not in _UNSUCCESSFUL or is_handled(entry):
            return False
        if is_compensating:  # The failures that led to the compensation must lead there again.
            return entry.role in COMPENSATION_ROLES
        return entry.state == StepState.FAILED or not any(are_concurrent(entry.branch, other) for other in compensated)

    reopened: set[str] = set()
    for entry in filter(is_repeated, kept):
        if entry.kind == StepKind.WAIT:  # It gets a new timeout.
            removed.append(entry)
        else:
            reopened.add(entry.name)
    return _Plan(removed, reopened)


def reopen_journals(connection: Connection, run_ids: Sequence[str]) -> None:
    """Reopen the entries whose failures, cancellations, or timeouts ended these runs."""
    is_setback = steps.c.state.in_(_UNSUCCESSFUL) | steps.c.role.is_not(None)
    query = select(steps.c.run_id).where(among(steps.c.run_id, run_ids), is_setback).distinct()
    for run_id in connection.execute(query).scalars().all():
        rewind(connection, run_id, None)


def rewind(connection: Connection, run_id: str, from_step: str | None, *, force: bool = False) -> set[str]:
    """Prepare a run's journal for a retry, optionally from an earlier step.

    `force` asserts that nothing before that step was undone.

    Returns:
        The names of the deleted entries.

    Raises:
        InvalidOption: The run has no entry named `from_step`.
    """
    plan = _plan(connection, run_id, from_step, force=force)
    repeated = [entry.name for entry in plan.removed if entry.state == StepState.DONE]
    start = next((entry for entry in plan.removed if entry.name == from_step), None)
    if start is not None and force:
        _clear_responses(connection, run_id, start)
    elif start is not None and start.role in RESPONSE_ROLES:
        # Deleting the entry would also delete the record that the run is compensating.
        plan = _Plan([entry for entry in plan.removed if entry is not start], {*plan.reopened, start.name})
    is_entry = steps.c.run_id == run_id, steps.c.name == bindparam("of_entry")
    if plan.reopened:
        due_at = case((steps.c.kind == StepKind.SLEEP.value, steps.c.due_at), else_=steps.c.at)
        reopen = update(steps).where(*is_entry).values({**_REOPENED, "due_at": due_at})
        connection.execute(reopen, _parameters(plan.reopened))
    if repeated:
        _release_keys(connection, run_id, repeated, force=force)
    if not plan.removed:
        return set()
    connection.execute(delete(steps).where(*is_entry), _parameters([entry.name for entry in plan.removed]))
    wait_names = [entry.name for entry in plan.removed if entry.kind == StepKind.WAIT]
    if wait_names:
        unregister(connection, [(run_id, name) for name in wait_names])
        received = update(messages).where(
            messages.c.recipient_id == run_id, messages.c.received_by == bindparam("of_entry")
        )
        connection.execute(received.values(state=PENDING, received_by=None), _parameters(wait_names))
    return {entry.name for entry in plan.removed}


def _clear_responses(connection: Connection, run_id: str, start: _Position) -> None:
    """Let the handler bypass the steps before `start` that responded to an error."""
    rows: Any = connection.execute(select(*steps.c["name", "seq", "branch", "role"]).where(steps.c.run_id == run_id))
    if names := [row.name for row in rows if row.role in RESPONSE_ROLES and follows(start, row)]:
        statement = update(steps).where(steps.c.run_id == run_id, steps.c.name == bindparam("of_entry"))
        connection.execute(statement.values(role=None), _parameters(names))


def _parameters(names: Collection[str]) -> list[dict[str, str]]:
    return [{"of_entry": name} for name in names]


def _release_keys(connection: Connection, run_id: str, names: Sequence[str], *, force: bool = False) -> None:
    """Free the keys of the runs and batches that these steps created, so they get new ones."""
    run = connection.execute(select(runs.c.namespace, runs.c.deduplication_key).where(runs.c.id == run_id)).one()
    digests = {step_digest(run.deduplication_key or run_id, name) for name in names}

    def is_released(key: str | None) -> bool:
        owner, _, effect = (key or "").removeprefix(GENERATED_KEY).partition(":")
        return owner == run_id and effect.partition(":")[0] in digests

    children = connection.execute(select(runs.c.id, runs.c.idempotency_key).where(runs.c.parent == run_id))
    released = [{"of_run": child_id} for child_id, key in children if is_released(key)]
    descendants = find_compensated_descendants(connection, run_id, COMPENSATION_ROLES if force else RESPONSE_ROLES)
    if compensated := [descendants[child["of_run"]] for child in released if child["of_run"] in descendants]:
        raise RunStateConflict(
            f"Run {run_id} cannot repeat run {min(compensated)} with the same keys, because that run may have "
            "compensated. Recover that run, and then retry this one."
        )
    if released:
        connection.execute(update(runs).where(runs.c.id == bindparam("of_run")).values(idempotency_key=None), released)
    of_run = batches.c.namespace == run.namespace, batches.c.key.between(f"{run_id}:", f"{run_id}:~")
    created = connection.execute(select(batches.c.id, batches.c.key).where(*of_run))
    if batch_ids := [batch_id for batch_id, key in created if is_released(key)]:
        detach_batches(connection, batch_ids)


def copy_journal(context: StoreContext, connection: Connection, from_step: str, old_id: str, replay_id: str) -> None:
    """Give a replay the entries that precede a step, and the messages received so far.

    Raises:
        InvalidOption: The original run has no entry named `from_step`.
        EncryptionKeyMissing: An entry or message cannot be decrypted.
    """
    plan = _plan(connection, old_id, from_step)
    removed = {entry.name for entry in plan.removed}
    replay = context.fetch_run_row(connection, replay_id)
    job = replay["job"]
    copy_stream(context, connection, old_id, replay, removed)

    def read(table: Any, *conditions: Any) -> list[dict[str, Any]]:
        rows = context.fetch_all(connection, select(table).where(*conditions).order_by(*table.primary_key))
        check_decrypted(*(row.get(name) for row in rows for name in ("result", "error", "checkpoint", "value")))
        return [dict(sanitize_row(table, row)[0]) for row in rows]

    entries = [
        context.cipher.encrypt_row(job, replay_id, row | {"run_id": replay_id, "attempt": 0})
        | (_reopened(row) if row["name"] in plan.reopened else {})
        for row in read(steps, steps.c.run_id == old_id)
        if row["name"] not in removed
    ]
    pins = read(waits, waits.c.run_id == old_id, waits.c.state == KEEPS_RESULT)
    pins = [row | {"run_id": replay_id} for row in pins if row["name"] not in removed]
    copies: list[dict[str, Any]] = []
    for row in read(messages, messages.c.recipient_id == old_id, messages.c.state == RECEIVED):
        # The ID's timestamp orders the messages that were sent in one transaction, so the copy keeps it.
        copy = row | {
            "id": row["id"][:_ID_TIMESTAMP_LENGTH] + new_id()[_ID_TIMESTAMP_LENGTH:],
            "recipient_id": replay_id,
        }
        copy |= {"state": PENDING, "received_by": None} if row["received_by"] in removed else {}
        copies.append(context.cipher.encrypt_row(job, copy["id"], copy))
    for table, rows in ((steps, entries), (waits, pins), (messages, copies)):
        if rows:
            connection.execute(insert(table), rows)
    # The replay has taken over the batches of the original run.
    _release_keys(connection, replay_id, [entry.name for entry in plan.removed if entry.state == StepState.DONE])


def _reopened(row: dict[str, Any]) -> dict[str, Any]:
    return {**_REOPENED, "due_at": row["due_at" if row["kind"] == StepKind.SLEEP else "at"]}


def end_timers(connection: Connection, run_ids: Sequence[str], due: datetime, *, wake: bool) -> None:
    """Shorten the step backoffs of these runs to end no later than `due`.

    With `wake`, shorten their sleeps instead if no step is waiting for another try.
    """
    is_timer = among(steps.c.run_id, run_ids), steps.c.state == StepState.PENDING.value, steps.c.due_at.is_not(None)
    of_kind = steps.c.kind.in_([kind.value for kind in STEP_KINDS])
    if wake and connection.execute(select(steps.c.name).where(*is_timer, of_kind).limit(1)).first() is None:
        of_kind = steps.c.kind.in_([StepKind.SLEEP.value])
    connection.execute(update(steps).where(*is_timer, of_kind, steps.c.due_at > due).values(due_at=due))
