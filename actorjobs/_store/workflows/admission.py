"""Insert runs that have keys, dependencies, a batch or a run to replay."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from operator import attrgetter, itemgetter
from typing import NamedTuple, TypeAlias

from sqlalchemy import Connection, select, update

from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.dispatch.envelopes import Envelopes, shared_views
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.lifecycle import REOPENABLE
from actorjobs._model.run import Accepted, Envelope, RunState, describe_state, has_exclusive_key
from actorjobs._store.context import StoreContext, record_event, update_run
from actorjobs._store.engine.dispatches import CONFLICT_VANISHED, already_inserted
from actorjobs._store.engine.extensions import AdmissionResult
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.new_rows import NewRows, NewRun
from actorjobs._store.sql.rows import Row
from actorjobs._store.versions.keys import find_held_under_aliases, is_repeated, prepare_keys, same_job_and_tenant
from actorjobs._store.versions.step_keys import StepKeys, has_content_key
from actorjobs._store.workflows.graph import find_journaled
from actorjobs._store.workflows.new_dependencies import (
    as_blocked,
    check_dependencies,
    has_dependencies,
    record_dependencies,
)
from actorjobs._store.workflows.rewind import ReplayRefused, copy_journal, plan_replay
from actorjobs._store.workflows.successors import find_current_holder, take_over
from actorjobs._store.workflows.uniqueness import (
    find_duplicate,
    is_replaceable,
    is_unique_while_queued,
    lock_started_duplicates,
    replace,
    supersede,
)
from actorjobs.errors import DuplicateRun, IdempotencyConflict, NewerKeyHolder, StoreUnavailable

KEY_LOCK_TIMEOUT = 5.0
"""The time to wait for an idempotency or unique key that another transaction holds."""
MAX_INSERT_ATTEMPTS = 10
"""The maximum number of insert attempts if the conflicting run keeps disappearing."""
Successors: TypeAlias = list[tuple[str, str]]
"""Pairs of a finished run's ID and the ID of the new run that does its work."""

_REFERENCES = attrgetter("idempotency_key", "unique", "replay_of", "after", "batch", "dispatched_by")
"""The fields through which a dispatch can affect more than its own row."""


def _equivalence_key(new: NewRun) -> object:
    """Return a key that is equal for dispatches that resolve to the same run.

    Dispatches with equal keys share one lookup, which shortens the time for which locks
    are held. The key is `None` if the dispatch may modify another run, may fail, or can
    conflict only with its own ID.
    """
    envelope, row = new
    if envelope.replay_of is not None or not has_exclusive_key(envelope):
        return None
    if envelope.unique is not None and Unique.from_json(envelope.unique).on_conflict != "return":
        return None
    digests = (row[name] for name in ("fingerprint", "uniqueness_config", "unique_digest"))
    return envelope.tenant, envelope.job, envelope.idempotency_key, envelope.on_failed_key, *digests


def _frees_key(connection: Connection, envelope: Envelope, holder: Row) -> bool:
    """Return `True` if the key's run has failed, and a new run should take over the key."""
    if envelope.on_failed_key == "return" or RunState(holder["state"]) not in REOPENABLE:
        return False
    # A new run would repeat the steps that the failed run has recorded.
    return envelope.on_failed_key == "new" or not find_journaled(connection, [holder["id"]])


class _CopySteps(NamedTuple):
    """A pending change that starts a replay at a step of the original run."""

    step: str
    old_id: str
    new_id: str


class _RecordDispatcher(NamedTuple):
    """A pending change that records the admin API user who dispatched a new run."""

    run_id: str
    name: str


class _Supersede(NamedTuple):
    """A pending change that supersedes a new run's duplicates that have started."""

    new: NewRun


class _Replace(NamedTuple):
    """A pending change that overwrites a waiting duplicate with a new dispatch."""

    duplicate: Row
    new: NewRun


_Change: TypeAlias = _CopySteps | _RecordDispatcher | _Supersede | _Replace


