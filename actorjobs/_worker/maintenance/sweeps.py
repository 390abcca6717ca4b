"""Duties that all workers share: rescue the runs of dead workers, expire, purge. Each is a function called again and
again.

Every change is a conditional write, so two workers may do the same at once.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

from actorjobs._engine.executor import attempt_before
from actorjobs._engine.services import Core
from actorjobs._model.claims import Claim, Settlement, released
from actorjobs._model.lifecycle import LOSSES_UNTIL_POISON_CANDIDATE, AttemptResult, decide
from actorjobs._model.run import ErrorInfo, Outcome, RunState, trace_id_of
from actorjobs._store import Store
from actorjobs._store.sql.database import RowLocked
from actorjobs._worker.lease import Lease, forget_lock, free_locks, has_died
from actorjobs.errors import ValueRefused
from actorjobs.telemetry._tracing.tracer import AttemptSpan

RESCUE_LIMIT = 500
EXPIRE_LIMIT = 500
PURGE_LIMIT = 2000
LONGEST_REST_SECONDS = 20.0
ORPHANED_AFTER_SECONDS = 10.0
BACKLOG_SECONDS = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Sweep:
    """A function to call every so many seconds. It returns True when there is more to do at once."""

    name: str
    seconds: float
    fn: Callable[[], Coroutine[Any, Any, bool | None]]


async def rescue(core: Core, lease: Lease, *, count_losses: bool = True) -> bool:
    """Take back the runs of dead workers. True when there may be more.

    A few workers watch all others. The rest only looks for lock files of dead workers on its own host. With
    `count_losses`, a run that may have caused the death of its worker is held back after two of them, and dead-lettered
    after five.
    """
    store, asked_at = core.store, lease.now()
    gone = () if lease.watches else free_locks(lease.gone)
    if not gone and not lease.watches:
        return False
    workers = await store.workers.list(None if lease.watches else gone, with_serves=False)
    if any(worker.id == lease.owner and worker.is_dead for worker in workers):
        return False  # it will hear of that, and begin again
    fallen = [worker for worker in workers if worker.id != lease.owner and has_died(worker)]
    dying = [worker for worker in fallen if not worker.is_dead]
    if lease.watches and (silent := lease.silent(workers, asked_at)):
        dying += await store.workers.without_connection(silent)
    declared = await store.workers.declare_dead(dying) if dying else ()
    lease.gone.update(gone)
    for worker in fallen:
        if worker.is_dead or worker.id in declared:
            forget_lock(worker)
    living = {worker.id for worker in workers if not worker.is_dead}.difference(declared)
    if lease.watches and not lease.may_have_lost(living):
        return False
    lost = await store.attempts.lost(RESCUE_LIMIT)
    if not lost:
        lease.found_no_lost()
        return False
    blamed = {worker.id: worker.blamed for worker in await store.workers.list(with_serves=False)}
    settlements = rescue_settlements(lost, blamed) if count_losses else [lost_settlement(c, counts=False) for c in lost]
    spans: dict[str, AttemptSpan] = {}
    if core.tracer.is_on:
        for claim in lost:
            previous = await attempt_before(store, claim)
            spans[claim.run_id] = core.tracer.attempt(claim, actor=None, previous=previous)
        settlements = [_in_span(settlement, spans[settlement.claim.run_id]) for settlement in settlements]
    states = await _settled(store, settlements)
    for settlement, state in zip(settlements, states, strict=True):
        if isinstance(state, RowLocked):  # the next search finds it again
            continue
        core.events.settled(settlement, state)
        if state is not None and spans:  # another worker may have been first
            spans[settlement.claim.run_id].end(settlement)
    return len(lost) == RESCUE_LIMIT and not all(isinstance(state, RowLocked) for state in states)


async def _settled(store: Store, settlements: Sequence[Settlement]) -> Sequence[RunState | RowLocked | None]:
    """The new states. A run whose row is damaged becomes a dead letter, and keeps no others from being taken back."""
    try:
        return await store.attempts.settle(settlements, skips_locked=True)
    except ValueRefused as error:
        if len(settlements) == 1:
            return [await store.attempts.set_aside(settlements[0].fence, str(error))]
    half = len(settlements) // 2
    return [*await _settled(store, settlements[:half]), *await _settled(store, settlements[half:])]


def _in_span(settlement: Settlement, span: AttemptSpan) -> Settlement:
    trace_id = trace_id_of(span.traceparent)
    is_own = trace_id != trace_id_of(settlement.claim.traceparent)
    return replace(settlement, span_id=span.traceparent[36:52], trace_id=trace_id if is_own else None)


def rescue_settlements(lost: Sequence[Claim], blamed: Mapping[str, str | None]) -> list[Settlement]:
    """What becomes of lost runs. `blamed` maps a worker to the run that its watchdog named."""
    settlements: list[Settlement] = []
    for owner, group in groupby(sorted(lost, key=lambda claim: claim.owner), key=lambda claim: claim.owner):
        claims = list(group)
        candidates = _poison_candidates(claims, blamed.get(owner))
        settlements += [lost_settlement(one, counts=one.run_id in candidates) for one in claims]
    return settlements


def _poison_candidates(claims: Sequence[Claim], named: str | None) -> set[str]:
    """The runs for which the loss of their worker counts: the named one, else poison candidates, else the only run.

    If there were several, it was probably the machine. Then the loss counts only for runs that have not come to an end
    in more than two attempts, so that a run that kills its worker is found among others too.
    """
    if named:
        return {named}
    candidates = {claim.run_id for claim in claims if claim.losses >= LOSSES_UNTIL_POISON_CANDIDATE}
    if candidates or len(claims) == 1:
        return candidates or {claims[0].run_id}
    return {claim.run_id for claim in claims if claim.attempt - claim.failures > LOSSES_UNTIL_POISON_CANDIDATE}


def lost_settlement(claim: Claim, *, counts: bool = True) -> Settlement:
    """The end of an attempt whose worker died."""
    error = ErrorInfo(name="WorkerLost", message=f"worker {claim.owner} died or lost its lease during the attempt")
    decision = decide(claim, AttemptResult(outcome=Outcome.LOST, counts=counts))
    return Settlement(claim=claim, outcome=Outcome.LOST, decision=decision, error=error)


async def expire(core: Core) -> bool:
    """End runs whose time to start has passed. True when there may be more."""
    expired = await core.store.retention.expire(EXPIRE_LIMIT)
    for mark in expired:
        core.events.run_changed("expired", mark)
    return len(expired) == EXPIRE_LIMIT


async def purge(core: Core, lease: Lease, keep: Mapping[RunState, float | None]) -> bool:
    """Delete what has been kept long enough. True when there may be more.

    Only the oldest living worker does this. It takes an eighth of the time at most, so that dispatches and other work
    go between: the longer a portion takes under load, the longer is the rest.
    """
    if not lease.is_leader:
        return False
    began = core.clock.monotonic()
    purged = await core.store.retention.purge(keep, PURGE_LIMIT)
    if purged.has_more:
        await core.clock.sleep(min(7 * (core.clock.monotonic() - began), LONGEST_REST_SECONDS))
    return purged.has_more


async def sweep_waits(core: Core, lease: Lease) -> bool:
    """Start runs that have waited for others, if the process that should have done it did not, for example because it
    died. True when there may be more.

    Only the oldest living worker does this. It takes a tenth of the time at most.
    """
    if not lease.is_leader:
        return False
    began = core.clock.monotonic()
    released = await core.store.waits.sweep()
    if core.events.released(released):
        return True
    await core.clock.sleep(min(9 * (core.clock.monotonic() - began), LONGEST_REST_SECONDS))
    return False


class BacklogRecord:
    """Puts on record how many runs wait in each queue, once a minute. Only the oldest living worker does this."""

    def __init__(self, core: Core, lease: Lease) -> None:
        self._core = core
        self._lease = lease
        self._due_at = 0.0

    async def write(self) -> float:
        """Write what waits, if that is due. Returns the seconds until the next time. Where very many runs wait, that is
        some minutes, so that it takes a twentieth of the time at most."""
        clock = self._core.clock
        if (began := clock.monotonic()) >= self._due_at:
            seconds = 0.0
            try:
                seconds = await self._count()
            finally:  # also when it took too long
                took = clock.monotonic() - began
                self._due_at = began + took + max(seconds, 19 * took)
        return self._due_at - clock.monotonic()

    async def _count(self) -> float:
        store = self._core.store
        if not self._lease.is_leader:
            return BACKLOG_SECONDS
        now = await store.statistics.note_waiting(await store.queues.ready())
        return BACKLOG_SECONDS + 1.0 - now.second  # just after the minute begins, so that none is left out


class Reconciler:
    """Compares the record with what really runs in this process, with every heartbeat."""

    def __init__(self, core: Core, lease: Lease) -> None:
        self._store = core.store
        self._clock = core.clock
        self._lease = lease
        self._orphans: dict[tuple[str, int], float] = {}

    async def reconcile(self, performed: Callable[[], Mapping[str, int]], cancel_lost: Callable[[str], None]) -> None:
        """Release runs that the record has here and that do not run. Cancel runs that the record has elsewhere.

        `performed` maps run ids to attempts.
        """
        owner, before = self._lease.owner, performed()
        if owner is None:
            return
        rows = {claim.run_id: claim for claim in await self._store.attempts.running(owner)}
        now_performed = performed()
        for run_id, attempt in before.items():
            if now_performed.get(run_id) == attempt and run_id not in rows:
                cancel_lost(run_id)
        now = self._clock.monotonic()
        orphaned = {(c.run_id, c.attempt): c for c in rows.values() if now_performed.get(c.run_id) != c.attempt}
        self._orphans = {key: self._orphans.get(key, now) for key in orphaned}
        overdue = [orphaned[key] for key, since in self._orphans.items() if now - since >= ORPHANED_AFTER_SECONDS]
        if overdue:
            await self._store.attempts.settle([released(claim) for claim in overdue], skips_locked=True)
