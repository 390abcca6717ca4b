"""The reads of attempts are grouped, bypass the request limiter, and don't grow with a run's history."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from opentelemetry.sdk.trace import TracerProvider
from pydantic import BaseModel
from sqlalchemy import Connection

import actorjobs as aj
from actorjobs._runtime.internals import get_store
from actorjobs._store.sql.database import TransactionLimiter

RUNS = 12
BACKOFF = 10
DAY = 86400
RETRY = aj.Retry(100, aj.Fixed(BACKOFF))


@aj.job("lookups:failed")
async def report_failure(failure: aj.Failure) -> None: ...


CASES: dict[str, dict[str, Any]] = {
    "max_elapsed": {"retry": aj.Retry(100, aj.Fixed(BACKOFF), max_elapsed=DAY)},
    "simple": {
        "queue": "default",
        "priority": 1,
        "delay": 1,
        "retry": None,
        "retries": 99,
        "retry_delay": BACKOFF,
        "timeout": DAY,
        "expires_in": DAY,
        "retention": DAY,
        "tags": ["tag"],
        "trace": "link",
        "routing_keys": ["event"],
        "title": "Title",
        "display_fields": ["number"],
        "encrypt": False,
        "plaintext_fields": ["number"],
        "max_size": 300_000,
        "on_lease_loss": "continue",
    },
    "callback": {"on_failure": report_failure},
    "unique": {"unique": aj.Unique(while_="queued")},
    "upcast": {"version": 2, "upcast": lambda payload, _version: payload},
    "limits": {"limits": [aj.Concurrency(RUNS), aj.Rate(1000, per=1), aj.Breaker(after=50, of=50, pause=1)]},
    "ordered": {"limits": aj.Ordered(by="number")},
    "durable": {"deadline": 1, "messages": {"note": None}},
    "chunk": {"chunk": aj.Chunk(RUNS)},
    "isolation": {"isolation": "process"},
    "stream": {},
    "replay": {},
}
"""The job options of each case."""


class Item(BaseModel):
    number: int


async def fail(item: Item, ctx: aj.JobContext) -> None:
    ctx.log.warning("Failing item %d", item.number)
    raise ConnectionError


async def fail_chunk(items: list[Item]) -> list[Any]:
    return [ConnectionError() for _ in items]


async def fail_stream(item: Item, ctx: aj.JobContext) -> None:
    await ctx.write_stream(item.number)
    raise ConnectionError


async def fail_durable(item: Item, ctx: aj.DurableContext) -> None:
    await ctx.options(shield=True).step("fail", fail, item, ctx)


HANDLERS: dict[str, Any] = {"chunk": fail_chunk, "stream": fail_stream, "durable": fail_durable}


@aj.job("lookups", retry=RETRY, **CASES["isolation"])
async def isolated(item: Item) -> None:
    raise ConnectionError(item.number)


class Reads:
    """The executions and rows of each query, and the number of reads through the limiter."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.statements = Counter[str]()
        self.rows = Counter[str]()
        self.limited = 0


@pytest.fixture
def reads(monkeypatch: pytest.MonkeyPatch) -> Reads:
    reads = Reads()
    read = TransactionLimiter.read

    def count(execute: Any) -> Any:
        def counted(*args: Any, **kwargs: Any) -> Any:
            result = execute(*args, **kwargs)
            if not result.returns_rows or not result.context.statement.lstrip().startswith(("SELECT", "WITH")):
                return result
            frozen = result.freeze()
            reads.statements[result.context.statement] += 1
            reads.rows[result.context.statement] += len(frozen.data)
            return frozen()

        return counted

    def count_limited(*args: Any, **kwargs: Any) -> Any:
        reads.limited += 1
        return read(*args, **kwargs)

    for name in ("execute", "exec_driver_sql"):
        monkeypatch.setattr(Connection, name, count(getattr(Connection, name)))
    monkeypatch.setattr(TransactionLimiter, "read", count_limited)
    return reads


def test_every_job_option_has_a_case() -> None:
    assert {name for options in CASES.values() for name in options} == {*aj.types.JobOptions.__annotations__, "chunk"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=[pytest.mark.long] * (case == "isolation")) for case in CASES]
)
async def test_reads_of_retries_do_not_grow(
    sqlite_url: str, clock: aj.VirtualClock, reads: Reads, monkeypatch: pytest.MonkeyPatch, case: str
) -> None:
    monkeypatch.setattr("actorjobs._store.admin.logs.MAX_LOGGED_ATTEMPTS", 1)
    monkeypatch.setattr("actorjobs._worker.idle.BUSY_SECONDS", 60)
    options = {"retry": RETRY, **CASES[case]}
    job = isolated if case == "isolation" else aj.job("lookups", **options)(HANDLERS.get(case, fail))
    async with aj.Runtime(
        store=sqlite_url,
        jobs=[job],
        queues={"default": RUNS},
        clock=clock,
        tracer_provider=TracerProvider(),
    ) as runtime:
        source = aj.JobRef("lookups", Item, type(None), version=1) if case == "upcast" else job
        envelopes = [source.envelope(Item(number=number)) for number in range(RUNS)]
        await runtime.queues.pause("default")
        handles = await runtime.dispatch_many(envelopes)
        if case == "replay":
            for handle in handles:
                await runtime.runs.cancel(handle.id)
            handles = [await runtime.runs.replay(handle.id) for handle in handles]
        await runtime.queues.resume("default")
        await clock.advance(BACKOFF / 2)
        rows: list[int] = []
        for _ in range(3):
            reads.reset()
            await clock.advance(BACKOFF)
            assert not reads.limited
            assert not [sql for sql, count in reads.statements.items() if count >= RUNS]
            rows.append(reads.rows.total())
        assert rows[-1] - rows[0] < RUNS
        assert (await runtime.runs.get(handles[0].id)).attempt >= 4


@pytest.mark.slow
async def test_retry_time_omits_snoozes_and_restarts_after_a_manual_retry(
    every_url: str, clock: aj.VirtualClock
) -> None:
    measured: list[float] = []

    @aj.job("lookups", retry=aj.Retry(3, aj.Fixed(BACKOFF)))
    async def job(ctx: aj.JobContext) -> None:
        [elapsed] = await get_store(runtime).earlier_attempts.measure_retry_times([ctx.run_id])
        measured.append(elapsed.total_seconds())
        raise aj.Snooze(30) if ctx.attempt in (1, 3) else ConnectionError

    async with aj.Runtime(store=every_url, jobs=[job], clock=clock) as runtime:
        handle = await job.dispatch()
        await clock.advance(100)
        await runtime.runs.retry(handle.id)
        await clock.settle()
    assert measured == pytest.approx([0, 0, 10, 10, 20, 0], abs=0.1)


@pytest.mark.slow
async def test_adding_to_a_batch_does_not_read_the_history(
    sqlite_url: str, clock: aj.VirtualClock, reads: Reads
) -> None:
    @aj.job("lookups", retry=RETRY)
    async def job(ctx: aj.JobContext) -> None:
        await ctx.batch.dispatch(job.options(delay=DAY))
        raise ConnectionError

    async with aj.Runtime(store=sqlite_url, jobs=[job], clock=clock) as runtime:
        async with runtime.batch("growing") as batch:
            await batch.dispatch(job)
        await clock.advance(5.5 * BACKOFF)
        reads.reset()
        await clock.advance(BACKOFF)
    assert sum(count for sql, count in reads.rows.items() if "FROM actorjobs_attempts" in sql) == 1