@dataclass(slots=True)
class _Result:
    """The result of each envelope, and the pending changes to other runs."""

    context: StoreContext
    connection: Connection
    results: list[Accepted | Exception] = field(default_factory=list[Accepted | Exception])
    successors: Successors = field(default_factory=Successors)
    changes: list[_Change] = field(default_factory=list[_Change])
    dependents: list[tuple[Envelope, Accepted | Exception]] | None = None
    """The envelopes with their results, if any of them names another run or a batch."""
    renewed_keys: dict[str, str] = field(default_factory=dict[str, str])
    """The `deduplication_key` of each run that starts over after a compensation, by run ID."""

    def plan_successor(self, old_id: str, envelope: Envelope, *, is_key_expired: bool = False) -> ReplayRefused | None:
        """Choose the keys of a run that repeats another, or return the error that forbids it."""
        try:
            key = plan_replay(self.context, self.connection, old_id, envelope, is_key_expired=is_key_expired)
        except ReplayRefused as refusal:
            return refusal
        if key is not None:
            self.renewed_keys[envelope.id] = key
        return None

    def _renew_key(self, envelope: Envelope, run: Row) -> None:
        if envelope.id in self.renewed_keys:
            update_run(self.connection, run, deduplication_key=self.renewed_keys[envelope.id])

    def add_run(self, new: NewRun) -> Accepted:
        """Record the changes that a newly inserted run causes."""
        envelope, row = new
        self._renew_key(envelope, row)
        if envelope.replay_of is not None:
            self.successors.append((envelope.replay_of, row["id"]))
            if envelope.replay_from is not None:
                self.changes.append(_CopySteps(envelope.replay_from, envelope.replay_of, row["id"]))
        if envelope.dispatched_by is not None:
            self.changes.append(_RecordDispatcher(row["id"], envelope.dispatched_by))
        if is_unique_while_queued(envelope):
            self.changes.append(_Supersede(new))
        return Accepted(run_id=row["id"], existing=False)

    def apply(self) -> None:
        take_over(self.context, self.connection, self.successors)
        for change in self.changes:
            match change:
                case _CopySteps(step, old_id, new_id):
                    copy_journal(self.context, self.connection, step, old_id, new_id)
                case _RecordDispatcher(run_id, name):
                    run = {"id": run_id, "attempt": 0}
                    now = self.context.now(self.connection)
                    record_event(self.connection, [run], "accepted", RunState.QUEUED, now, principal=name)
                case _Supersede(new):
                    supersede(self.context, self.connection, new)
                case _Replace(duplicate, new):
                    replace(self.context, self.connection, duplicate, new)
                    self._renew_key(new[0], duplicate)
        if self.dependents is not None:
            record_dependencies(self.context, self.connection, self.dependents)


