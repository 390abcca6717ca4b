"""Insert runs that relate to other runs: idempotency keys, uniqueness, replays, dependencies and batches."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from operator import attrgetter, itemgetter
from typing import NamedTuple, TypeAlias

from sqlalchemy import Connection, select, update

from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._jobs.dispatch.envelopes import Envelopes, outline
from actorjobs._jobs.options.unique import Unique
from actorjobs._model.lifecycle import REOPENABLE
from actorjobs._model.run import Accepted, Envelope, RunState, has_exclusive_key
from actorjobs._store.context import StoreContext, record_event
from actorjobs._store.engine.dispatches import GONE, already_inserted
from actorjobs._store.engine.extensions import AdmissionResult
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.new_rows import New, NewRows
from actorjobs._store.sql.rows import Row
from actorjobs._store.workflows.new_dependencies import (
    as_blocked,
    check_dependencies,
    has_dependencies,
    record_dependencies,
)
from actorjobs._store.workflows.steps import restart_from_step
from actorjobs._store.workflows.successors import find_current_holder, take_over
from actorjobs._store.workflows.uniqueness import (
    find_duplicate,
    is_replaceable,
    is_unique_while_queued,
    lock_started_duplicates,
    replace,
    same_job_and_tenant,
    supersede,
)
from actorjobs.errors import DuplicateRun, IdempotencyConflict, StoreUnavailable

KEY_WAIT_SECONDS = 5.0
"""The timeout for an idempotency key or unique key that another transaction holds."""
CONFLICT_TRIES = 10
"""The maximum number of inserts when the conflicting run keeps disappearing."""
Successors: TypeAlias = list[tuple[str, str]]
"""Ids of runs that have ended, each with that of a new run that does its work."""

_REFERENCES = attrgetter("idempotency_key", "unique", "replay_of", "after", "batch")
"""The fields through which a dispatch can relate to another run."""


def _likeness(new: New) -> object:
    """Equal for dispatches that get the same run, so that only one of a group has to ask for it while it holds a lock
    that others wait for. None for one that may change something or get an error, or can find no run but its own."""
    envelope, row = new
    if envelope.replay_of is not None or not has_exclusive_key(envelope):
        return None
    if envelope.unique is not None and Unique.from_json(envelope.unique).on_conflict != "return":
        return None
    facts = (row[name] for name in ("fingerprint", "uniqueness_config", "unique_digest"))
    return envelope.tenant, envelope.job, envelope.idempotency_key, envelope.on_failed_key, *facts


class _CopySteps(NamedTuple):
    """Start a replay at a step of the run that it repeats."""

    step: str
    old_id: str
    new_id: str


class _Supersede(NamedTuple):
    """Cancel the started duplicates of a new run, unless they succeed."""

    new: New


class _Replace(NamedTuple):
    """Overwrite a waiting duplicate with a new dispatch."""

    duplicate: Row
    new: New


@dataclass(slots=True)
class _Result:
    """The result of each envelope, and the changes to other runs that are still to apply."""

    core: StoreContext
    connection: Connection
    results: list[Accepted | Exception] = field(default_factory=list[Accepted | Exception])
    successors: Successors = field(default_factory=Successors)
    changes: list[_CopySteps | _Supersede | _Replace] = field(default_factory=list[_CopySteps | _Supersede | _Replace])
    dependents: list[tuple[Envelope, Accepted | Exception]] | None = None
    """The envelopes with their results, if any of them names another run or a batch."""

    def add_run(self, new: New) -> Accepted:
        """Record the changes that a newly inserted run causes."""
        envelope, row = new
        if envelope.replay_of is not None:
            self.successors.append((envelope.replay_of, row["id"]))
            if envelope.replay_from is not None:
                self.changes.append(_CopySteps(envelope.replay_from, envelope.replay_of, row["id"]))
        if is_unique_while_queued(envelope):
            self.changes.append(_Supersede(new))
        return Accepted(run_id=row["id"], existing=False)

    def apply(self) -> None:
        take_over(self.core, self.connection, self.successors)
        for change in self.changes:
            match change:
                case _CopySteps(step, old_id, new_id):
                    restart_from_step(self.core, self.connection, step, old_id, new_id)
                case _Supersede(new):
                    supersede(self.core, self.connection, new)
                case _Replace(duplicate, new):
                    replace(self.core, self.connection, duplicate, new)
        if self.dependents is not None:
            record_dependencies(self.core, self.connection, self.dependents)


class Admission:
    """Decides for each envelope whether it creates a run or resolves to an existing one."""

    def __init__(self, core: StoreContext) -> None:
        self._context = core

    def is_needed(self, envelopes: Sequence[Envelope]) -> bool:
        return any(any(_REFERENCES(envelope)) for envelope in envelopes)

    def admit(
        self, connection: Connection, envelopes: Sequence[Envelope], rows: NewRows, lock_timeout: float | None = None
    ) -> AdmissionResult:
        """Validate and insert the envelopes, and resolve their conflicts with other runs."""
        uniform = isinstance(envelopes, Envelopes)
        envelopes = outline(envelopes)
        has_ties = any(map(has_dependencies, envelopes))
        if has_ties:
            envelopes, rows = self._validate(connection, envelopes, rows)
        valid = {index: (envelopes[index], row) for index, row in enumerate(rows) if not isinstance(row, Exception)}

        result = _Result(self._context, connection)
        with self._limit_lock_wait(connection, valid.values(), lock_timeout or KEY_WAIT_SECONDS):
            lock_started_duplicates(self._context, connection, valid.values())
            results = self._insert(connection, valid, result, uniform=uniform, reuse_answers=not has_ties)

        gone = StoreUnavailable(GONE)
        result.results = [row if isinstance(row, Exception) else results.get(i, gone) for i, row in enumerate(rows)]
        if has_ties:
            result.dependents = [(envelopes[index], answer) for index, answer in results.items()]
        return result

    def _validate(
        self, connection: Connection, envelopes: Sequence[Envelope], rows: NewRows
    ) -> tuple[Sequence[Envelope], NewRows]:
        """Replace the rows that have invalid references by errors, and hold back dependents."""
        errors = check_dependencies(self._context, connection, envelopes)
        return [as_blocked(envelope) for envelope in envelopes], [errors.get(i, row) for i, row in enumerate(rows)]

    def _limit_lock_wait(
        self, connection: Connection, valid: Iterable[New], seconds: float
    ) -> AbstractContextManager[None]:
        if any(has_exclusive_key(envelope) for envelope, _ in valid):
            return self._context.dialect.lock_timeout_scope(connection, seconds)
        return nullcontext()

    def _insert(
        self, connection: Connection, valid: Mapping[int, New], result: _Result, *, uniform: bool, reuse_answers: bool
    ) -> dict[int, Accepted | Exception]:
        """Insert the runs and return their results by position.

        An insert is retried if the conflicting run is gone by the time it is looked up.
        With `reuse_answers`, equivalent dispatches share one lookup.
        """
        results: dict[int, Accepted | Exception] = {}
        run_ids: dict[object, str] = {}  # by `_likeness`
        for _ in range(CONFLICT_TRIES):
            pending = [index for index in valid if index not in results]
            if not pending:
                break
            new_runs = [valid[index] for index in pending]
            inserted = self._context.add_runs(connection, self._context.namespace, new_runs, uniform=uniform)
            # Inserted runs come first, because a replay inherits the key of the run it repeats.
            for index, is_new in sorted(zip(pending, inserted, strict=True), key=itemgetter(1), reverse=True):
                likeness = _likeness(valid[index]) if reuse_answers else None
                answer: Accepted | Exception | None
                if is_new:
                    answer = result.add_run(valid[index])
                elif likeness in run_ids:
                    answer = Accepted(run_id=run_ids[likeness], existing=True)
                else:
                    answer = self._resolve(connection, valid[index], result)
                if answer is not None:
                    results[index] = answer
                if likeness is not None and isinstance(answer, Accepted):
                    run_ids[likeness] = answer.run_id
        return results

    def _resolve(self, connection: Connection, new: New, result: _Result) -> Accepted | Exception | None:
        """Resolve a conflicting insert. Return `None` if the conflict no longer exists."""
        for resolver in (self._resolve_id, self._resolve_key, self._resolve_unique):
            answer = resolver(connection, new, result)
            if answer is not None:
                return answer
        return None

    def _resolve_id(self, connection: Connection, new: New, _result: _Result) -> Accepted | Exception | None:
        """Resolve to the same run, if it was dispatched before."""
        return already_inserted(self._context, connection, new[1]["id"])

    def _resolve_key(self, connection: Connection, new: New, result: _Result) -> Accepted | Exception | None:
        """Resolve to the run with the same idempotency key, or release the key for a retry."""
        envelope = new[0]
        if envelope.idempotency_key is None:
            return None
        is_holder = runs.c.idempotency_key == envelope.idempotency_key
        facts = (runs.c[name] for name in ("id", "state", "attempt", "fingerprint", "key_expires_at"))
        of_key = select(*facts).where(*same_job_and_tenant(self._context, envelope), is_holder)
        holder = self._context.fetch_one(connection, self._context.dialect.read_latest(of_key))
        if holder is None:
            return None
        now, expires_at = self._context.now(connection), holder["key_expires_at"]
        is_expired = expires_at is not None and expires_at <= now
        present = find_current_holder(self._context, connection, holder["id"]) or holder
        if envelope.on_failed_key == "new" and RunState(present["state"]) in REOPENABLE:
            # A replay may take its place at this moment, in another transaction or in this one.
            present = find_current_holder(self._context, connection, present["id"], lock=True) or present
            if (replay := dict(result.successors).get(present["id"])) is not None:
                present = {"id": replay, "state": RunState.QUEUED}
        if is_expired or (envelope.on_failed_key == "new" and RunState(present["state"]) in REOPENABLE):
            is_same = runs.c.idempotency_key == envelope.idempotency_key, runs.c.state == holder["state"]
            free = update(runs).where(runs.c.id == holder["id"], *is_same)
            if connection.execute(free.values(idempotency_key=None, key_expires_at=None)).rowcount:
                record_event(connection, [holder], "key_released", RunState(holder["state"]), now, to=envelope.id)
            if not is_expired:
                result.successors.append((holder["id"], envelope.id))
            return None
        fingerprint = holder["fingerprint"] or ""
        if is_encrypted(fingerprint):
            return missing_key_error(parse_key_id(fingerprint))
        if fingerprint != new[1]["fingerprint"]:
            return IdempotencyConflict(
                f"the idempotency key was used for {envelope.job} with another payload, by run {holder['id']}: "
                "use a new key for new work",
                run_id=holder["id"],
            )
        return Accepted(run_id=present["id"], existing=True)

    def _resolve_unique(self, connection: Connection, new: New, result: _Result) -> Accepted | Exception | None:
        """Resolve to the duplicate of a unique run, as its `on_conflict` option specifies."""
        envelope = new[0]
        if envelope.unique is None:
            return None
        unique = Unique.from_json(envelope.unique)
        duplicate = find_duplicate(self._context, connection, new, lock=unique.on_conflict == "replace")
        if duplicate is None:
            return None
        if unique.on_conflict == "raise":
            return DuplicateRun(
                f"run {duplicate['id']} of {envelope.job} is {duplicate['state']} and unique: "
                "wait for it, or cancel it",
                run_id=duplicate["id"],
            )
        if unique.on_conflict != "replace" or not is_replaceable(connection, duplicate):
            return Accepted(run_id=duplicate["id"], existing=True)
        result.changes.append(_Replace(duplicate, new))
        return Accepted(run_id=duplicate["id"], existing=True, replaced=True)
