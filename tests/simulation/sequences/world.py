"""The provider and the ledger that handlers change, and the checks of each effect."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from sqlalchemy.orm import Session

import actorjobs as aj
from tests.simulation.databases import Row, Sqlite

START = datetime(2030, 1, 1, 0, 0, 1, tzinfo=UTC)

# These durations are in seconds. A delay outlasts one outage, but no recovery.
OUTAGE = 10
DELAY = 15
RECOVERY = 20
COMMAND = 0.01

Action = Callable[["World"], Awaitable[object]]
Record = Callable[[Session], Awaitable[object]]


@dataclass
class Facts:
    """The state outside the database.

    An item, such as `a`, names a piece of work, and `a/first` names one way to do it.
    """

    now: datetime = START
    keys: set[str] = field(default_factory=set)
    """The idempotency keys that the provider has seen."""
    charges: Counter[str] = field(default_factory=Counter)
    price: int = 0
    canceled: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """The canceled items, each with the items and batches whose recovery restores it."""
    withdrawn: set[str] = field(default_factory=set)
    """The items that were ever canceled or deleted before they succeeded."""
    deleted: set[str] = field(default_factory=set)
    """The items whose latest run was deleted, which frees its keys."""
    events: set[str] = field(default_factory=set)
    """The application's events that have happened."""
    has_deleted: bool = False
    has_forced: bool = False
    batches: dict[str, str] = field(default_factory=dict)
    """The IDs of the batches that the operator knows, by name."""
    labels: dict[str, str] = field(default_factory=dict)
    """A name for each run ID that is the same on every path."""
    violations: set[str] = field(default_factory=set)


def get_work(item: str) -> str:
    return item.split("/")[0]


def _get_row_number(item: str) -> int:
    return int.from_bytes(get_work(item).encode()[:7])


class Warnings(logging.Handler):
    """The logged warnings, notes, and bulk refusals of the latest action."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


class World:
    """An application's database, its payment provider, and its current runtime."""

    runtime: aj.Runtime

    def __init__(self, database: Sqlite, jobs: Sequence[Any]) -> None:
        self.database = database
        self.facts = Facts()
        self.clock = aj.VirtualClock(START)
        self.running_ticks = 0
        self.jobs = jobs
        self.warnings = Warnings()
        self._is_provider_up = False

    def require(self, holds: object, violation: str) -> None:
        if not holds:
            self.facts.violations.add(violation)

    def count_bookings(self, item: str) -> int:
        query = "SELECT count(*) FROM simulated_rows WHERE number = ?"
        [(count,)] = self.database.query(query, _get_row_number(item))
        return int(count)

    def call_provider(self, item: str, amount: int = 1, *, key: str | None = None) -> None:
        """Charge once per idempotency key.

        In an outage, an item that ends with `/ok` still works, and an item that ends
        with `/lost` takes effect before it times out.
        """
        key = key or aj.current_context().idempotency_key
        is_answered = self._is_provider_up or item.endswith("/ok")
        if (is_answered or item.endswith("/lost")) and key not in self.facts.keys:
            self.facts.keys.add(key)
            self.facts.charges[get_work(item)] += amount
            self.require(self.facts.charges[get_work(item)] in (0, 1), "charged twice")
            self.require(item not in self.facts.canceled, "performed after cancel")
        if not is_answered:
            raise TimeoutError

    async def book(self, item: str, record: Record) -> None:
        """Charge, and then add a row in the transaction that records the success."""
        self.call_provider(item)
        await self.add_rows([item], record)

    async def add_rows(self, items: Sequence[str], record: Record) -> None:
        async with self.database.session() as session:
            session.add_all(Row(number=_get_row_number(item), part=0) for item in items)
            await record(session)
            session.commit()
        for item in items:
            self.require(self.count_bookings(item) == 1, "booked twice")
            self.require(item not in self.facts.canceled, "performed after cancel")

    def _create_runtime(self, jobs: Sequence[Any]) -> aj.Runtime:
        self.clock = aj.VirtualClock(self.facts.now)
        context = partial(nullcontext, self)
        self.runtime = aj.Runtime(store=self.database.url, jobs=jobs, clock=self.clock, context=context)
        return self.runtime

    @asynccontextmanager
    async def connect(self, *, with_jobs: bool = True) -> AsyncGenerator[None]:
        """Open a runtime that has no workers."""
        async with self._create_runtime(self.jobs if with_jobs else []).client():
            yield

    async def perform(self, action: Action) -> None:
        self.warnings.messages = []
        await action(self)
        await self.clock.settle()
        self.facts.now += timedelta(seconds=COMMAND)

    async def work(self, *, provider_up: bool) -> None:
        self._is_provider_up = provider_up
        async with self._create_runtime(self.jobs):
            await self.clock.advance(RECOVERY if provider_up else OUTAGE)
        self.facts.now = self.clock.now()