class Admission:
    """The policy that resolves each envelope to a new or an existing run."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._step_keys = StepKeys(context)

    def is_needed(self, envelopes: Sequence[Envelope]) -> bool:
        return any(any(_REFERENCES(envelope)) for envelope in envelopes)

    def is_needed_without_conflict(self, envelope: Envelope) -> bool:
        if envelope.idempotency_key and (has_content_key(envelope) or len(self._context.jobs.names(envelope.job)) > 1):
            return True
        return envelope.unique is not None or envelope.dispatched_by is not None or has_dependencies(envelope)

    def lock_timeout(self, envelope: Envelope) -> float | None:
        return KEY_LOCK_TIMEOUT if has_exclusive_key(envelope) else None

    def admit(
        self, connection: Connection, envelopes: Sequence[Envelope], rows: NewRows, lock_timeout: float | None = None
    ) -> AdmissionResult:
        """Validate and insert the envelopes, and resolve conflicts with other runs."""
        uniform = isinstance(envelopes, Envelopes)
        envelopes = shared_views(envelopes)
        has_references = any(map(has_dependencies, envelopes))
        result = _Result(self._context, connection)
        if has_references:
            envelopes, rows = self._validate(connection, envelopes, rows, result)
        valid = {index: (envelopes[index], row) for index, row in enumerate(rows) if not isinstance(row, Exception)}

        with self._limit_lock_wait(connection, valid.values(), lock_timeout or KEY_LOCK_TIMEOUT):
            results = {} if uniform else self._follow_releases(connection, valid, result)
            valid = {index: new for index, new in valid.items() if index not in results}
            lock_started_duplicates(self._context, connection, valid.values())
            results |= self._insert(connection, valid, result, uniform=uniform, share_lookups=not has_references)

        gone = StoreUnavailable(CONFLICT_VANISHED)
        result.results = [row if isinstance(row, Exception) else results.get(i, gone) for i, row in enumerate(rows)]
        if has_references:
            result.dependents = [(envelopes[index], outcome) for index, outcome in results.items()]
        return result

    def _follow_releases(
        self, connection: Connection, valid: dict[int, NewRun], result: _Result
    ) -> dict[int, Accepted | Exception]:
        """Adapt the keys to the runs of other releases, and resolve the runs that cannot be inserted."""
        errors = prepare_keys(self._context, connection, valid.values())
        errors |= self._step_keys.reuse(connection, valid)
        return {
            index: self._resolve_id(connection, new, result)
            or self._resolve_unique(connection, new, result)
            or errors[new[1]["id"]]
            for index, new in (valid.items() if errors else ())
            if new[1]["id"] in errors
        }

    def _validate(
        self, connection: Connection, envelopes: Sequence[Envelope], rows: NewRows, result: _Result
    ) -> tuple[Sequence[Envelope], NewRows]:
        """Turn rows with invalid references into errors, and block dependent runs."""
        errors = check_dependencies(self._context, connection, envelopes)
        replays = [(envelope.replay_of, index) for index, envelope in enumerate(envelopes) if envelope.replay_of]
        for old_id, index in sorted(replays):  # This locks the old runs, in an order that prevents deadlocks.
            if index not in errors and (refusal := result.plan_successor(old_id, envelopes[index])):
                errors[index] = refusal
        return [as_blocked(envelope) for envelope in envelopes], [errors.get(i, row) for i, row in enumerate(rows)]

    def _limit_lock_wait(
        self, connection: Connection, valid: Iterable[NewRun], seconds: float
    ) -> AbstractContextManager[None]:
        if any(has_exclusive_key(envelope) for envelope, _ in valid):
            return self._context.dialect.lock_timeout_scope(connection, seconds)
        return nullcontext()

    def _insert(
        self,
        connection: Connection,
        valid: Mapping[int, NewRun],
        result: _Result,
        *,
        uniform: bool,
        share_lookups: bool,
    ) -> dict[int, Accepted | Exception]:
        """Insert the runs and return their results by position.

        An insert is retried if the conflicting run is gone by the time it is looked up.
        With `share_lookups`, equivalent dispatches share one lookup.
        """
        results: dict[int, Accepted | Exception] = {}
        run_ids: dict[object, str] = {}  # Keyed by `_equivalence_key`.
        for attempt in range(MAX_INSERT_ATTEMPTS):
            pending = [index for index in valid if index not in results]
            if not pending:
                break
            inserted = self._add_runs(connection, {index: valid[index] for index in pending}, uniform=uniform)
            # Handle the inserted runs before the conflicts, because a replay inherits
            # the key of the run it repeats.
            for index, is_new in sorted(zip(pending, inserted, strict=True), key=itemgetter(1), reverse=True):
                equivalence_key = _equivalence_key(valid[index]) if share_lookups else None
                outcome: Accepted | Exception | None
                if is_new:
                    outcome = result.add_run(valid[index])
                elif equivalence_key in run_ids:
                    outcome = Accepted(run_id=run_ids[equivalence_key], existing=True)
                else:
                    outcome = self._resolve(connection, valid[index], result)
                if outcome is not None:
                    results[index] = outcome
                if equivalence_key is not None and isinstance(outcome, Accepted):
                    run_ids[equivalence_key] = outcome.run_id
            if attempt and len(valid) > 1:
                self._align_timestamps(connection, results.values())
        return results

    def _add_runs(self, connection: Connection, new: Mapping[int, NewRun], *, uniform: bool) -> list[bool]:
        """Insert the runs whose keys are free, and return whether each was inserted."""
        context = self._context
        held = set[int]() if uniform else find_held_under_aliases(context, connection, new)
        free = [run for index, run in new.items() if index not in held]
        inserted = iter(context.add_runs(connection, context.namespace, free, uniform=uniform) if free else ())
        return [index not in held and next(inserted) for index in new]

    def _align_timestamps(self, connection: Connection, results: Iterable[Accepted | Exception]) -> None:
        """Give the new runs one timestamp, so that a retried insert keeps its list position."""
        ids = [result.run_id for result in results if isinstance(result, Accepted) and not result.existing]
        now = self._context.now(connection)
        align = update(runs).where(runs.c.available_at == runs.c.inserted_at).values(inserted_at=now, available_at=now)
        for start in range(0, len(ids), 5000):  # SQLite limits the number of parameters.
            connection.execute(align.where(among(runs.c.id, ids[start : start + 5000])))

    def _resolve(self, connection: Connection, new: NewRun, result: _Result) -> Accepted | Exception | None:
        """Resolve a conflicting insert, or return `None` if the conflict is gone."""
        for resolver in (self._resolve_id, self._resolve_key, self._resolve_unique):
            outcome = resolver(connection, new, result)
            if outcome is not None:
                return outcome
        return None

    def _resolve_id(self, connection: Connection, new: NewRun, _result: _Result) -> Accepted | Exception | None:
        """Resolve to the run with the same ID, if it was dispatched before."""
        return already_inserted(self._context, connection, new[1]["id"])

    def _resolve_key(self, connection: Connection, new: NewRun, result: _Result) -> Accepted | Exception | None:
        """Resolve to the run that holds the idempotency key, or free the key."""
        envelope = new[0]
        if envelope.idempotency_key is None:
            return None
        is_holder = runs.c.idempotency_key == envelope.idempotency_key
        columns = runs.c["id", "state", "attempt", "version", "first_version", "fingerprint", "key_expires_at"]
        query = select(*columns).where(*same_job_and_tenant(self._context, envelope), is_holder)
        holder = self._context.fetch_one(connection, self._context.dialect.read_latest(query))
        if holder is None:
            return None
        now = self._context.now(connection)
        expires_at = holder["key_expires_at"]
        is_expired = expires_at is not None and expires_at <= now
        current = find_current_holder(self._context, connection, holder["id"]) or holder
        if _frees_key(connection, envelope, current):
            # This transaction or another may be giving the run a successor right now.
            current = find_current_holder(self._context, connection, current["id"], lock=True) or current
            replay = dict(result.successors).get(current["id"])
            if replay is not None:
                current = {"id": replay, "state": RunState.QUEUED}
        if is_expired or _frees_key(connection, envelope, current):
            refusal = result.plan_successor(holder["id"], envelope, is_key_expired=is_expired)
            if refusal is not None and not is_expired:
                return refusal
            is_unchanged = runs.c.idempotency_key == envelope.idempotency_key, runs.c.state == holder["state"]
            statement = update(runs).where(runs.c.id == holder["id"], *is_unchanged)
            if connection.execute(statement.values(idempotency_key=None, key_expires_at=None)).rowcount:
                record_event(connection, [holder], "key_released", RunState(holder["state"]), now, to=envelope.id)
            if not is_expired:
                result.successors.append((holder["id"], envelope.id))
            return None
        fingerprint = holder["fingerprint"] or ""
        if is_encrypted(fingerprint):
            return missing_key_error(parse_key_id(fingerprint))
        if not is_repeated(self._context, connection, holder, new):
            difference = "a different payload. Use a new key for new work"
            if holder["version"] > envelope.version:
                difference = f"the newer version {holder['version']}. Repeat the dispatch with that version"
            job = self._context.jobs.definitions.get(envelope.job)
            conflict = NewerKeyHolder if job and holder["version"] > job.version else IdempotencyConflict
            return conflict(
                f"The idempotency key is already used by run {holder['id']} of {envelope.job}, which has {difference}.",
                run_id=holder["id"],
            )
        return Accepted(run_id=current["id"], existing=True)

    def _resolve_unique(self, connection: Connection, new: NewRun, result: _Result) -> Accepted | Exception | None:
        """Resolve to the duplicate of a unique run, as `on_conflict` specifies."""
        envelope = new[0]
        if new[1]["unique_digest"] is None:
            return None
        unique = Unique.from_json(envelope.unique)
        duplicate = find_duplicate(self._context, connection, new, lock=unique.on_conflict == "replace")
        if duplicate is None:
            return None
        if unique.on_conflict == "raise":
            return DuplicateRun(
                f"Run {duplicate['id']} of {envelope.job} {describe_state(duplicate['state'])} "
                "and holds the same unique key. Wait for it to finish, or cancel it.",
                run_id=duplicate["id"],
            )
        if unique.on_conflict != "replace" or not is_replaceable(connection, duplicate):
            return Accepted(run_id=duplicate["id"], existing=True)
        result.changes.append(_Replace(duplicate, new))
        return Accepted(run_id=duplicate["id"], existing=True, replaced=True)
