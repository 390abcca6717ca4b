"""An application that Sentry or ddtrace monitors, configured by the environment.

Its own statements have the form `SELECT 'label'`. It prints each job's trace ID.
"""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
from contextlib import closing

import sqlalchemy

import actorjobs as aj
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

HAS_SENTRY = "SENTRY_DSN" in os.environ
if HAS_SENTRY:
    import sentry_sdk
    from sentry_sdk.integrations import aiomysql, asyncpg
    from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration

    sentry_sdk.init(
        traces_sampler=lambda _: 1.0,
        auto_enabling_integrations=False,
        integrations=[SqlalchemyIntegration(), asyncpg.AsyncPGIntegration(), aiomysql.AioMySQLIntegration()],
        shutdown_timeout=100,
    )


def query(label: str) -> None:
    for _ in range(2):
        if HAS_SENTRY:
            with sqlalchemy.create_engine("sqlite://").connect() as connection:
                connection.exec_driver_sql(f"SELECT '{label}'")
        else:
            with closing(sqlite3.connect(":memory:")) as connection:
                connection.execute(f"SELECT '{label}'")


def work() -> None:
    job = aj.current_context().job
    query(job)
    if HAS_SENTRY:
        sentry_sdk.capture_message(job)


@aj.job("async")
async def on_loop(ctx: aj.JobContext) -> None:
    await ctx.checkpoint(started=True)
    work()


@aj.job("def")
def in_thread() -> None:
    work()


@aj.job("isolated", isolation="process")
def isolated() -> None:
    work()
    if HAS_SENTRY:
        sentry_sdk.flush()  # A slow machine could exceed the timeout of the flush at exit.


@aj.job("durable")
async def durable(ctx: aj.DurableContext) -> None:
    await ctx.step("work", work)


async def main() -> None:
    observers = []
    if HAS_SENTRY:
        from sentry_sdk.integrations.asyncio import enable_asyncio_integration

        from actorjobs.integrations.sentry import SentryObserver

        enable_asyncio_integration(task_spans=False)
        observers.append(SentryObserver())
    jobs = [on_loop, in_thread, isolated, durable]
    async with aj.Runtime(jobs=jobs, observers=observers):
        runs = {job.name: await job.options(tenant=job.name).dispatch() for job in jobs}
        query("request")
        with suppress_instrumentation():
            with suppress_instrumentation(suppress=False):
                query("callback")
            query("suppressed")
        for run in runs.values():
            await run.result()
        await asyncio.sleep(float(os.environ.get("IDLE_SECONDS", "0")))
        print(json.dumps({name: (await run.run()).trace_id for name, run in runs.items()}))


if __name__ == "__main__":
    asyncio.run(main())
