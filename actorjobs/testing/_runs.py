"""The in-memory runs of the test doubles.

They behave like stored runs, or raise `NeedsHarness`. `tests/testing/test_contract.py`
compares the two.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import fields, replace
from datetime import UTC, datetime
from itertools import count
from operator import attrgetter
from typing import Any

from actorjobs._admin.audit import describe_override
from actorjobs._admin.cancellations import describe_shared, describe_successors
from actorjobs._codec import decode, encode
from actorjobs._jobs.dispatch.chain import find_foreign_links
from actorjobs._jobs.dispatch.request import run_failed_error
from actorjobs._jobs.options.unique import Unique
from actorjobs._jobs.versions.links import merge_result
from actorjobs._model.durable import check_run_id
from actorjobs._model.lifecycle import CANCELABLE, REOPENABLE, TERMINAL, is_result_rejected
from actorjobs._model.obsolescence import Obsolescence, Reason
from actorjobs._model.recovery import Recovery, advise_obsolete, check_replay
from actorjobs._model.run import (
    BLOCKED_UNTIL,
    Accepted,
    Attempt,
    Envelope,
    HistoryEntry,
    Outcome,
    Run,
    RunState,
    describe_state,
    new_id,
    progress_report,
)
from actorjobs._model.streams import StreamEntry, parse_after, without_retracted
from actorjobs._model.unset_fields import carry_unset
from actorjobs._model.work_key import (
    REUSED_KEY_WARNING,
    UNEXPIRED_KEY_NOTE,
    Renewal,
    derive_run_key,
    derive_successor_key,
)
from actorjobs._store.recovery.replays import ReplayRefused
from actorjobs._store.sql.new_rows import NewRun, add_timestamps, envelope_to_row
from actorjobs.errors import (
    DuplicateRun,
    IdempotencyConflict,
    InvalidOption,
    ResultTimeout,
    RunNotFound,
)

logger = logging.getLogger("actorjobs.store")

_SHARED_FIELDS = [field.name for field in fields(Run) if field.name in {*Envelope.model_fields, "trace_id"}]
_FINISH_FIELDS = {
    RunState.SUCCEEDED: "completed_at",
    RunState.DEAD_LETTERED: "failed_at",
    RunState.CANCELED: "canceled_at",
}

_positions = count()

performed_run: ContextVar[MemoryRun | None] = ContextVar("actorjobs_performed_run", default=None)
"""The run whose handler is being performed inline."""


class NeedsHarness(InvalidOption):
    """A test double cannot behave as a runtime would."""

    def __init__(self, feature: str) -> None:
        super().__init__(f"A test double does not support {feature}. Use the job_harness fixture instead.")
        if stored := performed_run.get():  # The test must fail even if the handler catches this error.
            stored.exceptions.append((self, stored.run.job))


class MemoryRun:
    """A run with its envelope, attempts, history, and stream."""

    def __init__(self, envelope: Envelope) -> None:
        row = add_timestamps(NewRun(envelope, envelope_to_row(envelope)), datetime.now(UTC), lambda time: time)
        self.envelope = envelope
        self.fingerprint: str | None = row["fingerprint"]
        self.key_expires_at: datetime | None = row["key_expires_at"]
        self.latest_key: str | None = row["latest_key"]
        self.position = next(_positions)
        """The position of the payload among those with the same `latest_key`."""
        self.is_overtaken = False
        self.key_taken_by: str | None = None
        self.is_shared = False
        if envelope.after:
            state = RunState.SCHEDULED
            available_at = BLOCKED_UNTIL
        else:
            state = RunState(row["state"])
            available_at = row["available_at"]
        uniqueness_config = row["uniqueness_config"]
        if uniqueness_config:
            uniqueness_config = decode(uniqueness_config)
        self.run = Run(
            **{name: getattr(envelope, name) for name in _SHARED_FIELDS},
            namespace="test",
            state=state,
            inserted_at=row["inserted_at"],
            available_at=available_at,
            expires_at=row["expires_at"],
            unique_digest=row["unique_digest"],
            uniqueness_config=uniqueness_config,
        )
        self.has_journal = False
        self.exceptions: list[tuple[BaseException, str]] = []
        """The exceptions of the run and its descendants, with their job names."""
        self.attempts: list[Attempt] = []
        self.stream: list[StreamEntry] = []
        self.history: list[HistoryEntry] = []
        self.record("accepted", self.run.state)

    @property
    def is_cancelable(self) -> bool:
        return self.run.state in CANCELABLE and self.run.replayed_as is None

    def has_overdue_key(self, now: datetime) -> bool:
        return self.key_expires_at is not None and self.key_expires_at <= now

    def update(self, **changes: Any) -> None:
        self.run = replace(self.run, **changes)

    def record(self, event: str, state: RunState, **detail: Any) -> None:
        entry = HistoryEntry(at=datetime.now(UTC), event=event, state=state, attempt=self.run.attempt, detail=detail)
        self.history.append(entry)

    def enter(self, state: RunState, event: str, **changes: Any) -> None:
        """Change the state, and record the event in the history."""
        if state in _FINISH_FIELDS:
            changes[_FINISH_FIELDS[state]] = datetime.now(UTC)
        self.update(state=state, **changes)
        self.record(event, state)

    def start(self) -> None:
        now = datetime.now(UTC)
        self.enter(RunState.RUNNING, "started", attempt=1, claimed_at=now, attempted_at=now)
        attempt = Attempt(
            run_id=self.run.id,
            number=1,
            outcome=Outcome.RUNNING,
            started_at=now,
            ended_at=None,
            worker="inline",
            actor=None,
            error=None,
            trace_id=self.run.trace_id,
            span_id=None,
        )
        self.attempts.append(attempt)

    def unblock(self, dependencies: Sequence[Run]) -> None:
        own_payload = encode(self.run.payload)
        payload = own_payload
        for after, run in zip(self.envelope.after, dependencies, strict=True):
            if after.input_fields is not None:
                payload = merge_result(payload, after.input_fields, encode(run.result))
        self.update(payload=decode(payload), unset_fields=carry_unset(self.run.unset_fields, own_payload, payload))
        self.update(state=RunState.QUEUED, available_at=datetime.now(UTC))
        if len(self.history) == 1:  # A store records the acceptance only along with the next event.
            self.history[0] = replace(self.history[0], state=RunState.QUEUED)


class MemoryRuns:
    """The rules for accepting runs, and the methods that a `RunHandle` calls."""

    def __init__(self, dispatch: Callable[[Envelope], Awaitable[Accepted]]) -> None:
        self._dispatch = dispatch
        self._runs: dict[str, MemoryRun] = {}
        self._blocked: dict[str, MemoryRun] = {}
        self._predecessors: dict[str, MemoryRun] = {}
        """The run that each successor supersedes, by the successor's ID."""
        self._canceled_with: dict[str, MemoryRun] = {}
        """The dependency that each dependent was canceled with, by the dependent's ID."""

    def __getitem__(self, run_id: str) -> MemoryRun:
        run_id = check_run_id(run_id)
        if run_id not in self._runs:
            raise RunNotFound(f"Run {run_id} was not dispatched through this test double.")
        return self._runs[run_id]

    def is_running(self, run_id: str) -> bool:
        return run_id in self._runs and self[run_id].run.state is RunState.RUNNING

    def add_running(self, run_id: str) -> None:
        """Add the run of a fake context, so that its children can depend on it."""
        self._runs[run_id] = MemoryRun(Envelope(job="fake:job", queue="default"))
        self[run_id].enter(RunState.RUNNING, "started", id=run_id, attempt=1)

    def add_all(self, envelopes: Sequence[Envelope]) -> list[Accepted]:
        """Resolve each envelope to a new or an existing run, atomically."""
        results: list[Accepted] = []
        resolved: dict[str, str] = {}
        held = self._find_held(envelopes)
        with ExitStack() as undo:
            for envelope in envelopes:
                # An earlier link of a chain may have resolved to an existing run.
                after = tuple(link.model_copy(update={"id": resolved.get(link.id, link.id)}) for link in envelope.after)
                new = MemoryRun(envelope.model_copy(update={"after": after}))
                accepted = self._add(new, is_held=envelope.id in held)
                if not accepted.existing:
                    undo.callback(self.discard, envelope.id)
                resolved[envelope.id] = accepted.run_id
                results.append(accepted)
            for _, error in find_foreign_links(envelopes, results, self._predecessors, self._read_key):
                raise error
            for run_id, dependency in self._canceled_with.items():
                if dependency.run.replayed_as and not self[run_id].run.replayed_as:
                    raise NeedsHarness("repeating a run whose dependents were canceled with it")
            undo.pop_all()
        return results

    def _find_held(self, envelopes: Sequence[Envelope]) -> set[str]:
        """Return the IDs of the envelopes whose keys cannot expire yet. The links of a chain expire together."""
        heads: dict[str, str] = {}
        held_heads: set[str] = set()
        for envelope in envelopes:
            previous_id = envelope.after[-1].id if envelope.after else envelope.id
            heads[envelope.id] = heads.get(previous_id, envelope.id)
            first = self._find_latest(envelope, "idempotency_key")
            run = first and self._follow(first.run.id).run
            if run and run.state not in TERMINAL and not run.is_blocked:
                held_heads.add(heads[envelope.id])
        return {run_id for run_id, head in heads.items() if head in held_heads}

    def _read_key(self, run_id: str) -> str | None:
        return self[run_id].run.idempotency_key

    def _add(self, new: MemoryRun, *, is_held: bool) -> Accepted:
        envelope = new.envelope
        if envelope.batch is not None:
            raise NeedsHarness("batches")
        if any(after.id not in self._runs for after in envelope.after):
            raise NeedsHarness("after= with a run that was not dispatched through it")
        if envelope.id in self._runs:
            return Accepted(run_id=envelope.id, existing=True)
        first = self._find_latest(envelope, "idempotency_key")
        is_expired = first is not None and first.has_overdue_key(new.run.inserted_at) and not is_held
        holder = None if first is None or is_expired else self._find_key_holder(first, new)
        if holder and not _frees_key(holder, envelope):
            return Accepted(run_id=holder.run.id, existing=True)
        earlier = first and self._follow(first.run.id)
        duplicate = self._find_duplicate(new)
        predecessor = holder or self._runs.get(envelope.replay_of or "")
        repeated = earlier or predecessor
        if duplicate is None and repeated and repeated.has_journal and repeated.run.state is not RunState.SUCCEEDED:
            raise NeedsHarness("repeating a durable run")
        if is_expired and earlier and earlier.run.state in REOPENABLE:
            earlier.key_taken_by = (duplicate or new).run.id
        if duplicate is not None:
            duplicate.is_shared |= duplicate.run.state not in TERMINAL and duplicate.run.parent != envelope.parent
            return Accepted(run_id=duplicate.run.id, existing=True)
        if earlier is not None:
            _follow_key(earlier, new, is_expired=is_expired)
        if predecessor is not None:
            self._inherit(predecessor, new)
            predecessor.update(replayed_as=envelope.id)
            self._predecessors[envelope.id] = predecessor
        if first is not None:
            first.update(idempotency_key=None)
            first.record("key_released", first.run.state, to=envelope.id)
        self._runs[envelope.id] = new
        if envelope.after:
            self._blocked[envelope.id] = new
        return Accepted(run_id=envelope.id, existing=False)

    def _inherit(self, predecessor: MemoryRun, new: MemoryRun) -> None:
        """Give a successor the facts that decide whether it is obsolete if it fails."""
        run = predecessor.run
        has_failed = run.state in REOPENABLE
        if has_failed and run.available_at < BLOCKED_UNTIL:
            new.position = predecessor.position
        if new.run.replay_of is None:
            return
        new.latest_key = predecessor.latest_key
        if has_failed:
            new.is_overtaken = predecessor.is_overtaken or self._find_newer_payload(predecessor) is not None
            new.key_taken_by = predecessor.key_taken_by
            new.is_shared = predecessor.is_shared

    def _find_latest(self, new: Envelope | Run, key: str) -> MemoryRun | None:
        """Return the latest run of the same job and tenant that has the same `key` field."""
        identify = attrgetter("tenant", "job", key)
        candidates = () if getattr(new, key) is None else reversed(self._runs.values())
        return next((other for other in candidates if identify(other.run) == identify(new)), None)

    def _find_key_holder(self, first: MemoryRun, new: MemoryRun) -> MemoryRun:
        """Return the run that now does the work of `first`, whose key has not expired."""
        holder = self._follow(first.run.id)
        if first.fingerprint != new.fingerprint and not _frees_key(holder, new.envelope):
            note = f" {UNEXPIRED_KEY_NOTE}" if first.has_overdue_key(new.run.inserted_at) else ""
            raise IdempotencyConflict(
                f"The idempotency key is already used by run {first.run.id} of {new.run.job}, which has a different "
                f"payload. Use a new key for new work.{note}",
                run_id=first.run.id,
            )
        return holder

    def _find_duplicate(self, new: MemoryRun) -> MemoryRun | None:
        duplicate = self._find_latest(new.run, "unique_digest")
        if duplicate is None:
            return None
        run = duplicate.run
        rule = Unique.from_json(new.envelope.unique)
        if run.state in (REOPENABLE if rule.period else TERMINAL):
            return None
        if rule.while_ == "queued" and run.attempt:
            return None
        if rule.on_conflict == "replace":
            raise NeedsHarness("replacing a unique run")
        if not run.attempt and run.expires_at is not None and run.expires_at <= new.run.inserted_at:
            return None
        if rule.on_conflict == "raise":
            raise DuplicateRun(
                f"Run {run.id} of {run.job} {describe_state(run.state)} and holds the same unique key. "
                "Wait for it to finish, or cancel it.",
                run_id=run.id,
            )
        return duplicate

    def discard(self, run_id: str) -> None:
        """Undo a dispatch."""
        del self._runs[run_id]
        self._blocked.pop(run_id, None)
        self._canceled_with.pop(run_id, None)
        predecessor = self._predecessors.pop(run_id, None)
        if predecessor is not None and predecessor.run.replayed_as == run_id:
            predecessor.update(replayed_as=None)
        for other in self._runs.values():
            if other.key_taken_by == run_id:
                other.key_taken_by = None
            if other.history[-1].detail.get("to") == run_id:
                other.history.pop()
                other.update(idempotency_key=other.envelope.idempotency_key)

    def _follow(self, run_id: str) -> MemoryRun:
        """Return a run, or the run that has superseded it after a failure."""
        run = self[run_id].run
        return self._follow(run.replayed_as) if run.state in REOPENABLE and run.replayed_as else self[run_id]

    def _dependencies(self, dependent: MemoryRun) -> list[Run]:
        return [self._follow(after.id).run for after in dependent.envelope.after]

    def unblock(self) -> list[MemoryRun]:
        """Cancel the dependents of canceled runs, and return the runs that can now proceed."""
        unblocked: list[MemoryRun] = []
        for dependent in self._blocked.values():
            dependencies = self._dependencies(dependent)
            if not dependent.run.is_blocked:
                continue
            if canceled := next((run.id for run in dependencies if run.state is RunState.CANCELED), None):
                dependent.enter(RunState.CANCELED, "canceled", reason=f"it waited for {canceled}, which was canceled")
                self._canceled_with[dependent.run.id] = self[canceled]
            elif all(run.state is RunState.SUCCEEDED for run in dependencies):
                dependent.unblock(dependencies)
                unblocked.append(dependent)
        self._blocked = {run_id: other for run_id, other in self._blocked.items() if other.run.is_blocked}
        return unblocked

    def find_obstacle(self, due: MemoryRun) -> str | None:
        """Describe a due run that a runtime would end without performing it."""
        if due.run.expires_at is not None and due.run.expires_at <= datetime.now(UTC):
            return "a run that expires before it starts"
        for after in due.envelope.after:
            if after.input_fields is None:
                continue
            source = self._follow(after.id).run
            if is_result_rejected(source.state, source.reason):
                return "continuing a chain after an invalid result"
        return None

    async def find_finished(self, run_id: str) -> Run | None:
        run = self._follow(run_id).run
        return run if run.state in TERMINAL else None

    def _find_current(self, run_id: str) -> Run:
        """Return the run that now does a run's work, which may be earlier in its chain."""
        current = self._follow(run_id)
        if not current.run.is_blocked:
            return current.run
        pending = [self._find_current(run.id) for run in self._dependencies(current) if run.completed_at is None]
        return max(pending, key=lambda run: run.state in REOPENABLE, default=current.run)

    async def get(self, run_id: str) -> Run:
        return self[run_id].run

    async def wait(self, run_id: str, timeout: float | None = None) -> Run:
        """Return a finished run without waiting, because no worker would finish another."""
        run = self[run_id].run
        if run.state in TERMINAL:
            return run
        current = self._find_current(run_id)
        if current.state in REOPENABLE:
            raise run_failed_error(current)
        raise ResultTimeout(
            f"Run {run_id} {describe_state(run.state)}, and a test double has no worker to finish it. "
            "Use the job_harness fixture instead."
        )

    async def progress(self, run_id: str) -> Mapping[str, Any] | None:
        return progress_report(self._find_current(run_id))

    async def read_stream(self, run_id: str, *, after: int | str | None = None) -> AsyncIterator[StreamEntry]:
        entries = self[run_id].stream
        start = parse_after(after)
        for entry in without_retracted(entries) if start is None else entries[start:]:
            yield entry
        await self.wait(run_id)

    async def events(self, run_id: str) -> AsyncIterator[HistoryEntry]:
        for entry in self[run_id].history:
            yield entry
        run = await self.wait(run_id)
        if run.state in REOPENABLE and run.replayed_as is not None:
            async for entry in self.events(run.replayed_as):
                yield entry

    async def cancel(
        self, run_id: str, *, reason: str | None = None, children: bool = False, force: bool = False
    ) -> Run:
        describe_override(force=force)
        named = self[run_id]
        target = named if named.run.state is RunState.CANCELED else self._follow(run_id)
        self._cancel(target, reason, force=force)
        self._canceled_with.pop(target.run.id, None)
        lineage = [target]
        while lineage[-1] is not named:
            lineage.append(self._predecessors[lineage[-1].run.id])
        shared_ids = self._cancel_children(lineage, reason, force=force) if children else []
        taker_id = target.key_taken_by and self._follow(target.key_taken_by).run.id
        notes = describe_successors(named.run.id, target.run, self._follow(run_id).run, taker_id)
        for note in notes + describe_shared(shared_ids):
            logger.warning("%s", note)
        return target.run

    def _cancel_children(self, parents: Sequence[MemoryRun], reason: str | None, *, force: bool) -> list[str]:
        """Cancel the descendants of runs, and return the IDs of the shared runs that are spared."""
        parent_ids = {parent.run.id for parent in parents}
        shared_ids: list[str] = []
        for child in self._runs.values():  # A child is always added after its parent.
            if child.run.parent not in parent_ids:
                continue
            if not child.is_shared:
                self._cancel(child, reason, force=force)
                parent_ids.add(child.run.id)
            elif child.is_cancelable:
                shared_ids.append(child.run.id)
        return shared_ids

    def _cancel(self, target: MemoryRun, reason: str | None, *, force: bool) -> None:
        if not target.is_cancelable:
            return
        if target.run.state is RunState.RUNNING or (target.has_journal and not force):
            raise NeedsHarness("canceling a handler that has started")
        target.enter(RunState.CANCELED, "canceled", reason=reason, failed_at=None)
        self.unblock()

    def _find_obsolescence(self, stored: MemoryRun) -> Obsolescence | None:
        """Return the reason why a failed run is obsolete, as `find_obsolete` does in a store."""
        run = stored.run
        if run.replayed_as is not None:
            return Obsolescence(Reason.SUCCESSOR, self._follow(run.id).run.id)
        if newer := self._find_newer_payload(stored):
            return Obsolescence(Reason.NEWER_PAYLOAD, newer.run.id)
        if stored.is_overtaken:
            return Obsolescence(Reason.DELETED_NEWER_PAYLOAD)
        if stored.key_taken_by is not None:
            return Obsolescence(Reason.KEY_REUSE, self._follow(stored.key_taken_by).run.id)
        parent = self._runs.get(run.parent or "")
        if parent is not None and parent.has_journal and not stored.is_shared:
            raise NeedsHarness("replaying the failed child of a durable run")
        return None

    def _find_newer_payload(self, stored: MemoryRun) -> MemoryRun | None:
        """Return the last run that has started with a newer "keep the latest" payload."""
        candidates = () if stored.latest_key is None else reversed(self._runs.values())
        started = (other for other in candidates if other.latest_key == stored.latest_key and other.run.attempt)
        return next((other for other in started if other.position > stored.position), None)

    async def _replay_run(
        self, run_id: str, *, delay: Any = None, reason: str | None = None, again: bool = False, force: bool = False
    ) -> str:
        describe_override(again=again, force=force)
        envelope = self[run_id].envelope
        run = self[run_id].run
        obsolescence = self._find_obsolescence(self[run_id]) if run.state in REOPENABLE else None
        if obsolescence is not None and not (force and obsolescence.allows_force()):
            is_dead_letter = run.state is RunState.DEAD_LETTERED
            raise ReplayRefused(advise_obsolete(run_id, obsolescence, Recovery(), is_dead_letter=is_dead_letter))
        replay_id = new_id()
        key = derive_run_key(envelope) or run_id
        changes = dict.fromkeys(("idempotency_key", "key_expires_in", "run_at", "expires_in", "unique")) | {
            "id": replay_id,
            "replay_of": run_id,
            "replay_again": again,
            "replay_force": force,
            "work_key": derive_successor_key(replay_id, key, Renewal.AGAIN) if again else key,
            "delay": delay,
            "meta": envelope.meta if reason is None else envelope.meta | {"replay_reason": reason},
        }
        if run.available_at < BLOCKED_UNTIL:  # Otherwise, the replay inherits the dependencies.
            changes |= {"payload": run.payload, "unset_fields": run.unset_fields}
            changes |= {"after": (), "run_at": run.available_at if delay is None else None}
        replay = envelope.model_copy(update=changes)
        last = run
        while last.replayed_as is not None:
            last = self[last.replayed_as].run
        if refusal := check_replay(replay, run.state, run.replayed_as, None if last is run else last.id):
            raise ReplayRefused(refusal)
        return (await self._dispatch(replay)).run_id


def _frees_key(holder: MemoryRun, envelope: Envelope) -> bool:
    on_failed_key = envelope.on_failed_key or ("return" if holder.has_journal else "new")
    return holder.run.state in REOPENABLE and on_failed_key == "new"


def _follow_key(earlier: MemoryRun, new: MemoryRun, *, is_expired: bool) -> None:
    """Choose the `ctx.idempotency_key` of a run that takes over the idempotency key of an earlier run."""
    is_edited = earlier.run.payload != new.run.payload
    renewal = Renewal.EXPIRED if is_expired and (is_edited or earlier.run.state not in REOPENABLE) else None
    key = derive_successor_key(earlier.run.id, earlier.envelope.work_key, renewal)
    if key is not None:
        new.envelope = new.envelope.model_copy(update={"work_key": key})
    if renewal is None and is_edited:
        logger.warning(REUSED_KEY_WARNING, new.run.id, earlier.run.id)
