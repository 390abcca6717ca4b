"""Change journals when an operator retries, replays, or reschedules their runs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Connection, insert, select, update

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
from actorjobs._store.dependencies.batches import detach_batches
from actorjobs._store.dependencies.graph import Lineage, find_compensated_descendants, find_journaled, has_role
from actorjobs._store.dependencies.successors import find_current_holders
from actorjobs._store.durable.inbox import PENDING, RECEIVED
from actorjobs._store.durable.waits import unregister
from actorjobs._store.schema.bulk import delete_rows, fetch_among, insert_rows, update_rows, update_runs
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import KEEPS_RESULT, batches, messages, runs, steps, waits
from actorjobs._store.sql.rows import Row, sanitize_row
from actorjobs._store.streams import copy_stream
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
    due_at: datetime | None
    at: datetime


class _Plan(NamedTuple):
    """The entries to delete, and those to make pending again."""

    removed: Sequence[_Position]
    reopened: Sequence[_Position]


def load_recovery(context: StoreContext, connection: Connection, run_id: str) -> Recovery:
    """Return the ways in which a run may be recovered."""
    ancestor = Lineage(context, connection).find_compensated_ancestors([run_id]).get(run_id)
    return _Recoveries(context, connection, [run_id]).decide(run_id, ancestor)


class _Recoveries:
    """The facts that decide how runs may be recovered."""

    def __init__(self, context: StoreContext, connection: Connection, run_ids: Collection[str]) -> None:
        self.journaled = find_journaled(connection, run_ids)
        self._entries = defaultdict[str, list[Entry]](list)
        self._raised = defaultdict[str, list[str]](list)
        fields = ("name", "kind", "state", "role", "other_run")
        query = select(*steps.c["run_id", *fields]).where(steps.c.role.is_not(None)).order_by(steps.c.seq)
        rows = [sanitize_row(steps, row)[0] for row in fetch_among(connection, query, steps.c.run_id, self.journaled)]
        for row in rows:
            self._entries[row["run_id"]].append(Entry(**{name: row[name] for name in fields}))
            if row["role"] == Role.RAISED and row["other_run"]:
                self._raised[row["run_id"]].append(row["other_run"])
        compensated = {row["run_id"] for row in rows if row["role"] in COMPENSATION_ROLES}
        self._compensating = Lineage(context, connection).find_compensating_children(compensated)
        self._holders = find_current_holders(
            context, connection, chain(*self._raised.values(), *self._compensating.values())
        )
        self._descendants = find_compensated_descendants(connection, self.journaled)

    def decide(self, run_id: str, ancestor: str | None, retried: Collection[str] = ()) -> Recovery:
        """Decide a run's recovery, given its compensated ancestor and the runs that are retried with it."""
        if run_id not in self.journaled:
            return decide_recovery([], ancestor=ancestor)

        def find_failed(run_ids: Iterable[str]) -> str | None:
            # A run that was deleted cannot succeed either.
            holders = (self._holders.get(other) or {"id": other, "state": RunState.CANCELED} for other in run_ids)
            return next((run["id"] for run in holders if run["state"] in REOPENABLE and run["id"] not in retried), None)

        return decide_recovery(
            self._entries[run_id],
            failed_run=find_failed(self._raised[run_id]),
            failed_compensation=find_failed(self._compensating[run_id]),
            descendant=min(self._descendants[run_id].values(), default=None),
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
    recoveries = _Recoveries(context, connection, run_ids)
    # Children come before their parents.
    for run_id in sorted({*recoveries.journaled, *ancestors}, reverse=True):
        recovery = recoveries.decide(run_id, ancestors.get(run_id), retried)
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


class Succession(NamedTuple):
    """A run, and the dispatch that would repeat it."""

    run_id: str
    successor: Envelope
    is_key_expired: bool = False


def plan_replays(
    context: StoreContext, connection: Connection, successions: Mapping[int, Succession]
) -> dict[int, str | ReplayRefused | None]:
    """Lock runs, and choose the `deduplication_key` of each one's successor.

    The latest of a run's earlier successors decides, because it has used the same keys.

    Returns:
        For each existing run, the key, `None` to keep the usual key, or an error if the
            successor would ignore a compensation.
    """
    run_ids = {succession.run_id for succession in successions.values()}
    holders = find_current_holders(context, connection, run_ids, same_payload=True, lock=True)
    last_ids = {holder["id"] for holder in holders.values()}
    # A dispatch is a new request, which may come from an ancestor that is starting over.
    children = {index: run_id for index, (run_id, new, _) in successions.items() if new.replay_of and new.parent}
    ancestors = Lineage(context, connection).find_compensated_ancestors(children.values())
    recoveries = _Recoveries(context, connection, last_ids)
    rows = context.fetch_by_id(
        connection, select(runs.c.id, runs.c.deduplication_key), {*holders, *last_ids}, latest=True
    )
    keys = {run_id: row["deduplication_key"] or "" for run_id, row in rows.items()}
    plans: dict[int, str | ReplayRefused | None] = {}
    for index, succession in successions.items():
        if holder := holders.get(succession.run_id):
            recovery = recoveries.decide(holder["id"], ancestors.get(succession.run_id) if index in children else None)
            plans[index] = _plan_replay(connection, succession, holder["id"], recovery, keys)
    return plans


def _plan_replay(
    connection: Connection, succession: Succession, last_id: str, recovery: Recovery, keys: Mapping[str, str]
) -> str | ReplayRefused | None:
    run_id, successor, is_key_expired = succession
    is_replay = successor.replay_of is not None
    if not recovery.can_replay:
        return ReplayRefused(f"Run {last_id} cannot be repeated by a new run. {recovery.advice}")
    # The "compensation" may have been only an alert, so repeating every effect takes a deliberate decision.
    if recovery.starts_over and not (is_key_expired or (is_replay and successor.replay_if is None)):
        return ReplayRefused(f"Run {last_id} must be replayed individually. {recovery.advice}")
    from_step = successor.replay_from
    key = f"{last_id}{_RENEWED}" if recovery.starts_over else keys[last_id]
    if not key.endswith(_RENEWED):
        return None
    if from_step is not None and key != keys[run_id]:
        names = connection.execute(select(steps.c.name).where(steps.c.run_id == run_id)).all()
        if len(_plan(connection, run_id, from_step).removed) < len(names):
            return ReplayRefused(
                f"Run {run_id} cannot be replayed from step {from_step!r}, because a compensation may have undone "
                "the earlier steps. Replay it from the beginning."
            )
    return key


def keep_cancellations(connection: Connection, rows: Sequence[Row]) -> None:
    """Restore the cancellation of retried runs that were dead-lettered on their way to it."""
    failed = {row["id"]: row for row in rows if row["state"] == RunState.DEAD_LETTERED and row["cancel_requested_at"]}
    is_waiting = steps.c.state == StepState.PENDING.value
    query = select(steps.c.run_id).where(among(steps.c.run_id, failed), is_waiting | _IS_COMPENSATION).distinct()
    run_ids = connection.scalars(query) if failed else ()
    update_runs(
        connection, {run_id: {"cancel_requested_at": failed[run_id]["cancel_requested_at"]} for run_id in run_ids}
    )


def _load_journals(connection: Connection, run_ids: Iterable[str]) -> Mapping[str, list[_Position]]:
    journals = defaultdict[str, list[_Position]](list)
    for stored in fetch_among(connection, select(*steps.c["run_id", *_Position._fields]), steps.c.run_id, run_ids):
        row = sanitize_row(steps, stored)[0]
        journals[row["run_id"]].append(_Position(*(row[name] for name in _Position._fields)))
    return journals


def _plan(connection: Connection, run_id: str, from_step: str | None, *, force: bool = False) -> _Plan:
    return _plan_journal(_load_journals(connection, [run_id])[run_id], run_id, from_step, force=force)


def _plan_journal(journal: list[_Position], run_id: str, from_step: str | None, *, force: bool = False) -> _Plan:
    """Decide which entries a retry or a replay repeats.

    A failure that the handler has reacted to must stay, because later entries depend on
    it. Only `from_step` can undo those entries.

    Raises:
        InvalidOption: The run has no entry named `from_step`.
    """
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

    reopened: list[_Position] = []
    for entry in filter(is_repeated, kept):
        if entry.kind == StepKind.WAIT:  # It gets a new timeout.
            removed.append(entry)
        else:
            reopened.append(entry)
    return _Plan(removed, reopened)


def reopen_journals(connection: Connection, run_ids: Sequence[str]) -> None:
    """Reopen the entries whose failures, cancellations, or timeouts ended these runs."""
    is_setback = steps.c.state.in_(_UNSUCCESSFUL) | steps.c.role.is_not(None)
    query = select(steps.c.run_id).where(among(steps.c.run_id, run_ids), is_setback).distinct()
    journals = _load_journals(connection, connection.scalars(query))
    # These plans remove only waits, which have no keys to release.
    _apply_plans(connection, {run_id: _plan_journal(journal, run_id, None) for run_id, journal in journals.items()})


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
        plan = _Plan([entry for entry in plan.removed if entry is not start], [*plan.reopened, start])
    if repeated:
        _release_keys(connection, run_id, repeated, force=force)
    _apply_plans(connection, {run_id: plan})
    return {entry.name for entry in plan.removed}


def _apply_plans(connection: Connection, plans: Mapping[str, _Plan]) -> None:
    reopened = [(run_id, entry) for run_id, plan in plans.items() for entry in plan.reopened]
    update_rows(
        connection, steps, (({"run_id": run_id, "name": entry.name}, _reopened(entry)) for run_id, entry in reopened)
    )
    removed = [(run_id, entry) for run_id, plan in plans.items() for entry in plan.removed]
    delete_rows(connection, steps, ({"run_id": run_id, "name": entry.name} for run_id, entry in removed))
    names = [(run_id, entry.name) for run_id, entry in removed if entry.kind == StepKind.WAIT]
    unregister(connection, names)
    unread = {"state": PENDING, "received_by": None}
    update_rows(
        connection, messages, (({"recipient_id": run_id, "received_by": name}, unread) for run_id, name in names)
    )


def _clear_responses(connection: Connection, run_id: str, start: _Position) -> None:
    """Let the handler bypass the steps before `start` that responded to an error."""
    rows: Any = connection.execute(select(*steps.c["name", "seq", "branch", "role"]).where(steps.c.run_id == run_id))
    names = [row.name for row in rows if row.role in RESPONSE_ROLES and follows(start, row)]
    update_rows(connection, steps, (({"run_id": run_id, "name": name}, {"role": None}) for name in names))


def _release_keys(connection: Connection, run_id: str, names: Sequence[str], *, force: bool = False) -> None:
    """Free the keys of the runs and batches that these steps created, so they get new ones."""
    run = connection.execute(select(runs.c.namespace, runs.c.deduplication_key).where(runs.c.id == run_id)).one()
    digests = {step_digest(run.deduplication_key or run_id, name) for name in names}

    def is_released(key: str | None) -> bool:
        owner, _, effect = (key or "").removeprefix(GENERATED_KEY).partition(":")
        return owner == run_id and effect.partition(":")[0] in digests

    children = connection.execute(select(runs.c.id, runs.c.idempotency_key).where(runs.c.parent == run_id))
    released = [child_id for child_id, key in children if is_released(key)]
    roles = COMPENSATION_ROLES if force else RESPONSE_ROLES
    descendants = find_compensated_descendants(connection, [run_id], roles)[run_id]
    if compensated := [descendants[child_id] for child_id in released if child_id in descendants]:
        raise RunStateConflict(
            f"Run {run_id} cannot repeat run {min(compensated)} with the same keys, because that run may have "
            "compensated. Recover that run, and then retry this one."
        )
    update_runs(connection, {child_id: {"idempotency_key": None} for child_id in released})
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
    reopened = {entry.name: _reopened(entry) for entry in plan.reopened}
    replay = context.fetch_run_row(connection, replay_id)
    job = replay["job"]
    copy_stream(context, connection, old_id, replay, removed)

    def read(table: Any, *conditions: Any) -> list[dict[str, Any]]:
        rows = context.fetch_all(connection, select(table).where(*conditions).order_by(*table.primary_key))
        check_decrypted(*(row.get(name) for row in rows for name in ("result", "error", "checkpoint", "value")))
        return [dict(sanitize_row(table, row)[0]) for row in rows]

    entries = [
        context.cipher.encrypt_row(job, replay_id, row | {"run_id": replay_id, "attempt": 0})
        | reopened.get(row["name"], {})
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
        insert_rows(connection, insert(table), rows)
    # The replay has taken over the batches of the original run.
    _release_keys(connection, replay_id, [entry.name for entry in plan.removed if entry.state == StepState.DONE])


def _reopened(entry: _Position) -> dict[str, Any]:
    return {**_REOPENED, "due_at": entry.due_at if entry.kind == StepKind.SLEEP else entry.at}


def end_timers(connection: Connection, run_ids: Sequence[str], due: datetime, *, wake: bool) -> None:
    """Shorten the step backoffs of these runs to end no later than `due`.

    With `wake`, shorten their sleeps instead if no step is waiting for another try.
    """
    is_timer = among(steps.c.run_id, run_ids), steps.c.state == StepState.PENDING.value, steps.c.due_at.is_not(None)
    of_kind = steps.c.kind.in_([kind.value for kind in STEP_KINDS])
    if wake and connection.execute(select(steps.c.name).where(*is_timer, of_kind).limit(1)).first() is None:
        of_kind = steps.c.kind.in_([StepKind.SLEEP.value])
    connection.execute(update(steps).where(*is_timer, of_kind, steps.c.due_at > due).values(due_at=due))
