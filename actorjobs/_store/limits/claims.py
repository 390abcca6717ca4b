"""Claims runs from lanes, within the limits of their keys and with fair shares.

A key has a row that every claim of a run with this key locks, so claims of one key come one after the other. How many
runs of a key work is counted in the runs themselves. So nothing has to be given back when an attempt ends or its worker
dies, and no slot can be lost.

A process that stands still may keep keys locked. Others wait a second for it, once. From then on they skip these keys
while they are locked. They do not skip at once: that would give up priorities and fair shares whenever two claims meet.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from heapq import heapify, heappop, heappush, nsmallest
from itertools import groupby
from typing import Any, TypeAlias

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from actorjobs._jobs.options.limits import Rule
from actorjobs._jobs.partitions import SEPARATOR, keys_in, share_of
from actorjobs._model.claims import Claim, ClaimedBatch, ClaimRequest, Settlement
from actorjobs._model.run import Envelope, Outcome
from actorjobs._store.context import StoreCore
from actorjobs._store.limits.limiter import Gate
from actorjobs._store.limits.statements import LaneSql
from actorjobs._store.schema.columns import EPOCH, to_micros
from actorjobs._store.sql.database import RestartTransaction
from actorjobs._store.sql.rows import json_in
from actorjobs._store.sql.scan_cursor import SLACK, WHOLE_EVERY_SECONDS

LINED_UP_AT_ONCE = 2000
LINE_UP_SECONDS = 0.1
"""While there is work, claims look this often for runs that have become due. It takes a tenth of the time at most:
after the first limit of a queue, all its runs have to be lined up."""
MOST_LANES = 1000
FEW_LANES = 4
"""A claim takes several runs from the first 4 lanes, and one from each other lane."""
MOST_SHARES = 10_000
MANY = 20
WARM_UP_SECONDS, COLD_START = 0.5, 100_000
"""In the first half second of a process, a handler may begin up to 100,000 microseconds after its run was claimed."""
_CLOSED = Rule(is_paused=True)

Gates: TypeAlias = Mapping[str, Gate]
Where: TypeAlias = Mapping[str, Any]
Found: TypeAlias = dict[str, list[str]]
"""For each lane the ids of its first runs."""


class KeysMissing(Exception):
    """Some keys of limits have no row yet. Another transaction adds them, then the claim is tried again with what it
    has `found`. If claims added keys themselves, two of them could wait for each other."""

    def __init__(self, keys: Collection[str]) -> None:
        super().__init__(keys)
        self.keys = keys
        self.found: Found = {}


class KeysHeld(RestartTransaction):
    """Another transaction keeps some keys of limits locked. Begin the transaction again: it will skip them."""


@dataclass(slots=True)
class _Queue:
    """What this process remembers of a queue between two claims."""

    line_up_at: float = 0.0
    fruitless: int = 0
    """How many claims in a row found nothing. Each looks at twice as many lanes as the one before."""
    reached: str = ""
    """Where the last claim stopped, if there were too many lanes for it. The next one goes on from there."""
    found_at: str = ""
    """Where the last claim stopped that found runs. If claims come back to this lane and find none, none can start."""
    has_wrapped: bool = False
    """Whether claims have begun again with the first lane since then."""
    hot: str = ""
    """The lane that the last claim took most runs from. The next one begins after these: see `ScanCursor`."""
    since: datetime = EPOCH
    hot_until: float = 0.0
    turn: float = 0.0
    turns: dict[str, float] = field(default_factory=dict[str, float])
    """How many runs of each share were claimed, divided by its weight. A new share begins with `turn`, not with 0, so
    that it does not hold up the others."""


class LaneClaims:
    """Claims due runs of queues that have limits or fair shares."""

    def __init__(self, core: StoreCore) -> None:
        self._core = core
        self._sql = LaneSql(core.dialect.words, core.clock)
        self._warm_at = math.inf
        self._queues = defaultdict[str, _Queue](_Queue)
        self._held = set[str]()
        """Keys that this process has waited for in vain, and has not locked since."""

    async def claim_due(self, request: ClaimRequest, owner: str) -> ClaimedBatch:
        found: Found = {}
        while True:
            try:
                claim = partial(self.claim, request=request, owner=owner, found=found)
                return await self._core.database.write(claim, only="text")
            except KeysMissing as missing:
                await self._core.database.write(partial(self.add_keys, keys=missing.keys), only="one write")
                found = missing.found
            except KeysHeld:
                found = {}

    def claim(self, connection: Connection, request: ClaimRequest, owner: str, found: Found) -> ClaimedBatch:
        """Do what `Dialect.claim_due` does. `KeysMissing` if a limit is used for the first time: add these keys, and
        call this again with what was `found`. `KeysHeld`."""
        core, known = self._core, self._queues[request.queue]
        where = self._sql.where(core.namespace, request)
        find = self._poisoned if request.poison_candidates else self._found
        if time.monotonic() >= known.hot_until:
            known.hot = ""
        found = found or find(connection, request, where)
        has_lined_up, rest = False, known.line_up_at - time.monotonic()
        if not found or rest <= 0 or core.clock.is_virtual:
            began, rest = time.monotonic(), math.inf
            has_lined_up = self._line_up(connection, request, where)
            took = time.monotonic() - began
            known.line_up_at = began + took + max(LINE_UP_SECONDS, 9 * took)
            if has_lined_up:
                found = find(connection, request, where)
        if not found and not core.lanes.governs(request.queue):
            return ClaimedBatch(claims=())  # `claim_due` without lanes tells the rest
        try:
            gates, now = self._gates(connection, {key for lane in found for key in keys_in(lane)})
        except KeysMissing as missing:
            missing.found = {} if has_lined_up else found  # that is undone now
            raise
        room = {key: gate.room for key, gate in gates.items()}
        free = {lane: most for lane in found if (most := min([request.limit, *_rooms(lane, room)])) > 0}
        if len(free) == 1 and not request.poison_candidates:
            [(lane, most)] = free.items()
            since = known.since if lane == known.hot else EPOCH
            claims = self._sql.claim_first(connection, where, lane, most, since, owner, now)
        else:
            picked = self._picked(connection, request, where, found, free, room)
            order = {run_id: index for index, run_id in enumerate(picked)}
            claims = sorted(self._sql.claim(connection, picked, owner, now), key=lambda claim: order[claim.run_id])
        fitting = self._fitting(connection, request, where, claims)
        self._note_starts(connection, fitting, gates, now)
        if claims and not fitting:
            return ClaimedBatch(claims=(), next_due=0.0)
        if fitting:
            known.fruitless, known.found_at, known.has_wrapped = 0, known.reached, False
        else:
            known.fruitless = min(known.fruitless + 1, 10)
        if fitting or request.poison_candidates:
            return ClaimedBatch(claims=fitting, next_due=0.0 if fitting else None)
        later = self._later(connection, request.queue, gates, now, is_hot=known.hot in free)
        if rest < math.inf:  # what has become due since runs were lined up is found by the next claim
            return replace(later, next_due=rest if later.next_due is None else min(rest, later.next_due))
        return later

    def _fitting(
        self, connection: Connection, request: ClaimRequest, where: Where, claims: Sequence[Claim]
    ) -> Sequence[Claim]:
        """The claims whose lanes still fit. If limits have changed, the other runs go back into the right lanes."""
        kinds = {(one.lane, one.job, one.queue, one.tenant) for one in claims}
        old = {kind for kind in kinds if not self._core.lanes.fits(*kind)}
        if not old:
            return claims
        moved = {one.run_id for one in claims if (one.lane, one.job, one.queue, one.tenant) in old}
        self._sql.give_back(connection, sorted(moved))
        for lane in {lane for lane, *_ in old} | {""}:
            self._line_up(connection, request, where, lane)
        return [one for one in claims if one.run_id not in moved]

    def _later(self, connection: Connection, queue: str, gates: Gates, now: datetime, *, is_hot: bool) -> ClaimedBatch:
        """When to claim again after a claim that found nothing. `is_hot`: the search began behind the first run."""
        known, room = self._queues[queue], {key: gate.room for key, gate in gates.items()}
        known.reached = _past(known.reached, room)
        is_round = not known.reached or (known.has_wrapped and known.reached >= known.found_at)
        if not is_round or is_hot:  # there may be runs that were not looked at
            known.hot = ""
            return ClaimedBatch(claims=(), next_due=0.0)
        known.found_at, known.has_wrapped = known.reached, False
        later = self._core.dialect.later(connection, self._core.namespace, queue)
        opening = [(at - to_micros(now)) / 1e6 for gate in gates.values() if (at := gate.opens_at) and not gate.room]
        dues = [*opening, *(() if later.next_due is None else (later.next_due,))]
        return replace(later, next_due=max(min(dues), 0.0) if dues else None)

    # --- finding runs ------------------------------------------------------------------------------------------------

    def _line_up(self, connection: Connection, request: ClaimRequest, where: Where, old: str = "") -> bool:
        """Move due runs from the lane `old` into the lanes of their limits. Returns whether there were any."""
        lanes = self._core.lanes
        if not (old or lanes.governs(request.queue)):
            limited = {job: version for job, version in request.jobs.items() if lanes.is_limited(job)}
            if not limited:
                return False
            where = self._sql.where(self._core.namespace, replace(request, jobs=limited))
        rows = self._sql.within(connection, where, old, LINED_UP_AT_ONCE)
        placed: list[tuple[str, str]] = []
        known: dict[Any, str] = {}
        """The lanes of runs whose payloads say nothing of their limits."""
        for run_id, job, version, tenant, priority, payload, has_steps in rows:
            kind = run_id if lanes.reads_payload(job, request.queue) else (job, tenant, priority, has_steps)
            if kind not in known:
                # Decrypted here rather than on fetch, because most payloads are never read.
                plaintext = self._core.cipher.decrypt(run_id, payload)
                run = _run_of(request.queue, run_id, job, version, tenant, priority, plaintext)
                known[kind] = lanes.lane(run, is_strict=False, is_awake=bool(has_steps))
            placed.append((known[kind], run_id))
        placed.sort()
        for lane, group in groupby(placed, key=lambda one: one[0]):
            self._sql.place(connection, [run_id for _, run_id in group], lane)
        return bool(rows)

    def _found(self, connection: Connection, request: ClaimRequest, where: Where) -> Found:
        """Lanes with the first run of each. If there are too many, the next claim goes on after them, with those of the
        same priority."""
        known = self._queues[request.queue]
        most = min((request.limit + 10) << known.fruitless, MOST_LANES)
        parts, start = [("", _end("9"))], ""
        if known.reached:
            band = known.reached[0]
            start, end = _end(chr(ord(band) - 1)), _end(band)
            parts = [("", start), (known.reached, end), (start, known.reached + "\x01"), (end, _end("9"))]
        if known.hot:
            parts = [part for one in parts for part in _without(known.hot, *one)]
        found: dict[str, str] = {}
        for after, before in parts:
            if len(found) < most:
                known.has_wrapped |= start <= after < known.reached
                found |= self._sql.lanes(connection, where, after, before, most - len(found))
        known.reached = next(reversed(found)) if len(found) >= most else ""
        hot: Found = {known.hot: [""]} if known.hot else {}  # read when it is needed
        return hot | {lane: [run_id] for lane, run_id in found.items()}

    def _poisoned(self, connection: Connection, _request: ClaimRequest, where: Where) -> Found:
        return self._sql.poisoned(connection, where, MOST_LANES)

    # --- choosing ----------------------------------------------------------------------------------------------------

    def _gates(self, connection: Connection, keys: Iterable[str]) -> tuple[dict[str, Gate], datetime]:
        """The keys that have limits, locked, with the number of runs that work, and the time. Those that were skipped
        let nothing through."""
        rules = {key: rule for key in keys if (rule := self._core.lanes.rule(key)) is not None}
        if not rules:
            return {}, self._core.now(connection)
        namespace, held = self._core.namespace, self._held.intersection(rules)
        try:
            states = self._sql.keys(connection, namespace, rules.keys() - held, "wait")
        except DBAPIError as error:
            errors = self._core.backend.errors
            if errors.code(error) not in errors.brief_lock_timeout:
                raise
            self._held.update(rules)  # the error does not say which it was
            raise KeysHeld from None
        if held:
            states |= self._sql.keys(connection, namespace, held, "skip")
            skipped = self._sql.keys(connection, namespace, held.difference(states), None)
            self._held -= held.difference(skipped)
            states |= skipped
            rules |= dict.fromkeys(skipped, _CLOSED)
        if len(states) < len(rules):
            raise KeysMissing(rules.keys() - states.keys())
        working, now = self._sql.working(connection, namespace)
        gates = {key: Gate.load(rule, states[key]) for key, rule in rules.items()}
        for key, gate in gates.items():
            gate.running, gate.now = working[key], to_micros(now)
        return gates, now

    def add_keys(self, connection: Connection, keys: Collection[str]) -> None:
        self._sql.add_keys(connection, self._core.namespace, sorted(keys), self._core.now(connection))

    def _picked(
        self,
        connection: Connection,
        request: ClaimRequest,
        where: Where,
        found: Found,
        free: Mapping[str, int],
        room: dict[str, int],
    ) -> list[str]:
        """The runs to claim from the lanes that are free: of the highest priority first, then of the share that was
        served least, then the oldest. Without `fair_by` there is one share."""
        known, lanes = self._queues[request.queue], self._core.lanes
        turns = {share: max(known.turns.get(share, 0.0), known.turn) for share in set(map(share_of, free))}
        if not request.poison_candidates:
            firsts = ((lane[0], turns[share_of(lane)], found[lane][0], lane) for lane in free)
            for *_, lane in nsmallest(FEW_LANES, firsts):
                if free[lane] > 1 or lane == known.hot:
                    since = known.since if lane == known.hot else EPOCH
                    found[lane] = self._sql.first(connection, where, lane, free[lane], since)
        shares: dict[str, list[tuple[str, str, str]]] = {share: [] for share in turns}
        for lane in free:
            shares[share_of(lane)] += [(lane[0], run_id, lane) for run_id in found[lane]]
        for waiting in shares.values():
            waiting.sort(reverse=True)
        heap = [(waiting[-1][0], turns[share], share) for share, waiting in shares.items() if waiting]
        heapify(heap)
        picked: list[str] = []
        while heap and len(picked) < request.limit:
            _, turn, share = heappop(heap)
            _, run_id, lane = shares[share].pop()
            keys = [key for key in keys_in(lane) if key in room]
            if run_id and all(room[key] > 0 for key in keys):
                picked.append(run_id)
                for key in keys:
                    room[key] -= 1
                known.turn, turn = turn, turn + 1 / lanes.weight(request.queue, share)
                known.turns[share] = turn
            if shares[share]:
                heappush(heap, (shares[share][-1][0], turn, share))
        if len(known.turns) > MOST_SHARES:
            known.turns = {share: turn for share, turn in known.turns.items() if turn > known.turn}
        return picked

    # --- claiming ----------------------------------------------------------------------------------------------------

    def claim_alone(self, connection: Connection, run_id: str, owner: str, now: datetime) -> None:
        """Claim this run whatever its limits, to see whether that works."""
        self._sql.claim(connection, [run_id], owner, now)

    def _note_starts(self, connection: Connection, claims: Sequence[Claim], gates: Gates, now: datetime) -> None:
        counts = Counter(claim.lane for claim in claims)
        if claims and self._warm_at == math.inf:
            self._warm_at = time.monotonic() + WARM_UP_SECONDS
        later = COLD_START if time.monotonic() < self._warm_at and not self._core.clock.is_virtual else 0
        for lane, count in counts.items():
            for key in keys_in(lane):
                if key in gates:
                    gates[key].take(count, later)
        self._save(connection, gates, now)
        self._remember(claims, counts)

    def _remember(self, claims: Sequence[Claim], counts: Counter[str]) -> None:
        """Note the lane that has most of these runs, if it has many: the next claim looks there first."""
        [(lane, count)] = counts.most_common(1) or [("", 0)]
        if count >= MANY:
            known = self._queues[claims[0].queue]
            if known.hot != lane:
                known.hot, known.hot_until = lane, time.monotonic() + WHOLE_EVERY_SECONDS
            known.since = max(claim.available_at for claim in claims if claim.lane == lane) - SLACK

    def _save(self, connection: Connection, gates: Gates, now: datetime) -> None:
        """Write the states that have changed."""
        for key, gate in sorted(gates.items()):
            if gate.is_changed:
                self._sql.save(connection, self._core.namespace, key, gate.dump(), now)

    # --- after attempts ----------------------------------------------------------------------------------------------

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        """Return the settlements that a circuit breaker has to count."""
        if not self._core.lanes.has_any:
            return []
        breaking = set(filter(self.has_breaker, {one.claim.lane for one in settlements}))
        return [one for one in settlements if one.claim.lane in breaking]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        self.note(connection, settled)
        return ()

    def has_breaker(self, lane: str) -> bool:
        return any(map(self._breaks, keys_in(lane)))

    def _breaks(self, key: str) -> bool:
        rule = self._core.lanes.rule(key)
        return rule is not None and rule.breaker is not None

    def note(self, connection: Connection, ended: Sequence[Settlement]) -> None:
        """Tell breakers how these attempts have ended, except those whose keys are skipped. `KeysHeld`."""
        told = [one for one in ended if one.outcome in _TELLING]
        keys = {key for one in told for key in keys_in(one.claim.lane) if self._breaks(key)}
        try:
            gates, now = self._gates(connection, keys)
        except KeysMissing:
            return  # nobody has claimed such a run for a month
        for one in told:
            for key in keys.intersection(keys_in(one.claim.lane)):
                gates[key].note(to_micros(one.claim.claimed_at), has_failed=one.outcome is not Outcome.SUCCEEDED)
        self._save(connection, gates, now)


_TELLING = (Outcome.SUCCEEDED, Outcome.FAILED, Outcome.TIMED_OUT)


def _end(band: str) -> str:
    """What comes after all lanes of a priority, whose first character this is."""
    return band + "\U0010ffff"


def _rooms(lane: str, room: Mapping[str, int]) -> list[int]:
    """How many runs each limit of a lane lets through."""
    return [room[key] for key in keys_in(lane) if key in room]


def _past(lane: str, room: Mapping[str, int]) -> str:
    """The lane after which the search goes on. If a key of this lane is full, the search skips all lanes that begin
    with the same keys, up to and including the full one."""
    parts = lane.split(SEPARATOR)
    for index, key in enumerate(parts[1:], 2):
        if room.get(key, 1) == 0:
            return SEPARATOR.join(parts[:index]) + " "
    return lane


def _without(lane: str, after: str, before: str) -> list[tuple[str, str]]:
    """The lanes between these two in parts, without this one."""
    return [(after, lane), (lane, before)] if after < lane < before else [(after, before)]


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
        payload=json_in({"payload": payload}, "payload", object, []),
    )
