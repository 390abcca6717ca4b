"""Recover the runs of dead workers, and runs that this worker has lost track of.

Every change is a conditional write, so several workers can rescue concurrently.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby

from actorjobs._engine.executor import Executor, previous_attempt
from actorjobs._engine.services import Services
from actorjobs._model.claims import Claim, Settlement, release_claim
from actorjobs._model.lifecycle import POISON_CANDIDATE_THRESHOLD, AttemptResult, decide
from actorjobs._model.run import CancelReason, ErrorInfo, Outcome, RunState, parse_trace_id
from actorjobs._store import Store
from actorjobs._store.records import WorkerInfo
from actorjobs._store.sql.database import RowLocked
from actorjobs._worker.lease import HEARTBEAT_INTERVAL, Lease, find_stale_locks, has_died, remove_lock_file
from actorjobs._worker.maintenance.task import Maintenance, MaintenanceTask
from actorjobs.errors import ValueRejected
from actorjobs.telemetry._tracing.tracer import AttemptSpan

RESCUE_INTERVAL = 2.0
RESCUE_LIMIT = 500
ORPHANED_AFTER_SECONDS = 10.0


def rescue_task(
    core: Services, lease: Lease, maintenance: Maintenance, *, count_lost_attempts: bool
) -> MaintenanceTask:
    async def run() -> bool:
        is_only_worker = not maintenance.may_have_work("rescue")
        if is_only_worker and lease.is_polling_leader and not lease.may_have_lost_runs({lease.owner or ""}):
            return False
        return await rescue(core, lease, count_lost_attempts=count_lost_attempts)

    return MaintenanceTask(name="rescue", interval=RESCUE_INTERVAL, run=run)


def reconcile_task(core: Services, lease: Lease, maintenance: Maintenance, executor: Executor) -> MaintenanceTask:
    reconciler = Reconciler(core, lease)

    def running() -> dict[str, int]:
        return {run_id: attempt.claim.attempt for run_id, attempt in executor.running.items()}

    async def run() -> None:
        if executor.running or maintenance.may_have_work("reconcile"):
            await reconciler.reconcile(running, partial(executor.cancel, reason=CancelReason.LOST))

    return MaintenanceTask(name="reconcile", interval=HEARTBEAT_INTERVAL, run=run)


async def rescue(core: Services, lease: Lease, *, count_lost_attempts: bool = True) -> bool:
    """Requeue the runs of dead workers. Return `True` if there may be more.

    A few workers monitor the whole fleet. The others only check the lock files on their
    own host. With `count_lost_attempts`, a run that may have killed its worker is isolated after
    two lost attempts and dead-lettered after five.
    """
    store = core.store
    listed_at = lease.now()
    unlocked = () if lease.is_polling_leader else find_stale_locks(lease.gone)
    if not (unlocked or lease.is_polling_leader):
        return False
    workers = await store.workers.list(None if lease.is_polling_leader else unlocked, with_metadata=False)
    if any(worker.id == lease.owner and worker.is_dead for worker in workers):
        return False  # the heartbeat will notice and start a new lease
    exited, silent = await _detect_failures(store, lease, workers, listed_at)
    declared = await _declare_dead(store, exited, silent)
    lease.gone.update(unlocked)
    active = {worker.id for worker in workers if not worker.is_dead} - declared
    if lease.is_polling_leader and not lease.may_have_lost_runs(active):
        return False
    lost = await store.attempts.lost(RESCUE_LIMIT)
    if not lost:
        lease.mark_no_lost_runs()
        return False
    made_progress = await _requeue(core, lost, count_lost_attempts=count_lost_attempts)
    return made_progress and len(lost) == RESCUE_LIMIT


async def _detect_failures(
    store: Store, lease: Lease, workers: Sequence[WorkerInfo], listed_at: float
) -> tuple[Sequence[WorkerInfo], Sequence[WorkerInfo]]:
    """Return the workers whose process has exited, and those whose heartbeat has stopped."""
    exited = [worker for worker in workers if worker.id != lease.owner and has_died(worker)]
    silent = lease.find_expired(workers, listed_at) if lease.is_polling_leader else []
    return exited, await store.workers.without_connection(silent) if silent else []


async def _declare_dead(store: Store, exited: Sequence[WorkerInfo], silent: Sequence[WorkerInfo]) -> set[str]:
    """Mark failed workers as dead and delete their lock files. Return the newly dead IDs."""
    failed = [*(worker for worker in exited if not worker.is_dead), *silent]
    declared = set(await store.workers.declare_dead(failed)) if failed else set[str]()
    for worker in exited:
        if worker.is_dead or worker.id in declared:
            remove_lock_file(worker)
    return declared


async def _requeue(core: Services, lost: Sequence[Claim], *, count_lost_attempts: bool) -> bool:
    """Settle lost attempts. Return `False` if all of their runs were locked."""
    blocking_run_id = {
        worker.id: worker.blocking_run_id for worker in await core.store.workers.list(with_metadata=False)
    }
    if count_lost_attempts:
        settlements = rescue_settlements(lost, blocking_run_id)
    else:
        settlements = [lost_settlement(claim, counts=False) for claim in lost]
    spans = await _start_spans(core, lost) if core.tracer.is_on else {}
    if spans:
        settlements = [_in_span(settlement, spans[settlement.claim.run_id]) for settlement in settlements]
    states = await _settled(core.store, settlements)
    for settlement, state in zip(settlements, states, strict=True):
        if isinstance(state, RowLocked):  # the next rescue finds it again
            continue
        core.events.settled(settlement, state)
        if state is not None and spans:  # with `None`, another worker was first and reports the span
            spans[settlement.claim.run_id].end(settlement)
    return not all(isinstance(state, RowLocked) for state in states)


async def _start_spans(core: Services, lost: Sequence[Claim]) -> dict[str, AttemptSpan]:
    """Start the spans that the dead workers never exported, by run ID."""
    return {
        claim.run_id: core.tracer.attempt(claim, actor=None, previous=await previous_attempt(core.store, claim))
        for claim in lost
    }


async def _settled(store: Store, settlements: Sequence[Settlement]) -> Sequence[RunState | RowLocked | None]:
    """Settle the attempts and return the new states, dead-lettering any corrupt run."""
    try:
        return await store.attempts.settle(settlements, skip_locked=True)
    except ValueRejected as error:
        if len(settlements) == 1:
            return [await store.attempts.quarantine(settlements[0].fence, str(error))]
    half = len(settlements) // 2
    return [*await _settled(store, settlements[:half]), *await _settled(store, settlements[half:])]


def _in_span(settlement: Settlement, span: AttemptSpan) -> Settlement:
    trace_id = parse_trace_id(span.traceparent)
    is_own = trace_id != parse_trace_id(settlement.claim.traceparent)
    return replace(settlement, span_id=span.traceparent[36:52], trace_id=trace_id if is_own else None)


def rescue_settlements(lost: Sequence[Claim], blocking_run_id: Mapping[str, str | None]) -> list[Settlement]:
    """Return the settlements of lost attempts.

    `blocking_run_id` maps a worker to the run that was blocking its event loop.
    """
    settlements: list[Settlement] = []
    for owner, group in groupby(sorted(lost, key=lambda claim: claim.owner), key=lambda claim: claim.owner):
        claims = list(group)
        candidates = _poison_candidates(claims, blocking_run_id.get(owner))
        settlements += [lost_settlement(one, counts=one.run_id in candidates) for one in claims]
    return settlements


def _poison_candidates(claims: Sequence[Claim], named: str | None) -> set[str]:
    """The runs for which the loss of their worker counts: the named one, else poison candidates, else the only run.

    If there were several, it was probably the machine. Then the loss counts only for runs that have not come to an end
    in more than two attempts, so that a run that kills its worker is found among others too.
    """
    if named:
        return {named}
    candidates = {claim.run_id for claim in claims if claim.lost_attempts >= POISON_CANDIDATE_THRESHOLD}
    if candidates or len(claims) == 1:
        return candidates or {claims[0].run_id}
    return {claim.run_id for claim in claims if claim.attempt - claim.failures > POISON_CANDIDATE_THRESHOLD}


def lost_settlement(claim: Claim, *, counts: bool = True) -> Settlement:
    """The end of an attempt whose worker died."""
    error = ErrorInfo(name="WorkerLost", message=f"worker {claim.owner} died or lost its lease during the attempt")
    decision = decide(claim, AttemptResult(outcome=Outcome.LOST, counts=counts))
    return Settlement(claim=claim, outcome=Outcome.LOST, decision=decision, error=error)


class Reconciler:
    """Compares the record with what really runs in this process, with every heartbeat."""

    def __init__(self, core: Services, lease: Lease) -> None:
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
            await self._store.attempts.settle([release_claim(claim) for claim in overdue], skip_locked=True)
