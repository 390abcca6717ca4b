"""What the tests of the suite stand on: the stores under test, time, and the way of a run to each of its states."""

from __future__ import annotations

import inspect
import itertools
import os
import time
from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, Protocol, TypeAlias

import pytest
import pytest_asyncio
from sqlalchemy import event
from sqlalchemy.engine import Engine

from actorjobs._model.claims import Claim, ClaimRequest, Fence, Settlement
from actorjobs._model.lifecycle import AttemptResult, decide
from actorjobs._model.run import Accepted, Envelope, Outcome, Run, RunFilter, RunState
from actorjobs._model.transaction import Transaction
from actorjobs._store import Store
from actorjobs._store.records import WorkerInfo
from actorjobs._support.clock import Clock, VirtualClock

JOB, QUEUE, OWNER = "suite:job", "suite", "worker-1"
EVERYTHING = RunFilter()
NASTY = "Grüße 🦆 \"two\" 'one' back\\slash 100%_ <b>&amp; \t\n Ω \u202ertl\u202c \u200b -- ;DROP TABLE \x7f é e\u0301"
"""What people really write, to be kept as it is."""

Travel: TypeAlias = Callable[[float], Awaitable[None]]


class OpenStore(Protocol):
    """How the suite gets a store: opened, on the one database of the test, closed when the test is over."""

    async def __call__(self, namespace: str, clock: Clock) -> Store: ...


class OpenTransaction(Protocol):
    """A transaction of the application's, begun on the store's database."""

    @property
    def tx(self) -> Transaction: ...

    async def commit(self) -> None: ...

    async def rollback(self) -> None: ...


class StoreSetting:
    """Fixtures. A subclass says where stores come from; everything else may stay."""

    pytestmark = pytest.mark.asyncio

    def __init_subclass__(cls, *, virtual_time: bool = True, **more: Any) -> None:
        """With `virtual_time=False` tests that let time pass are left out: give it a `clock` of the real kind."""
        super().__init_subclass__(**more)
        if not virtual_time:
            for name, test in inspect.getmembers(cls, inspect.isfunction):
                if name.startswith("test_") and "travel" in inspect.signature(test).parameters:
                    setattr(cls, name, None)

    @pytest.fixture
    def open_store(self) -> OpenStore:
        raise NotImplementedError("a store's tests give the suite a fixture `open_store`: see OpenStore")

    def transactions(self, store: Store) -> Mapping[str, Callable[[], AbstractAsyncContextManager[OpenTransaction]]]:
        """By their names, the kinds of transactions that `tx=` takes; none where the store is part of none."""
        return {}

    async def limit(self, store: Store, run_id: str, reason: str | None) -> None:
        """Put a waiting run into the lane of a limit, or out of it."""
        raise NotImplementedError("a store's tests give the suite a method `limit`")

    @pytest.fixture
    def clock(self) -> Clock:
        return VirtualClock()

    @pytest.fixture
    def travel(self, clock: Clock) -> Travel:
        """Let so many seconds pass."""
        assert isinstance(clock, VirtualClock)
        return clock.advance

    @pytest.fixture
    def namespace(self) -> str:
        return f"suite-{os.urandom(6).hex()}"

    @pytest_asyncio.fixture
    async def store(self, open_store: OpenStore, namespace: str, clock: Clock) -> Store:
        """The store under test."""
        return await open_store(namespace, clock)

    @pytest_asyncio.fixture
    async def twin(self, open_store: OpenStore, namespace: str, clock: Clock) -> Store:
        """Another process's store on the same database, in the same namespace."""
        return await open_store(namespace, clock)

    @pytest_asyncio.fixture
    async def foreign(self, open_store: OpenStore, namespace: str, clock: Clock) -> Store:
        """A store on the same database in another namespace."""
        return await open_store(f"not-{namespace}", clock)


