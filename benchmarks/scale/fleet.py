"""What a fleet of workers asks of PostgreSQL.

    python -m benchmarks.scale.fleet [TRIAL ...] [--beside COMMIT] [--rounds 1] [--workers 10] [--queues 10]

idle     what each worker costs while no run comes
lone     what one run costs, if ten come in a second, and how soon it starts
busy     one worker that performs many runs: its connections, the write-ahead log, HOT updates
writers  commits with `tx=` by 32 and 64 writers, against those without a notification. Each flush takes 5 ms more:
         with 1 ms, one Python process is too slow to notice commits that wait for each other
old      an empty claim each second, after 300,000 runs came and went beside an old transaction
claims   200 clients that claim from one queue, against 10. It needs pgbench, and 210 connections
pause    runs a second after a tenant was paused while 125,000 wait, against before

All workers are in one process, each with a pool of its own. With `--beside` the two builds take turns. It needs a quiet
machine, and the server at ACTORJOBS_TEST_POSTGRES_URL to be on it, with a superuser.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import wraps
from importlib import import_module
from inspect import signature
from typing import Any, NamedTuple
from unittest.mock import patch

from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import actorjobs as aj
from actorjobs._cli.worker.process import run_on_uvloop
from actorjobs._model.claims import ClaimRequest
from actorjobs._store import Store
from benchmarks.harness.builds import folder_of
from benchmarks.harness.command import at_least_one, parse, positive
from benchmarks.harness.servers import drop_database, engine_url, missing, process, server_store
from benchmarks.reporting import machine
from benchmarks.systems import POSTGRESQL

asyncpg: Any = import_module("asyncpg")

_FILL = """
INSERT INTO actorjobs_runs
  (id, namespace, tenant, job, queue, priority, state, max_attempts, payload, inserted_at, available_at)
