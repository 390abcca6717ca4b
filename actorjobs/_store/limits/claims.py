"""Claim runs from lanes, within the limits of their keys and with fair shares."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from heapq import nsmallest
from itertools import groupby
from typing import Any

from sqlalchemy import Connection

from actorjobs._jobs.partitions import parse_fairness_key, parse_limit_keys
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult
from actorjobs._model.run import Envelope
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.cursor import MAX_PARTITIONS, Candidates, PartitionCursor
from actorjobs._store.limits.fairness import Capacity, FairQueueState, choose
from actorjobs._store.limits.keys import KeyLocks, KeysLocked, LockedKeys, MissingKeys
from actorjobs._store.limits.statements import PartitionSql
from actorjobs._store.limits.versions import LimitVersions, partition_layout
from actorjobs._store.schema.columns import to_micros
from actorjobs._store.sql.rows import read_json_column
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

LINED_UP_AT_ONCE = 2000
LINE_UP_SECONDS = 0.1
"""While there is work, claims look this often for runs that have become due. It takes a tenth of the time at most:
after the first limit of a queue, all its runs have to be lined up."""
FEW_LANES = 4
"""A claim takes several runs from the first 4 lanes, and one from each other lane."""
WARM_UP_SECONDS, COLD_START = 0.5, 100_000
"""In the first half second of a process, a handler may begin up to 100,000 microseconds after its run was claimed."""


class KeysMissing(Exception):
    """Rolls back a claim so that another transaction can create the rows of new keys.

    Two claims that created rows themselves could deadlock. The retry reuses `candidates`.
    """

    def __init__(self, keys: Collection[str], candidates: Candidates) -> None:
        super().__init__(keys)
        self.keys = keys
        self.candidates = candidates


class LimitsAdopted(Exception):
    """Rolls back a claim that took runs without the limits of a newer worker."""


@dataclass(slots=True)
class _Queue:
    """The state that this process keeps for a queue between claims."""

    shares: FairQueueState
    cursor: PartitionCursor = field(default_factory=PartitionCursor)
    line_up_at: float = 0.0


@dataclass(slots=True)
class _Scan:
    """The state of one claim transaction."""

    connection: Connection
    request: ClaimRequest
    owner: str
    where: Mapping[str, Any]
    queue: _Queue
    candidates: Candidates
    has_lined_up: bool = False
    """Whether this transaction has moved runs into lanes."""
    line_up_in: float | None = None
    """The seconds until the next line-up, if this transaction skipped it."""


class PartitionClaimer:
    """The `Claimer` of queues that have limits or fair shares."""

    def __init__(self, core: StoreContext, locks: KeyLocks) -> None:
        self._context = core
        self._locks = locks
        self._sql = PartitionSql(core.dialect.syntax, core.clock)
        self._versions = LimitVersions(core)
        self._warm_at = math.inf
        self._queues: dict[str, _Queue] = {}

    def handles(self, request: ClaimRequest) -> bool:
        return request.partitioned

    async def claim_due(self, request: ClaimRequest, owner: str) -> ClaimResult:
        candidates: Candidates = {}
        while True:
            try:
                claim = partial(self.claim, request=request, owner=owner, candidates=candidates)
                return await self._context.database.write(claim, only="text")
            except KeysMissing as missing:
                await self._context.database.write(partial(self._locks.add, keys=missing.keys), only="one write")
                candidates = missing.candidates
            except (KeysLocked, LimitsAdopted):
                candidates = {}

    def claim(self, connection: Connection, request: ClaimRequest, owner: str, candidates: Candidates) -> ClaimResult:
        """Find candidates unless some are passed, lock their keys, and claim those that fit.

        Raises:
            KeysMissing: A limit key is used for the first time.
            KeysLocked: Timed out waiting for a key's lock.
            LimitsAdopted: A newer worker has limits that this claim did not apply.
        """
        scan = self._scan(connection, request, owner, candidates)
        if not scan.candidates and not self._context.partitions.governs(request.queue):
            return ClaimResult(claims=())  # the claim without lanes reports the next due time
        locked = self._lock_keys(scan)
        capacity = Capacity(request.limit, {key: gate.available for key, gate in locked.limiters.items()})
        claims = self._take(scan, capacity, owner, locked.now)
        return self._finish(scan, claims, locked, capacity)

    # --- finding runs ------------------------------------------------------------------------------------------------

    def _scan(self, connection: Connection, request: ClaimRequest, owner: str, candidates: Candidates) -> _Scan:
        """Find candidates, and line up newly due runs if there are none or it is time to."""
        queue = self._queues.get(request.queue)
        if queue is None:
            shares = FairQueueState(lambda share: self._context.partitions.weight(request.queue, share))
            queue = self._queues[request.queue] = _Queue(shares)
        queue.cursor.expire_hot_partition()
        scan = _Scan(connection, request, owner, self._sql.where(self._context.namespace, request), queue, candidates)
        scan.candidates = candidates or self._find(scan)
        started = time.monotonic()
        if scan.candidates and started < queue.line_up_at and not self._context.clock.is_virtual:
            scan.line_up_in = queue.line_up_at - started
            return scan
        scan.has_lined_up = self._line_up(scan)
        elapsed = time.monotonic() - started
        queue.line_up_at = started + elapsed + max(LINE_UP_SECONDS, 9 * elapsed)
        if scan.has_lined_up:
            scan.candidates = self._find(scan)
        return scan

    def _find(self, scan: _Scan) -> Candidates:
        if scan.request.poison_candidates:
            return self._sql.poisoned(scan.connection, scan.where, MAX_PARTITIONS)
        return scan.queue.cursor.next(scan.request.limit, partial(self._sql.partitions, scan.connection, scan.where))

    def _line_up(self, scan: _Scan, old: str = "") -> bool:
        """Move due runs from the lane `old` into the lanes of their limits. Returns whether there were any."""
        partitions = self._context.partitions
        request = scan.request
        jobs = request.jobs
        if not (old or partitions.governs(request.queue)):
            jobs = {job: version for job, version in jobs.items() if partitions.is_limited(job)}
        rows = self._movable(scan, jobs, old)
        placed: list[tuple[str, str]] = []
        known: dict[Any, str] = {}
        """The lanes of runs whose payloads say nothing of their limits."""
        for run_id, job, version, tenant, priority, payload, has_steps in rows:
            kind = run_id if partitions.reads_payload(job, request.queue) else (job, tenant, priority, has_steps)
            if kind not in known:
                # Decrypted here rather than on fetch, because most payloads are never read.
                plaintext = self._context.cipher.decrypt(run_id, payload)
                run = _run_of(request.queue, run_id, job, version, tenant, priority, plaintext)
                with suppress_instrumentation(suppress=False):  # `by=` may be the application's function
                    known[kind] = partitions.compute_key(run, strict=False, resumed=bool(has_steps))
            placed.append((known[kind], run_id))
        placed.sort()
        for partition_key, group in groupby(placed, key=lambda one: one[0]):
            self._sql.assign(scan.connection, [run_id for _, run_id in group], partition_key)
        return bool(rows)

    def _movable(self, scan: _Scan, jobs: Mapping[str, int], partition_key: str) -> Sequence[Any]:
        """Lock the due runs of a lane, except those that a newer worker would move back."""
        if not jobs:
            return ()
        queue = scan.request.queue
        where = scan.where
        if jobs is not scan.request.jobs:
            where = self._sql.where(self._context.namespace, replace(scan.request, jobs=jobs))
        rows = self._sql.within(scan.connection, where, partition_key, LINED_UP_AT_ONCE)
        if not rows:
            return ()
        newer = self._versions.superseded(scan.connection, scan.owner, queue, {row[1] for row in rows})
        # Runs without a lane are in their final place only if the newer definition has no limits.
        placed = {
            job for job, worker in newer.items() if partition_key or not any(partition_layout(worker, job, queue))
        }
        if placed:
            return self._movable(
                scan, {job: version for job, version in jobs.items() if job not in placed}, partition_key
            )
        return rows

    # --- claiming ----------------------------------------------------------------------------------------------------

    def _lock_keys(self, scan: _Scan) -> LockedKeys:
        locked = self._locks.lock(
            scan.connection, {key for partition_key in scan.candidates for key in parse_limit_keys(partition_key)}
        )
        if isinstance(locked, MissingKeys):
            # The rollback undoes a line-up, which invalidates the candidates.
            raise KeysMissing(locked.keys, {} if scan.has_lined_up else scan.candidates)
        return locked

    def _take(self, scan: _Scan, capacity: Capacity, owner: str, now: datetime) -> Sequence[Claim]:
        """Claim runs from the lanes that have capacity, in the order in which they should start."""
        free = {
            partition_key: count
            for partition_key in scan.candidates
            if (count := capacity.for_partition(partition_key)) > 0
        }
        if len(free) == 1 and not scan.request.poison_candidates:
            [(partition_key, count)] = free.items()
            since = scan.queue.cursor.since(partition_key)
            return self._sql.claim_first(scan.connection, scan.where, partition_key, count, since, owner, now)
        choice = choose(self._read_ahead(scan, free), capacity, scan.queue.shares)
        scan.queue.shares.record(choice)
        order = {run_id: index for index, run_id in enumerate(choice.run_ids)}
        claims = self._sql.by_id.claim(scan.connection, choice.run_ids, owner, now)
        return sorted(claims, key=lambda claim: order[claim.run_id])

    def _read_ahead(self, scan: _Scan, free: Mapping[str, int]) -> Candidates:
        """Return the candidates of the free lanes, with more runs for the lanes that go first."""
        candidates = {partition_key: scan.candidates[partition_key] for partition_key in free}
        if scan.request.poison_candidates:
            return candidates
        cursor = scan.queue.cursor
        ranks = [
            (partition_key[0], scan.queue.shares.time_of(parse_fairness_key(partition_key)), ids[0], partition_key)
            for partition_key, ids in candidates.items()
        ]
        candidates = {
            partition_key: ids if ids[0] else [] for partition_key, ids in candidates.items()
        }  # the hot lane is not read yet
        for *_, partition_key in nsmallest(FEW_LANES, ranks):
            if free[partition_key] > 1 or partition_key == cursor.hot:
                candidates[partition_key] = self._sql.first(
                    scan.connection, scan.where, partition_key, free[partition_key], cursor.since(partition_key)
                )
        return candidates

    # --- after the claim ---------------------------------------------------------------------------------------------

    def _finish(self, scan: _Scan, claims: Sequence[Claim], locked: LockedKeys, capacity: Capacity) -> ClaimResult:
        """Charge the claims to their limits, advance the cursor, and work out when to claim again."""
        kept = self._release_misplaced(scan, claims, locked)
        self._count_starts(kept, locked)
        self._locks.save(scan.connection, locked)
        if claims and not kept:
            return ClaimResult(claims=(), next_due=0.0)
        scan.queue.cursor.record(kept)
        if kept or scan.request.poison_candidates:
            return ClaimResult(claims=kept, next_due=0.0 if kept else None)
        return self._schedule_next(scan, locked, capacity)

    def _release_misplaced(self, scan: _Scan, claims: Sequence[Claim], locked: LockedKeys) -> Sequence[Claim]:
        """Move runs whose limits have changed to their new lanes, and return the other claims."""
        kinds = {(claim.partition_key, claim.job, claim.queue, claim.tenant) for claim in claims}
        stale = {kind for kind in kinds if not self._context.partitions.is_current(*kind)}
        if stale:
            newer = self._adopt_newer_limits(scan, [kind[:2] for kind in stale], locked)
            stale = {kind for kind in stale if kind[1] not in newer}
        if not stale:
            return claims
        moved = {
            claim.run_id for claim in claims if (claim.partition_key, claim.job, claim.queue, claim.tenant) in stale
        }
        self._sql.undo_claim(scan.connection, sorted(moved))
        for partition_key in {partition_key for partition_key, *_ in stale} | {""}:
            self._line_up(scan, partition_key)
        return [claim for claim in claims if claim.run_id not in moved]

    def _adopt_newer_limits(self, scan: _Scan, stale: Sequence[tuple[str, str]], locked: LockedKeys) -> Collection[str]:
        """Apply the limits of newer workers to these lanes and jobs, and return the jobs that have such limits.

        Raises:
            LimitsAdopted: The claim has not locked a key that now has a limit.
        """
        partitions = self._context.partitions
        newer = self._versions.superseded(scan.connection, scan.owner, scan.request.queue, {job for _, job in stale})
        for worker in newer.values():
            partitions.adopt(worker.limits)
        keys = {key for partition_key, job in stale if job in newer for key in parse_limit_keys(partition_key)}
        if any(partitions.rule(key) is not None for key in keys - locked.limiters.keys()):
            raise LimitsAdopted
        return newer.keys()

    def _count_starts(self, claims: Sequence[Claim], locked: LockedKeys) -> None:
        if claims and self._warm_at == math.inf:
            self._warm_at = time.monotonic() + WARM_UP_SECONDS
        delay = COLD_START if time.monotonic() < self._warm_at and not self._context.clock.is_virtual else 0
        for partition_key, count in Counter(claim.partition_key for claim in claims).items():
            for key in parse_limit_keys(partition_key):
                if key in locked.limiters:
                    locked.limiters[key].take(count, delay)

    def _schedule_next(self, scan: _Scan, locked: LockedKeys, capacity: Capacity) -> ClaimResult:
        """Return an empty result with the delay until another claim may succeed."""
        cursor = scan.queue.cursor
        tried_hot_partition = cursor.hot in scan.candidates and capacity.for_partition(cursor.hot) > 0
        if not cursor.finish_round(capacity.keys, tried_hot_partition=tried_hot_partition):
            return ClaimResult(claims=(), next_due=0.0)
        later = self._context.dialect.next_due(scan.connection, self._context.namespace, scan.request.queue)
        now = to_micros(locked.now)
        delays = [
            (at - now) / 1e6 for gate in locked.limiters.values() if (at := gate.available_at) and not gate.available
        ]
        # Only the next line-up finds the runs that have become due since the last one.
        delays += [delay for delay in (later.next_due, scan.line_up_in) if delay is not None]
        return replace(later, next_due=max(min(delays), 0.0) if delays else None)


def _run_of(
    queue: str, run_id: str, job: str, version: int, tenant: str, priority: int, payload: str | None
) -> Envelope:
    """What the limits of a run depend on."""
    return Envelope.model_construct(
        id=run_id,
        job=job,
        version=version,
        queue=queue,
        tenant=tenant or None,
        priority=priority,
        payload=read_json_column({"payload": payload}, "payload", object, []),
    )
