"""An application that exercises every dashboard panel: `actorjobs worker tests.telemetry.support.fleet:runtime`."""

from __future__ import annotations

import asyncio
import itertools
from datetime import UTC, datetime, timedelta

import actorjobs as aj
from actorjobs.telemetry._metrics.catalog import DEDUPLICATED
from actorjobs.telemetry._metrics.instruments import MAX_SERIES, get_meters

QUICK = aj.Retry(attempts=2, backoff=aj.Fixed(0.1))
CHECKS = itertools.count(1)


@aj.job("fleet:mail", queue="emails", retry=QUICK)
async def mail(ctx: aj.JobContext, n: int) -> int:
    await asyncio.sleep(0.01)
    if n % 5 == 0 and ctx.attempt == 1:
        raise ConnectionError("try again")
    return n


@aj.job("fleet:bad", queue="emails", retry=QUICK)
async def bad(n: int) -> None:
    raise ValueError(n)


@aj.job("fleet:report", queue="reports")
async def report(n: int) -> None:
    await asyncio.sleep(0.3)


@aj.job("fleet:feed", queue="reports")
async def feed(ctx: aj.JobContext, n: int) -> None:
    """Keep the fleet busy by dispatching from the processes that Prometheus scrapes."""
    await mail.options(idempotency_key=f"mail-{n // 2}").dispatch(n // 2)
    await bad.dispatch(n)
    await report.dispatch(n)
    await report.options(run_at=datetime.now(UTC) - timedelta(hours=1), expires_in=0.5).dispatch(n)
    await feed.options(delay=0.2).dispatch(n + 1)


@aj.job("fleet:overflow", queue="reports")
async def overflow() -> None:
    """Exceed the cardinality limit of one counter."""
    meters = get_meters(None)
    assert meters is not None
    for n in range(MAX_SERIES):
        meters.count(DEDUPLICATED, ("reports", f"generated:{n}"))


class Mailer(aj.Actor):
    """An actor that fails every tenth check."""

    async def is_alive(self) -> bool:
        return next(CHECKS) % 10 != 0


JOBS = [mail, bad, report, feed, overflow]
runtime = aj.Runtime(jobs=JOBS, queues={"emails": aj.Queue(5, actor=Mailer), "reports": 3}, grace=2)
