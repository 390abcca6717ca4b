"""Random work, done by the store under test and by one on SQLite: every answer must be the same.

A sequence is fixed by its seed. No two runs of a sequence fall due in the same microsecond, since nothing says which of
them goes first.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from operator import attrgetter
from random import Random
from typing import Any, TypeAlias, cast

import pytest

from actorjobs._jobs import Unique
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, Settlement
from actorjobs._model.run import Envelope, ErrorInfo, Outcome, RunFilter, RunState
from actorjobs._store import Store
from actorjobs._store.records import RunPage, WorkerInfo
from actorjobs._support.clock import Clock, VirtualClock
from actorjobs._worker.maintenance.rescue import lost_settlement
from tests.store.conformance.support import (
    EVERYTHING,
    NASTY,
    OpenStore,
    StoreSetting,
    Travel,
    ending,
    envelope,
    run_id,
    worker,
)
from tests.store.databases import opening

Openers: TypeAlias = tuple[OpenStore, OpenStore]

JOBS, QUEUES, TENANTS = ("suite:one", "suite:two", "suite:three"), ("fast", "slow"), (None, "acme", "other")
OWNERS = ("worker-1", "worker-2", "worker-3")
UNIQUE = [
    Unique(while_=while_, on_conflict=on_conflict).to_json()
    for while_ in ("active", "queued")
    for on_conflict in ("return", "raise", "replace")
]
ENDED = [outcome for outcome in Outcome if outcome is not Outcome.RUNNING]
SHOWN_STEPS = 25


@dataclass(frozen=True)
class Verb:
    """One call of a store, such as `runs.get`."""

    name: str
    arguments: tuple[Any, ...] = ()
    options: Mapping[str, Any] | None = None

    async def on(self, store: Store) -> Any:
        """The answer, in a form that can be compared; an error is an answer too."""
        call = attrgetter(self.name)(store)
        try:
            answer = await call(*self.arguments, **(self.options or {}))
        except Exception as error:
            return error
        return answer

    def __str__(self) -> str:
        options = [f"{name}={value!r}" for name, value in (self.options or {}).items()]
        return f"{self.name}({', '.join([*map(repr, self.arguments), *options])})"


def verb(name: str, *arguments: Any, **options: Any) -> Verb:
    return Verb(name, arguments, options)


def comparable(answer: Any) -> Any:
    """The answer without what may differ between two stores that do the same."""
    match answer:
        case Exception():
            return (type(answer).__name__, str(answer))
        case Envelope():
            return answer.model_copy(update={"id": "new"})
        case ClaimResult(next_due=float(seconds)):
            return comparable(replace(answer, next_due=None)), round(seconds, 5)
        case ClaimResult() | RunPage():
            return [comparable(getattr(answer, name)) for name in answer.__dataclass_fields__]
        case str():
            return answer
        case Sequence():
            return [comparable(item) for item in answer]  # pyright: ignore[reportUnknownVariableType]
        case _:
            return answer


class StoreMachine:
    """Thinks of something to do, has it done by each pair of stores' one and other, and holds the answers together."""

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
        self._thoughts: dict[Callable[[], Verb], int] = {
            self._insert: 12,
            self._insert_again: 2,
            self._insert_unique: 10,
            self._insert_all: 2,
            self._claim_due: 20,
            self._settle: 20,
            self._rescue: 3,
            self._save: 4,
            self._look_after_workers: 10,
            self._sweep: 4,
            self._look_after_queues: 6,
            self._manage: 10,
            self._read: 10,
            self._list: 6,
        }

    async def work(self, steps: int) -> None:
        """Do so many things, then compare everything that is left."""
        for _ in range(steps):
            think = self._random.choices(list(self._thoughts), list(self._thoughts.values()))[0]
            what = think()
            answer = await self._do(self._random.choice([*self._pairs, *self._pairs[:2]]), what)
            if what.name == "attempts.lost":
                self._lost += answer
            else:
                self._learn(answer)
            pause = self._random.choice([0.001, 0.01, 0.7, 3, 11])
            await self._clock.advance(pause + self._random.randrange(99) / 1000)
        for pair in self._pairs:
            await self._compare_all(pair)

    async def _compare_all(self, pair: tuple[Store, Store]) -> None:
        for name in ("queues.list", "workers.list"):
            await self._do(pair, verb(name))
        await self._do(pair, verb("runs.count_by_state", EVERYTHING))
        await self._do(pair, verb("runs.list", EVERYTHING, limit=1000, cursor=None))
        for one in self._envelopes:
            for name in ("runs.get", "runs.attempts", "runs.history"):
                await self._do(pair, verb(name, one.id))

    async def _do(self, pair: tuple[Store, Store], what: Verb) -> Any:
        self._log.append(f"{self._clock.now():%H:%M:%S.%f} {what}")
        answers = [await what.on(store) for store in pair]
        if what.name == "attempts.running":  # in any order
            answers = [sorted(answer, key=lambda one: one.run_id) for answer in answers]
        ours, theirs = map(comparable, answers)
        steps = "\n".join(self._log[-SHOWN_STEPS:])
        assert ours == theirs, f"seed {self._seed}, step {len(self._log)}: the answers differ after\n{steps}"
        return answers[0]

    def _learn(self, answer: Any) -> None:
        items = cast("Sequence[object]", answer if isinstance(answer, list | tuple) else [answer])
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

    # what to do

    def _some_id(self) -> str:
        ids = [one.id for one in self._envelopes[-12:]] + [claim.run_id for claim in self._claims[-6:]]
        return self._random.choice([*ids, run_id()])

    def _delay(self, seconds: float) -> float:
        """About so many seconds, and never twice the same."""
        self._microseconds += 1
        return seconds + self._microseconds / 1_000_000

    def _new(self, *, is_first: bool) -> Envelope:
        random = self._random
        one = envelope(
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
        self._envelopes.append(one)
        return one

    def _group(self) -> list[Envelope]:
        return [self._new(is_first=number == 0) for number in range(self._random.choice([0, 1, 1, 2, 5]))]

    def _insert(self) -> Verb:
        return verb("dispatches.insert", self._group())

    def _insert_again(self) -> Verb:
        return verb("dispatches.insert", [self._random.choice(self._envelopes)] if self._envelopes else [])

    def _insert_unique(self) -> Verb:
        """A run that has the same place as all others of its kind."""
        same = {"job": JOBS[0], "tenant": None, "payload": None, "idempotency_key": None}
        unique = self._random.choice(UNIQUE)
        return verb("dispatches.insert", [self._new(is_first=True).model_copy(update=same | {"unique": unique})])

    def _insert_all(self) -> Verb:
        return verb("dispatches.insert_all", self._group())

    def _claim_due(self) -> Verb:
        random = self._random
        demands = [
            ClaimRequest(
                queue=queue,
                jobs=dict.fromkeys(random.sample(JOBS, random.choice([1, 2, 3, 3, 3])), 1),
                limit=random.choice([0, 1, 2, 3, 5, 50]),
                poison_candidates=random.random() < 0.2,
            )
            for queue in random.sample(QUEUES, random.randint(1, 2))
        ]
        return verb("attempts.claim_due", demands, random.choice(OWNERS))

    def _settle(self) -> Verb:
        random = self._random
        if not self._claims or random.random() < 0.1:
            return verb("attempts.settle", self._settled[-1:])
        claims = random.sample(self._claims, min(len(self._claims), random.choice([1, 1, 2, 4])))
        if random.random() < 0.8:
            self._claims = [claim for claim in self._claims if claim not in claims]
        ends = [self._end(claim, is_first=number == 0) for number, claim in enumerate(claims)]
        self._settled += ends
        return verb("attempts.settle", ends)

    def _end(self, claim: Claim, *, is_first: bool) -> Settlement:
        random = self._random
        delayed = [Outcome.SUCCEEDED, Outcome.FAILED, Outcome.TIMED_OUT, Outcome.SNOOZED, Outcome.CANCELED]
        outcome = random.choice([*ENDED, Outcome.LOST, Outcome.LOST] if is_first else delayed)
        if random.random() < 0.1:
            newer, stolen = replace(claim, attempt=claim.attempt + 1), replace(claim, owner="stranger")
            claim = random.choice([newer, stolen, replace(claim, run_id=run_id())])
        return ending(
            claim,
            outcome,
            delay=self._delay(random.choice([0, 1, 8])),
            permanent=random.random() < 0.2,
            result=random.choice([None, "1", '{"text":"🦆"}']) if outcome is Outcome.SUCCEEDED else None,
            error=ErrorInfo(name="E", message=NASTY) if outcome is not Outcome.SUCCEEDED else None,
            actor=random.choice([None, "pool[1]"]),
            started_after=random.choice([0.0, 0.0005]),
        )

    def _rescue(self) -> Verb:
        if not self._lost:
            return verb("attempts.lost", self._random.choice([1, 3, 100]))
        lost = self._lost.pop()
        return verb("attempts.settle", [lost_settlement(lost, counts=self._random.random() < 0.8)])

    def _save(self) -> Verb:
        if not self._claims:
            return verb("attempts.running", self._random.choice(OWNERS))
        fence = self._random.choice(self._claims).fence
        return verb(
            "attempts.save_progress_updates", [(fence, self._random.choice(["progress", "checkpoint"]), '{"page":7}')]
        )

    def _look_after_workers(self) -> Verb:
        owner = self._random.choice(OWNERS)
        fresh = f"worker-{run_id()}"
        return self._random.choice(
            [
                verb("workers.register", worker(fresh)),
                verb("workers.heartbeat", owner),
                verb("workers.unregister", owner),
                verb("workers.set_blocking_run", owner, self._some_id()),
                verb("workers.list"),
                verb("workers.declare_dead", self._random.sample(self._workers, min(2, len(self._workers)))),
                verb("attempts.lost", self._random.choice([1, 3, 100])),
                verb("queues.poll", owner, QUEUES),
                verb("attempts.running", owner),
            ]
        )

    def _sweep(self) -> Verb:
        keep = {state: self._random.choice([None, 10.0, 100.0]) for state in RunState}
        limit = self._random.choice([1, 3, 100])
        return self._random.choice([verb("retention.expire", limit), verb("retention.purge", keep, limit)])

    def _look_after_queues(self) -> Verb:
        queue, random = self._random.choice(QUEUES), self._random
        return random.choice(
            [
                verb("queues.list"),
                verb("queues.declare", random.sample([*QUEUES, "idle"], 2)),
                verb("queues.set", queue, is_paused=True, reason=NASTY),
                *[verb("queues.set", queue, is_paused=False)] * 5,
                verb("queues.set", queue, concurrency=random.randint(1, 9)),
            ]
        )

    def _manage(self) -> Verb:
        id, random = self._some_id(), self._random
        due = self._clock.now() + timedelta(seconds=self._delay(random.choice([-100, 1, 20])))
        some = list(dict.fromkeys(self._some_id() for _ in range(3)))
        return random.choice(
            [
                verb("runs.cancel", id, random.choice([None, NASTY]), random.choice([None, "ann"])),
                verb("runs.cancel", id, "stop", None),
                verb("runs.reopen", id, random.choice([None, "fixed"]), "ann"),
                verb("runs.reopen", id, None, None),
                verb("runs.reschedule", id, due, None),
                verb("runs.delete", id),
                verb("runs.cancel_many", some, "stop", "ann"),
                verb("runs.reopen_many", some, None, "ann"),
            ]
        )

    def _read(self) -> Verb:
        ids = [self._some_id() for _ in range(4)]
        one = verb("runs." + self._random.choice(["get", "envelope", "attempts", "history"]), ids[0])
        return self._random.choice([one, one, verb("runs.states", ids)])

    def _list(self) -> Verb:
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
            return verb("runs.count_by_state", where)
        return verb("runs.list", where, limit=random.choice([1, 3, 100]), cursor=random.choice([None, self._cursor]))


class Matching(StoreSetting):
    """For databases other than SQLite, which `tests/store/state_machine.py` compares with a reference model."""

    @pytest.fixture
    async def openers(self, sqlite_url: str, open_store: OpenStore) -> AsyncGenerator[Openers]:
        """Open a store on SQLite, and one on the database under test."""
        async with opening(sqlite_url) as open_reference:
            yield open_reference, open_store

    @pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.repeats) for seed in range(1, 6))])
    async def test_random_work_is_answered_as_by_the_reference(
        self, openers: Openers, namespace: str, clock: Clock, travel: Travel, seed: int
    ) -> None:
        """Two processes in one namespace, one in another; with workers that are there from the beginning."""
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
