"""Run random operations on the store under test and on SQLite, and compare results.

The seed determines the sequence. No two runs become due in the same microsecond,
because their claim order would be unspecified.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from operator import attrgetter
from random import Random
from typing import Any, TypeAlias, cast

import pytest

from actorjobs._jobs.options.unique import Unique
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, Settlement
from actorjobs._model.run import Envelope, ErrorInfo, Outcome, RunFilter, RunState
from actorjobs._store.reports import RunPage, WorkerInfo
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock, VirtualClock
from actorjobs._worker.maintenance.rescue import lost_settlement
from actorjobs.errors import ActorJobsError
from tests.store.conformance.support import (
    EVERYTHING,
    NASTY,
    OpenStore,
    StoreFixtures,
    Travel,
    build_settlement,
    envelope,
    run_id,
    worker,
)
from tests.store.databases import opening

Openers: TypeAlias = tuple[OpenStore, OpenStore]

JOBS = ("suite:one", "suite:two", "suite:three")
QUEUES = ("fast", "slow")
TENANTS = (None, "acme", "other")
OWNERS = ("worker-1", "worker-2", "worker-3")
UNIQUE = [
    Unique(while_=while_, on_conflict=on_conflict).to_json()
    for while_ in ("active", "queued")
    for on_conflict in ("return", "raise", "replace")
]
FINAL_OUTCOMES = [outcome for outcome in Outcome if outcome is not Outcome.RUNNING]
SHOWN_STEPS = 25


@dataclass(frozen=True)
class Call:
    """A call of a store method, such as `runs.get`."""

    name: str
    arguments: tuple[Any, ...] = ()
    options: Mapping[str, Any] | None = None

    async def apply(self, store: Store) -> Any:
        """Call the method and return its result or the `ActorJobsError` that it raised."""
        method = attrgetter(self.name)(store)
        try:
            result = await method(*self.arguments, **(self.options or {}))
        except ActorJobsError as error:
            return error
        return result

    def __str__(self) -> str:
        options = [f"{name}={value!r}" for name, value in (self.options or {}).items()]
        return f"{self.name}({', '.join([*map(repr, self.arguments), *options])})"


def call(name: str, *arguments: Any, **options: Any) -> Call:
    return Call(name, arguments, options)


def comparable(result: Any) -> Any:
    """Normalize the parts of a result that may differ between equivalent stores."""
    match result:
        case Exception():
            return (type(result).__name__, str(result))
        case Envelope():
            return result.model_copy(update={"id": "new"})
        case ClaimResult(next_due=float(seconds)):
            return comparable(replace(result, next_due=None)), round(seconds, 5)
        case ClaimResult() | RunPage():
            return [comparable(getattr(result, name)) for name in result.__dataclass_fields__]
        case str():
            return result
        case Sequence():
            return [comparable(item) for item in result]  # pyright: ignore[reportUnknownVariableType]
        case _:
            return result


class StoreMachine:
    """A generator of random calls that compares their results on pairs of stores."""

    def __init__(self, *, pairs: Sequence[tuple[Store, Store]], clock: VirtualClock, seed: int) -> None:
        self._pairs = pairs
        self._clock = clock
        self._random = Random(seed)
        self._seed = seed
        self._log: list[str] = []
        self._envelopes: list[Envelope] = []
        self._claims: list[Claim] = []
        self._settled: list[Settlement] = []
        self._lost: list[Claim] = []
        self._workers: list[WorkerInfo] = []
        self._cursor: str | None = None
        self._microseconds = 0
        self._weights: dict[Callable[[], Call], int] = {
            self._insert: 12,
            self._insert_again: 2,
            self._insert_unique: 10,
            self._insert_all: 2,
            self._claim_due: 20,
            self._settle: 20,
            self._rescue: 3,
            self._save: 4,
            self._manage_workers: 10,
            self._sweep: 4,
            self._manage_queues: 6,
            self._manage: 10,
            self._read: 10,
            self._list: 6,
        }

    async def work(self, steps: int) -> None:
        """Make `steps` random calls, then compare the final state."""
        for _ in range(steps):
            generate = self._random.choices(list(self._weights), list(self._weights.values()))[0]
            operation = generate()
            result = await self._compare(self._random.choice([*self._pairs, *self._pairs[:2]]), operation)
            if operation.name == "attempts.lost":
                self._lost += result
            else:
                self._remember(result)
            pause = self._random.choice([0.001, 0.01, 0.7, 3, 11])
            await self._clock.advance(pause + self._random.randrange(99) / 1000)
        for pair in self._pairs:
            await self._compare_all(pair)

    async def _compare_all(self, pair: tuple[Store, Store]) -> None:
        for name in ("queues.list", "workers.list"):
            await self._compare(pair, call(name))
        await self._compare(pair, call("runs.count_by_state", EVERYTHING))
        await self._compare(pair, call("runs.list", EVERYTHING, limit=1000, cursor=None))
        for item in self._envelopes:
            for name in ("runs.get", "runs.attempts", "runs.history"):
                await self._compare(pair, call(name, item.id))

    async def _compare(self, pair: tuple[Store, Store], operation: Call) -> Any:
        self._log.append(f"{self._clock.now():%H:%M:%S.%f} {operation}")
        results = [await operation.apply(store) for store in pair]
        if operation.name == "attempts.running":  # The order is unspecified.
            results = [sorted(result, key=lambda item: item.run_id) for result in results]
        expected, actual = map(comparable, results)
        steps = "\n".join(self._log[-SHOWN_STEPS:])
        assert expected == actual, f"seed {self._seed}, step {len(self._log)}: the results differ after\n{steps}"
        return results[0]

    def _remember(self, result: Any) -> None:
        items = cast("Sequence[object]", result if isinstance(result, list | tuple) else [result])
        for item in items:
            match item:
                case ClaimResult():
                    self._claims += item.claims
                case Claim():
                    self._claims.append(item)
                case WorkerInfo():
                    self._workers = [*self._workers[-7:], item]
                case RunPage():
                    self._cursor = item.cursor or self._cursor
                case Envelope():
                    self._envelopes.append(item)
                case _:
                    pass

    # Call generators

    def _pick_id(self) -> str:
        ids = [item.id for item in self._envelopes[-12:]] + [claim.run_id for claim in self._claims[-6:]]
        return self._random.choice([*ids, run_id()])

    def _delay(self, seconds: float) -> float:
        """Return a distinct delay of slightly more than `seconds`."""
        self._microseconds += 1
        return seconds + self._microseconds / 1_000_000

    def _new_envelope(self, *, is_first: bool) -> Envelope:
        random = self._random
        item = envelope(
            job=random.choice(JOBS),
            queue=random.choice(QUEUES),
            tenant=random.choice(TENANTS),
            payload=random.choice([{"n": random.randrange(3)}, NASTY, None, [2**63 - 1]]),
            priority=random.choice([0, 4, 4, 9]),
            delay=self._delay(random.choice([0.5, 3, 20])) if not is_first or random.random() < 0.3 else None,
            expires_in=random.choice([None, None, None, None, None, None, 0.0, 2.0, 60.0]),
            max_attempts=random.choice([1, 2, 5]),
            retention=random.choice([None, None, 5.0]),
            idempotency_key=random.choice([None, None, "a", "b"]),
            tags=random.choice([(), ("red",), ("red", "blue")]),
        )
        self._envelopes.append(item)
        return item

    def _group(self) -> list[Envelope]:
        return [self._new_envelope(is_first=number == 0) for number in range(self._random.choice([0, 1, 1, 2, 5]))]

    def _insert(self) -> Call:
        return call("dispatches.insert", self._group())

    def _insert_again(self) -> Call:
        return call("dispatches.insert", [self._random.choice(self._envelopes)] if self._envelopes else [])

    def _insert_unique(self) -> Call:
        """Insert a run whose unique key is likely to conflict."""
        same = {"job": JOBS[0], "tenant": None, "payload": None, "idempotency_key": None}
        unique = self._random.choice(UNIQUE)
        return call(
            "dispatches.insert", [self._new_envelope(is_first=True).model_copy(update=same | {"unique": unique})]
        )

    def _insert_all(self) -> Call:
        return call("dispatches.insert_all", self._group())

    def _claim_due(self) -> Call:
        random = self._random
        requests = [
            ClaimRequest(
                queue=queue,
                jobs=dict.fromkeys(random.sample(JOBS, random.choice([1, 2, 3, 3, 3])), 1),
                limit=random.choice([0, 1, 2, 3, 5, 50]),
                poison_candidates=random.random() < 0.2,
            )
            for queue in random.sample(QUEUES, random.randint(1, 2))
        ]
        return call("attempts.claim_due", requests, random.choice(OWNERS))

    def _settle(self) -> Call:
        random = self._random
        if not self._claims or random.random() < 0.1:
            return call("attempts.settle", self._settled[-1:])
        claims = random.sample(self._claims, min(len(self._claims), random.choice([1, 1, 2, 4])))
        if random.random() < 0.8:
            self._claims = [claim for claim in self._claims if claim not in claims]
        settlements = [self._settlement(claim, is_first=number == 0) for number, claim in enumerate(claims)]
        self._settled += settlements
        return call("attempts.settle", settlements)

    def _settlement(self, claim: Claim, *, is_first: bool) -> Settlement:
        random = self._random
        delayed = [Outcome.SUCCEEDED, Outcome.FAILED, Outcome.TIMED_OUT, Outcome.SNOOZED, Outcome.CANCELED]
        outcome = random.choice([*FINAL_OUTCOMES, Outcome.LOST, Outcome.LOST] if is_first else delayed)
        if random.random() < 0.1:
            newer = replace(claim, attempt=claim.attempt + 1)
            stolen = replace(claim, owner="stranger")
            claim = random.choice([newer, stolen, replace(claim, run_id=run_id())])
        return build_settlement(
            claim,
            outcome,
            delay=self._delay(random.choice([0, 1, 8])),
            permanent=random.random() < 0.2,
            result=random.choice([None, "1", '{"text":"🦆"}']) if outcome is Outcome.SUCCEEDED else None,
            error=ErrorInfo(name="E", message=NASTY) if outcome is not Outcome.SUCCEEDED else None,
            actor=random.choice([None, "pool[1]"]),
            started_after=random.choice([0.0, 0.0005]),
        )

    def _rescue(self) -> Call:
        if not self._lost:
            return call("attempts.lost", self._random.choice([1, 3, 100]))
        lost = self._lost.pop()
        return call("attempts.settle", [lost_settlement(lost, counts=self._random.random() < 0.8)])

    def _save(self) -> Call:
        if not self._claims:
            return call("attempts.running", self._random.choice(OWNERS))
        fence = self._random.choice(self._claims).fence
        return call(
            "attempts.save_progress_updates", [(fence, self._random.choice(["progress", "checkpoint"]), '{"page":7}')]
        )

    def _manage_workers(self) -> Call:
        owner = self._random.choice(OWNERS)
        fresh = f"worker-{run_id()}"
        return self._random.choice(
            [
                call("workers.register", worker(fresh)),
                call("workers.heartbeat", owner),
                call("workers.unregister", owner),
                call("workers.set_blocking_run", owner, self._pick_id()),
                call("workers.list"),
                call("workers.declare_dead", self._random.sample(self._workers, min(2, len(self._workers)))),
                call("attempts.lost", self._random.choice([1, 3, 100])),
                call("queues.poll", owner, QUEUES),
                call("attempts.running", owner),
            ]
        )

    def _sweep(self) -> Call:
        keep = {state: self._random.choice([None, 10.0, 100.0]) for state in RunState}
        limit = self._random.choice([1, 3, 100])
        return self._random.choice([call("expirations.expire", limit), call("retention.purge", keep, limit)])

    def _manage_queues(self) -> Call:
        queue = self._random.choice(QUEUES)
        random = self._random
        return random.choice(
            [
                call("queues.list"),
                call("queues.declare", random.sample([*QUEUES, "idle"], 2)),
                call("queues.set", queue, is_paused=True, reason=NASTY),
                *[call("queues.set", queue, is_paused=False)] * 5,
                call("queues.set", queue, concurrency=random.randint(1, 9)),
            ]
        )

    def _manage(self) -> Call:
        id = self._pick_id()
        random = self._random
        due = self._clock.now() + timedelta(seconds=self._delay(random.choice([-100, 1, 20])))
        ids = list(dict.fromkeys(self._pick_id() for _ in range(3)))
        return random.choice(
            [
                call(
                    "cancellations.cancel_many",
                    [id],
                    random.choice([None, NASTY]),
                    random.choice([None, "ann"]),
                    single=True,
                ),
                call("cancellations.cancel_many", [id], "stop", None, single=True),
                call("retries.reopen_many", [id], random.choice([None, "fixed"]), "ann", single=True),
                call("retries.reopen_many", [id], None, None, single=True),
                call("reschedules.reschedule_many", [id], due, None, single=True),
                call("deletions.delete_many", [id], single=True),
                call("cancellations.cancel_many", ids, "stop", "ann"),
                call("retries.reopen_many", ids, None, "ann"),
            ]
        )

    def _read(self) -> Call:
        ids = [self._pick_id() for _ in range(4)]
        read = call("runs." + self._random.choice(["get", "envelope", "attempts", "history"]), ids[0])
        return self._random.choice([read, read, call("runs.states", ids)])

    def _list(self) -> Call:
        random = self._random
        before = self._clock.now() - timedelta(seconds=20)
        where = random.choice(
            [
                RunFilter(),
                RunFilter(state=tuple(random.sample(list(RunState), 3))),
                RunFilter(job=JOBS[0], queue=QUEUES[0]),
                RunFilter(tenant="acme"),
                RunFilter(tag="red"),
                RunFilter(search="100%"),
                RunFilter(since=before),
                RunFilter(until=before),
            ]
        )
        if random.random() < 0.3:
            return call("runs.count_by_state", where)
        return call("runs.list", where, limit=random.choice([1, 3, 100]), cursor=random.choice([None, self._cursor]))


class Matching(StoreFixtures):
    """A comparison with SQLite, which is itself checked in `tests/store/state_machine.py`."""

    @pytest.fixture
    async def openers(self, sqlite_url: str, open_store: OpenStore) -> AsyncGenerator[Openers]:
        """Yield store factories for SQLite and for the database under test."""
        async with opening(sqlite_url) as open_reference:
            yield open_reference, open_store

    @pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(1, 6))])
    async def test_random_operations_match_sqlite(
        self, openers: Openers, namespace: str, clock: Clock, travel: Travel, seed: int
    ) -> None:
        """Two stores share a namespace, and a third uses a different namespace."""
        pairs = await self._pairs(openers, namespace, clock, travel)
        assert isinstance(clock, VirtualClock)
        await StoreMachine(pairs=pairs, clock=clock, seed=seed).work(150)

    async def _pairs(self, openers: Openers, namespace: str, clock: Clock, travel: Travel) -> list[tuple[Store, Store]]:
        pairs: list[tuple[Store, Store]] = []
        for name in (namespace, namespace, f"not-{namespace}"):
            reference, store = [await open_store(name, clock) for open_store in openers]
            pairs.append((reference, store))
        for owner in OWNERS:
            for store in pairs[0]:
                await store.workers.register(worker(owner))
        await travel(1)
        return pairs