SELECT '00000000-0000-7000-8000-' || lpad(g::text, 12, '0'), 'default', 't' || g % 50, 'lone', 'q0', 5, 'queued',
  5, '{"sent_at": 0}', clock_timestamp(), clock_timestamp() FROM generate_series(1, $1::int) g"""
_CONNECTIONS = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = $1"
_WAL = "SELECT pg_current_wal_insert_lsn() - '0/0'"

delays: list[float] = []
"""For each run that has started, the seconds since its dispatch."""


@aj.job("lone", queue="q0")
async def lone(sent_at: float, text: str = "") -> None:
    delays.append(time.perf_counter() - sent_at)


class Trial(NamedTuple):
    """The address of an empty store, a connection to it, and the command line."""

    url: str
    admin: Any
    asked: argparse.Namespace


class Load(NamedTuple):
    """What the database does in a second: statements of ours, and milliseconds of processor time."""

    statements: float
    cpu: float


async def load_during(work: Awaitable[object]) -> Load:
    statements = 0

    def counted(method: Any) -> Any:
        @wraps(method)
        def call(*arguments: Any, **options: Any) -> Any:
            nonlocal statements
            statements += 1
            return method(*arguments, **options)

        return call

    def cpu() -> float:
        return machine.cpu(worker=None, broker=None, database=process(POSTGRESQL)).database or 0.0

    prepared = asyncpg.prepared_stmt.PreparedStatement
    with ExitStack() as stack:
        for kind, name in ((asyncpg.Connection, "execute"), (asyncpg.Connection, "fetch"), (prepared, "fetch")):
            stack.enter_context(patch.object(kind, name, counted(getattr(kind, name))))
        before, began = cpu(), time.monotonic()
        await work
        took = time.monotonic() - began
        return Load(statements / took, 1000 * (cpu() - before) / took)


@asynccontextmanager
async def fleet(trial: Trial) -> AsyncGenerator[None]:
    queues = {f"q{number}": 1 for number in range(trial.asked.queues)}
    async with AsyncExitStack() as stack:
        for _ in range(trial.asked.workers):
            worker = aj.Runtime(store=f"{trial.url}?application_name=worker", jobs=[lone], queues=queues)
            await stack.enter_async_context(worker)
        yield


async def idle(trial: Trial) -> str:
    async with fleet(trial):
        await asyncio.sleep(trial.asked.settle)
        load, workers = await load_during(asyncio.sleep(trial.asked.seconds)), trial.asked.workers
        connections = await trial.admin.fetchval(_CONNECTIONS, "worker")
    return (
        f"each of {workers} workers: {load.statements / workers:.2f} statements and {load.cpu / workers:.2f} ms "
        f"a second, {connections / workers:.2f} connections"
    )


async def lone_runs(trial: Trial) -> str:
    async def send(seconds: float) -> None:
        delays.clear()
        for _ in range(round(10 * seconds)):
            await asyncio.gather(client.dispatch(lone.envelope(time.perf_counter())), asyncio.sleep(0.1))

    async with fleet(trial), aj.Runtime(store=trial.url, jobs=[lone]).client() as client:
        await send(trial.asked.settle)  # PostgreSQL plans a statement anew for its first five uses on a connection
        busy = await load_during(send(trial.asked.seconds))
        each = statistics.quantiles(delays, n=100, method="inclusive")
        quiet = await load_during(asyncio.sleep(trial.asked.seconds))
    return (
        f"{(busy.statements - quiet.statements) / 10:.1f} statements and {(busy.cpu - quiet.cpu) / 10:.1f} ms a run; "
        f"starts after {1000 * each[49]:.1f} ms, p99 {1000 * each[98]:.1f} ms"
    )


async def busy(trial: Trial, runs: int = 40_000) -> str:
    async def send() -> None:
        for _ in range(runs // 100):
            await worker.dispatch(lone.envelope(time.perf_counter(), "Hello and welcome to the shop " * 3))

    before, connections = await trial.admin.fetchval(_WAL), 0
    async with aj.Runtime(store=f"{trial.url}?application_name=worker", jobs=[lone], queues={"q0": 100}) as worker:
        began, sending = time.monotonic(), asyncio.gather(*(send() for _ in range(100)))
        while len(delays) < runs:
            await asyncio.sleep(0.05)
            connections = max(connections, await trial.admin.fetchval(_CONNECTIONS, "worker"))
        took = time.monotonic() - began
        await sending
    wal = await trial.admin.fetchval(_WAL) - before
    hot = await trial.admin.fetchval("SELECT n_tup_hot_upd FROM pg_stat_user_tables WHERE relname = 'actorjobs_runs'")
    return f"{runs / took:,.0f} runs/s, {connections} connections, {wal / runs:,.0f} bytes of WAL a run, {hot} HOT"


async def writers(trial: Trial) -> str:
    async def commits(count: int, seconds: float = 1.0) -> float:
        async def write() -> int:
            done = 0
            while time.monotonic() - began < seconds:
                async with AsyncSession(engine) as session, session.begin():
                    await lone.options(tx=session).dispatch(0)
                done += 1
            return done

        began = time.monotonic()
        return sum(await asyncio.gather(*(write() for _ in range(count)))) / (time.monotonic() - began)

    slow = {"server_settings": {"commit_delay": "5000", "commit_siblings": "0"}}
    engine = create_async_engine(engine_url(trial.url, POSTGRESQL), pool_size=64, connect_args=slow)
    dialect: Any = import_module("actorjobs._store.backends.postgres.dialect")
    told: list[str] = []
    async with aj.Runtime(store=trial.url, jobs=[lone]).client():
        await commits(64, seconds=3)
        for count in (32, 64):
            pairs: list[tuple[float, float]] = []
            for _ in range(7):
                with ExitStack() as stack:
                    stack.enter_context(patch.object(Store, "notify", create=True))
                    # Older builds notify inside the transaction.
                    stack.enter_context(patch.object(dialect.PostgresDialect, "notify_on_commit", create=True))
                    without = await commits(count)
                pairs.append((await commits(count), without))
            ratio = statistics.median(one / other for one, other in pairs)
            told.append(f"{count} writers: {ratio:.0%} of {pairs[-1][1]:,.0f} commits/s")
    await engine.dispose()
    return ", ".join(told)


async def old(trial: Trial, runs: int = 300_000) -> str:
    holder = await asyncpg.connect(trial.url)
    await holder.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    await trial.admin.execute(_FILL, runs)
    await trial.admin.execute("UPDATE actorjobs_runs SET state = 'running', claimed_by = 'gone'")
    await trial.admin.execute("UPDATE actorjobs_runs SET state = 'succeeded', finished_at = now()")
    took: list[float] = []
    as_workers_do: dict[str, Any] = (
        {"include_next_due": False} if "include_next_due" in signature(ClaimRequest).parameters else {}
    )
    request = ClaimRequest(queue="q0", jobs={"lone": 1}, limit=5, **as_workers_do)
    async with aj.Runtime(store=trial.url, jobs=[lone]).client() as client:
        for _ in range(20):
            began = time.perf_counter()
            await client.store.attempts.claim_due([request], "bench")
            took.append(1000 * (time.perf_counter() - began))
            await asyncio.sleep(1.1)
    async with aj.Runtime(store=trial.url, jobs=[lone]):
        await asyncio.sleep(trial.asked.settle)
        load = await load_during(asyncio.sleep(trial.asked.seconds))
    await holder.close()
    return (
        f"an empty claim takes {statistics.median(took[7:]):.1f} ms, the first {took[0]:.0f} ms; "
        f"an idle worker {load.cpu:.1f} ms a second"
    )


def claim_script() -> str:
    """The claim of this build for pgbench, with the pauses of a worker. Python is too slow to crowd the server."""
    dialect: Any = import_module("actorjobs._store.backends.postgres.dialect")
    sql = " ".join(dialect._CLAIM_DUE.format(now=dialect.REAL_NOW).split())
    values = {"ns": "'default'", "queue": "'q0'", "jobs": "ARRAY['lone']", "versions": "'{}'", "owner": "'bench'"}
    for name, value in (values | {"limit": "5", "since": "array_fill(text '1970-01-01', ARRAY[10])"}).items():
        sql = sql.replace(f":{name}", value)
    sql = sql.replace("SELECT claimed.*", "SELECT claimed.*, CAST(is_ours AS int) AS throttled")
    first, longest = (1000 * getattr(dialect, f"{one}_PAUSE_SECONDS", 0) for one in ("FIRST", "LONGEST"))
    return rf"""{sql} \aset
