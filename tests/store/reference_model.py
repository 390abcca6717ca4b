"""What a store has to say about each run, worked out the simple way: one thing at a time, in memory, from the law."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from actorjobs._model.claims import Fence, Settlement
from actorjobs._model.lifecycle import POISON_CANDIDATE_THRESHOLD, REOPENABLE, TERMINAL, WAITING, Decision, advance
from actorjobs._model.run import Envelope, Outcome, Run, RunState, Transition
from actorjobs._store.records import RunSummary

Slot = tuple[str, object]
"""The place that a unique run takes: while what, and with which payload."""


@dataclass
class Entry:
    """A run as it should be."""

    envelope: Envelope
    state: RunState
    available_at: datetime
    expires_at: datetime | None
    max_attempts: int
    seq: int = 1
    attempt: int = 0
    failures: int = 0
    lost_attempts: int = 0
    owner: str | None = None
    is_cancel_requested: bool = False
    slot: Slot | None = None
    """The place that it takes. A run that was unique while it waited has `("started", payload)` afterwards."""
    is_superseded: bool = False
    """A newer run was dispatched after this one had started."""
    has_lost_key: bool = False
    """It has failed, and a newer run was dispatched with its idempotency key."""
    successes: int = 0

    @property
    def id(self) -> str:
        return self.envelope.id

    @property
    def waits(self) -> bool:
        return self.state in WAITING

    @property
    def is_poison_candidate(self) -> bool:
        return self.lost_attempts >= POISON_CANDIDATE_THRESHOLD

    @property
    def urgency(self) -> tuple[int, datetime]:
        return (-self.envelope.priority, self.available_at)

    def is_due(self, now: datetime) -> bool:
        return self.waits and self.available_at <= now and (self.expires_at is None or self.expires_at > now)

    def agrees_with(self, run: Run, mark: RunSummary) -> None:
        """What the store says of the run is what is written here."""
        ours = (
            self.state,
            self.attempt,
            self.seq,
            self.failures,
            self.lost_attempts,
            self.max_attempts,
            self.is_cancel_requested,
        )
        is_cancel_requested = run.cancel_requested_at is not None
        theirs = (
            run.state,
            run.attempt,
            mark.seq,
            run.failures,
            run.lost_attempts,
            run.max_attempts,
            is_cancel_requested,
        )
        assert theirs == ours, f"{run.id}: the store says {theirs}, not {ours}"
        assert run.available_at == self.available_at
        assert run.expires_at == self.expires_at
        assert (run.finished_at is not None) == (self.state in TERMINAL)
        if self.state is RunState.RUNNING:
            assert run.claimed_by == self.owner
        assert run.failures <= run.max_attempts
        assert self.successes == (self.state is RunState.SUCCEEDED)


@dataclass
class Ledger:
    """All runs of a namespace, and who lives."""

    runs: dict[str, Entry] = field(default_factory=dict[str, Entry])
    alive: set[str] = field(default_factory=set[str])
    silent: dict[str, datetime] = field(default_factory=dict[str, datetime])
    """Workers that died without a word, with their last beat."""
    paused: set[str] = field(default_factory=set[str])
    ended: dict[tuple[Fence, Outcome], RunState] = field(default_factory=dict[tuple[Fence, Outcome], RunState])

    # accepting

    def find_duplicate(self, envelope: Envelope) -> Entry | None:
        slot = slot_of(envelope)
        return next((entry for entry in self.runs.values() if slot is not None and entry.slot == slot), None)

    def find_current_holder(self, key: str | None) -> Entry | None:
        """The run with this key. One that has failed gives it to the next dispatch."""
        holders = (one for one in self.runs.values() if one.envelope.idempotency_key == key and not one.has_lost_key)
        holder = None if key is None else next(holders, None)
        if holder is not None and holder.state in REOPENABLE:
            holder.has_lost_key = True
            return None
        return holder

    def accept(self, envelope: Envelope, now: datetime) -> Entry:
        due, expires_at = _times(envelope, now)
        state = RunState.SCHEDULED if due > now else RunState.QUEUED
        entry = Entry(envelope, state, due, expires_at, envelope.max_attempts, slot=slot_of(envelope))
        if entry.slot is not None and entry.slot[0] == "queued":
            for older in self.runs.values():
                if older.slot == ("started", entry.slot[1]):
                    older.slot, older.is_superseded = None, True
        self.runs[entry.id] = entry
        return entry

    def replace(self, twin: Entry, envelope: Envelope, now: datetime) -> None:
        twin.state = advance(twin.state, Transition.REPLACE)
        twin.available_at, twin.expires_at = _times(envelope, now)
        twin.max_attempts, twin.failures, twin.lost_attempts = envelope.max_attempts, 0, 0
        twin.seq += 1
        twin.envelope = envelope.model_copy(update={"id": twin.id})

    # delivering

    def offered(self, queue: str, now: datetime, *, poison_candidates: bool) -> list[Entry]:
        """What may start now, the most urgent first."""
        if queue in self.paused:
            return []
        mine = (entry for entry in self.runs.values() if entry.envelope.queue == queue)
        due = (entry for entry in mine if entry.is_due(now) and entry.is_poison_candidate == poison_candidates)
        return sorted(due, key=lambda entry: entry.urgency)

    def next_due(self, queue: str, now: datetime) -> datetime | None:
        mine = (entry for entry in self.runs.values() if entry.envelope.queue == queue and entry.waits)
        return min((entry.available_at for entry in mine if entry.available_at > now), default=None)

    def claim(self, entry: Entry, owner: str) -> None:
        entry.state = advance(entry.state, Transition.CLAIM)
        entry.attempt, entry.owner = entry.attempt + 1, owner
        if entry.slot is not None and entry.slot[0] == "queued":
            entry.slot = ("started", entry.slot[1])

    def settle(self, settlement: Settlement, now: datetime) -> RunState | None:
        """What the store has to answer."""
        fence = settlement.fence
        entry, end = self.runs[fence.run_id], (fence, settlement.outcome)
        if entry.state is not RunState.RUNNING or (entry.attempt, entry.owner) != (fence.attempt, fence.owner):
            return self.ended.get(end)
        self._end(entry, settlement.decision, now)
        if settlement.ends_expiry:
            entry.expires_at = None
        self.ended[end] = entry.state
        return entry.state

    def _end(self, entry: Entry, decision: Decision, now: datetime) -> None:
        is_success = decision.transition is Transition.SUCCEED
        is_canceled = (entry.is_cancel_requested or entry.is_superseded) and not is_success
        entry.state = advance(entry.state, Transition.CANCEL if is_canceled else decision.transition)
        entry.failures, entry.lost_attempts = decision.failures, decision.lost_attempts
        entry.successes += is_success
        if entry.state in TERMINAL:
            entry.slot = _after_the_end(entry.slot)
        else:
            entry.slot = slot_of(entry.envelope)
            entry.available_at, entry.seq = now + timedelta(seconds=decision.delay), entry.seq + 1

    def lost(self) -> set[str]:
        """What runs under the name of somebody dead."""
        running = (entry for entry in self.runs.values() if entry.state is RunState.RUNNING)
        return {entry.id for entry in running if entry.owner not in self.alive | set(self.silent)}

    # operators, and time

    def cancel(self, entry: Entry) -> None:
        if entry.waits:
            entry.state, entry.slot = advance(entry.state, Transition.CANCEL), _after_the_end(entry.slot)
        elif entry.state is RunState.RUNNING:
            entry.is_cancel_requested = True

    def reopen(self, entry: Entry, now: datetime) -> None:
        entry.state, entry.slot = advance(entry.state, Transition.REOPEN), slot_of(entry.envelope)
        entry.available_at, entry.expires_at, entry.seq = now, None, entry.seq + 1
        entry.max_attempts = max(entry.max_attempts, entry.failures + 1)
        entry.lost_attempts, entry.is_cancel_requested = 0, False

    def reschedule(self, entry: Entry, due: datetime) -> None:
        entry.state = advance(entry.state, Transition.RESCHEDULE)
        entry.available_at, entry.seq = due, entry.seq + 1

    def expire(self, now: datetime) -> set[str]:
        expired = [e for e in self.runs.values() if e.waits and e.expires_at is not None and e.expires_at <= now]
        for entry in expired:
            entry.state, entry.slot = advance(entry.state, Transition.EXPIRE), _after_the_end(entry.slot)
        return {entry.id for entry in expired}

    def unfinished(self) -> Iterable[Entry]:
        return (entry for entry in self.runs.values() if entry.state not in TERMINAL)


def slot_of(envelope: Envelope) -> Slot | None:
    return None if envelope.unique is None else (envelope.unique["while_"], envelope.payload)


def _after_the_end(slot: Slot | None) -> Slot | None:
    return None if slot is None or slot[0] == "active" else ("started", slot[1])


def _times(envelope: Envelope, now: datetime) -> tuple[datetime, datetime | None]:
    expires_at = None if envelope.expires_in is None else now + timedelta(seconds=envelope.expires_in)
    return now + timedelta(seconds=envelope.delay or 0.0), expires_at