_milliseconds = itertools.count(time.time_ns() // 1_000_000)


def run_id() -> str:
    """A UUID version 7, later than those before it even within a millisecond."""
    digits = f"{next(_milliseconds):012x}7{os.urandom(10).hex()[:3]}8{os.urandom(10).hex()[:15]}"
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def envelope(**fields: Any) -> Envelope:
    """An envelope that says nothing but what the test is about."""
    said: dict[str, Any] = {"id": run_id(), "job": JOB, "queue": QUEUE, "payload": {"n": 1}, "priority": 4}
    return Envelope(**said | fields)


async def accepted(store: Store, *envelopes: Envelope) -> list[str]:
    """Dispatch; the ids of the runs, all of them new."""
    answers = await store.dispatches.insert(envelopes)
    assert answers == [Accepted(run_id=one.id, existing=False) for one in envelopes]
    return [one.id for one in envelopes]


async def take(store: Store, owner: str = OWNER, **fields: Any) -> list[Claim]:
    """Claim what is due."""
    wanted: dict[str, Any] = {"queue": QUEUE, "jobs": {JOB: 1}, "limit": 100}
    [taken] = await store.attempts.claim_due([ClaimRequest(**wanted | fields)], owner)
    return list(taken.claims)


async def noted(store: Store, fence: Fence, column: Literal["progress", "checkpoint"], text: str) -> bool:
    """Save this of a running attempt. False if the fence no longer holds."""
    [is_saved] = await store.attempts.save_progress_updates([(fence, column, text)])
    assert isinstance(is_saved, bool)
    return is_saved


async def taken(store: Store, owner: str = OWNER, **fields: Any) -> Claim:
    """A new run, claimed."""
    fields.setdefault("queue", f"queue-{os.urandom(4).hex()}")
    [new] = await accepted(store, envelope(**fields))
    [claim] = await take(store, owner, queue=fields["queue"], jobs={fields.get("job", JOB): 1})
    assert claim.run_id == new
    return claim


def ending(
    claim: Claim,
    outcome: Outcome = Outcome.SUCCEEDED,
    *,
    delay: float = 0.0,
    permanent: bool = False,
    counts: bool = True,
    **fields: Any,
) -> Settlement:
    """The end of an attempt, decided on as a worker does."""
    result = AttemptResult(outcome=outcome, delay=delay, permanent=permanent, counts=counts)
    return Settlement(claim=claim, outcome=outcome, decision=decide(claim, result), **fields)


def row_to_claim(run_id: str, **fields: Any) -> Claim:
    """A claim made by hand."""
    facts: dict[str, Any] = {"run_id": run_id, "seq": 1, "owner": OWNER, "job": JOB, "version": 1, "queue": QUEUE}
    facts |= {"tenant": None, "priority": 4, "payload": "null", "constructor_args": None, "attempt": 1, "failures": 0}
    facts |= {
        "lost_attempts": 0,
        "max_attempts": 5,
        "timeout": None,
        "retry": None,
        "checkpoint": None,
        "parent": None,
        "batch": None,
    }
    facts |= {"traceparent": None, "tracestate": None, "baggage": None, "deduplication_key": None, "meta": None}
    facts |= dict.fromkeys(("inserted_at", "available_at", "claimed_at"), datetime.now(UTC))
    return Claim(**facts | fields)


async def expire(store: Store, limit: int = 10) -> list[str]:
    """The ids of the runs that expired just now."""
    expired = await store.retention.expire(limit)
    assert {mark.state for mark in expired} <= {RunState.EXPIRED}
    return [mark.run_id for mark in expired]


async def settle(store: Store, *settlements: Settlement) -> Sequence[RunState | None]:
    return await store.attempts.settle(settlements)


async def end(store: Store, claim: Claim, outcome: Outcome = Outcome.SUCCEEDED, **fields: Any) -> Run:
    """Settle; the run as it then stands."""
    [state] = await store.attempts.settle([ending(claim, outcome, **fields)])
    assert state is not None, "the fence should hold"
    return await store.runs.get(claim.run_id)


async def brought_to(store: Store, state: RunState, **fields: Any) -> Run:
    """A new run in this state. It waits or waited for a minute, if it does at all."""
    queue = fields.setdefault("queue", f"queue-{os.urandom(4).hex()}")
    match state:
        case RunState.SCHEDULED:
            fields["delay"] = 60
        case RunState.EXPIRED:
            fields["expires_in"] = 0
        case _:
            pass
    [new] = await accepted(store, envelope(**fields))
    match state:
        case RunState.SCHEDULED | RunState.QUEUED:
            pass
        case RunState.CANCELED:
            await store.runs.cancel(new, "not needed", "ann")
        case RunState.EXPIRED:
            assert await expire(store, 10) == [new]
        case _:
            [claim] = await take(store, queue=queue, jobs={fields.get("job", JOB): 1})
            await _go_on(store, claim, state)
    run = await store.runs.get(new)
    assert run.state is state
    return run


async def _go_on(store: Store, claim: Claim, state: RunState) -> None:
    match state:
        case RunState.RETRYING:
            await end(store, claim, Outcome.FAILED, delay=60)
        case RunState.SUCCEEDED:
            await end(store, claim, result='{"sent":true}')
        case RunState.DEAD_LETTERED:
            await end(store, claim, Outcome.FAILED, permanent=True)
        case _:
            assert state is RunState.RUNNING


def worker(owner: str = OWNER, **fields: Any) -> WorkerInfo:
    known: dict[str, Any] = {"id": owner, "host": "host-1", "boot_id": "boot-1", "pid": 4711}
    return WorkerInfo(**known | fields)


@contextmanager
def statements() -> Generator[list[str]]:
    """What is asked of our tables meanwhile, by all stores of this process."""
    found: list[str] = []

    def note(*execution: Any) -> None:
        if "actorjobs_" in execution[2]:
            found.append(execution[2])

    event.listen(Engine, "before_cursor_execute", note)
    try:
        yield found
    finally:
        event.remove(Engine, "before_cursor_execute", note)


def later(at: datetime, seconds: float) -> datetime:
    return at + timedelta(seconds=seconds)