\if :throttled = 0
  \set pause least(greatest(2 * :pause, {first:.0f}), {longest:.0f})
  \set this random(:pause / 5, :pause)
  \sleep :this ms
\else
  \set pause 0
\endif
"""


async def claims(trial: Trial) -> str:
    async def rate(clients: int) -> float:
        """Runs a second for 4 s near the end: by then all are connected, and have their plans."""
        await trial.admin.execute("TRUNCATE actorjobs_runs")
        await trial.admin.execute(_FILL, 200_000)
        await trial.admin.execute("VACUUM ANALYZE actorjobs_runs")
        pgbench = await asyncio.create_subprocess_exec(
            *f"pgbench -n -M prepared -c {clients} -T 10 -D throttled=1 -D pause=0 -f - {trial.url}".split(),
            env=os.environ | {"PGOPTIONS": "-c enable_seqscan=off -c jit=off"},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
        )
        await pgbench.communicate(claim_script().encode())
        last = "SELECT max(claimed_at) - interval '1 s' AS at FROM actorjobs_runs"
        count = f"SELECT count(*) FROM actorjobs_runs, ({last}) l WHERE claimed_at BETWEEN at - interval '4 s' AND at"
        return float(await trial.admin.fetchval(count) / 4)

    few, many = await rate(10), await rate(200)
    return f"200 clients claim {many / few:.0%} of the {few:,.0f} runs/s of 10"


async def pause(trial: Trial) -> str:
    async def rates(seconds: int) -> list[int]:
        counts: list[int] = []
        for _ in range(seconds):
            delays.clear()
            await asyncio.sleep(1)
            counts.append(len(delays))
        return counts

    await trial.admin.execute(_FILL, 150_000)
    await trial.admin.execute("ANALYZE actorjobs_runs")
    async with aj.Runtime(store=trial.url, jobs=[lone], queues={"q0": 10}) as worker:
        before = statistics.median(await rates(5))
        await worker.limits.pause("tenant=t7")
        after = await rates(15)
    shares = " ".join(f"{100 * one / before:.0f}" for one in after)
    return f"{before:,.0f} runs/s before; in each second after, in percent: {shares}"


TRIALS: dict[str, Callable[[Trial], Awaitable[str]]] = {
    "idle": idle,
    "lone": lone_runs,
    "busy": busy,
    "writers": writers,
    "old": old,
    "claims": claims,
    "pause": pause,
}


async def measure(name: str, asked: argparse.Namespace) -> None:
    url = await server_store(POSTGRESQL)
    assert url is not None
    try:
        admin = await asyncpg.connect(url)
        print(await TRIALS[name](Trial(url, admin, asked)))
        await admin.close()
    finally:
        await drop_database(url)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.scale.fleet", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("trials", nargs="*", metavar="TRIAL", help="all by default")
    parser.add_argument("--beside", metavar="COMMIT")
    parser.add_argument("--rounds", type=at_least_one, default=1)
    parser.add_argument("--workers", type=at_least_one, default=10)
    parser.add_argument("--queues", type=at_least_one, default=10)
    parser.add_argument("--seconds", type=positive, default=20)
    parser.add_argument("--settle", type=positive, default=30, help="seconds before the measurement")
    parser.add_argument("--here", help=argparse.SUPPRESS)
    asked = parse(parser)
    if unknown := set(asked.trials) - TRIALS.keys():
        parser.error(f"there is no trial {min(unknown)!r}")
    if why := missing([POSTGRESQL]):
        parser.error(why)
    if asked.here:
        run_on_uvloop(measure(asked.here, asked))
        return
    print(f"load: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    for name in asked.trials or TRIALS:
        for build in ([None, asked.beside] if asked.beside else [None]) * asked.rounds:
            print(f"{name:8} {build or 'this':8}", end=" ", flush=True)
            command = [sys.executable, "-m", "benchmarks.scale.fleet", *sys.argv[1:], "--here", name]
            subprocess.run(command, cwd=folder_of(build), check=True)


if __name__ == "__main__":
    main()
