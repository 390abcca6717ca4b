"""Measure queries, drains and retention on a store with millions of runs.

    python -m benchmarks.scale.many_runs [--runs 1000000] [--waiting 100000]
        [--directory /var/tmp] [--only sqlite|postgresql]

Fills a SQLite file, and a database on the server at ACTORJOBS_TEST_POSTGRES_URL, with
finished and waiting runs. It then prints:

- The milliseconds per query. A search that hits its time limit shows its progress.
- The drain rate of an empty store, of the full store, and of the full store while old
  runs are being deleted.
- On PostgreSQL, the growth of the tables after half of the runs have been replaced.

Ten million runs take 8 GB and half an hour. Both stores are deleted afterward.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import httpx

import actorjobs as aj
from actorjobs._model.run import RunFilter, shorten_id
from actorjobs.web import Dashboard
from actorjobs.web._auth.permissions import local_user
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.fixtures import fill
from benchmarks.harness.presets import SYSTEMS
from benchmarks.harness.rounds import print_line
from benchmarks.harness.servers import missing
from benchmarks.harness.trial import Trial
from benchmarks.scale.retention import compare_drains, replace_old_runs
from benchmarks.systems import ACTORJOBS, POSTGRESQL, SQLITE


async def timed(name: str, query: Callable[[], Awaitable[Any]]) -> Any:
    times: list[float] = []
    result: Any = None
    for _ in range(3):
        started_at = time.perf_counter()
        result = await query()
        times.append((time.perf_counter() - started_at) * 1e3)
    detail = ""
    if hasattr(result, "cursor"):
        detail = f"{len(result)} runs" + ("" if result.cursor is None else ", more available")
    print(f"  {name:<34} {sorted(times)[1]:>9,.1f} ms  {detail}", flush=True)
    return result


async def count_all_pages(runtime: aj.Runtime, **criteria: Any) -> int:
    count = 0
    cursor = None
    pages = 0
    while pages == 0 or cursor is not None:
        page = await runtime.runs.list(limit=100, cursor=cursor, **criteria)
        count += len(page)
        cursor = page.cursor
        pages += 1
    return count


async def hundredth_cursor(runtime: aj.Runtime) -> str | None:
    cursor = None
    for _ in range(99):
        cursor = (await runtime.runs.list(limit=100, cursor=cursor)).cursor
    return cursor


async def measure_queries(trial: Trial, runs: int, waiting: int) -> None:
    """Fill the store and time typical queries."""
    runtime = aj.Runtime(store=trial.plan.store, namespace=trial.plan.name)
    async with runtime.client():
        started_at = time.perf_counter()
        await fill(runtime.store.engine, runs + waiting, namespace=trial.plan.name, waiting=waiting)
        elapsed = time.perf_counter() - started_at
        print_line(f"{trial.system.store}: {runs:,} finished runs, {waiting:,} waiting, filled in {elapsed:.0f} s")
        list_runs = runtime.runs.list
        await timed("first page", lambda: list_runs(limit=100))
        cursor = await hundredth_cursor(runtime)
        await timed("100th page", lambda: list_runs(limit=100, cursor=cursor))
        searches: tuple[tuple[str, dict[str, Any]], ...] = (
            ("state=dead_lettered", {"state": "dead_lettered"}),
            ("state=succeeded", {"state": "succeeded"}),
            ("state=queued", {"state": "queued"}),
            ("state=expired (none)", {"state": "expired"}),
            ("error=0000000000000007", {"error": "0000000000000007"}),
            ("idempotency_key=none", {"idempotency_key": "none"}),
            ("job=bench:noop", {"job": "bench:noop"}),
            ("job=bench:rare", {"job": "bench:rare"}),
            ("tag=rare", {"tag": "rare"}),
            ("tenant=small", {"tenant": "small"}),
            ("search=someone-77@", {"search": "someone-77@"}),
            ("search=noop someone-77@, 0.15 s", {"search": "noop someone-77@", "search_seconds": 0.15}),
        )
        for label, criteria in searches:
            await timed(label, partial(list_runs, limit=100, **criteria))
        started_at = time.perf_counter()
        count = await count_all_pages(runtime, search="someone-77@")
        print(
            f"  {'search, all pages':<34} {(time.perf_counter() - started_at) * 1e3:>9,.1f} ms  {count} runs",
            flush=True,
        )
        oldest = (await runtime._session.store.runs.list(RunFilter(), limit=1, cursor=None, oldest_first=True))[0].id
        await timed("find the oldest run by short ID", lambda: runtime.runs.find(shorten_id(oldest)))
        await timed("counts", lambda: runtime.runs.counts(search_seconds=1))
        await timed("counts, job=bench:rare", lambda: runtime.runs.counts(job="bench:rare", search_seconds=1))
        count_by_state = runtime._session.store.runs.count_by_state
        await timed("runs count", lambda: count_by_state(RunFilter()))
        await timed("runs count, job=bench:rare", lambda: count_by_state(RunFilter(job="bench:rare")))
        await timed("queues.list", runtime.queues.list)
        await measure_pages(runtime)


async def measure_pages(runtime: aj.Runtime) -> None:
    """Time the dashboard's pages, first with cold caches and then with warm ones."""

    async def query(page: str) -> None:
        transport = httpx.ASGITransport(Dashboard(runtime, authorize=local_user))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=60) as browser:
            (await browser.get(page)).raise_for_status()

    for page in PAGES:
        await timed(f"page {page}", partial(query, page))
    transport = httpx.ASGITransport(Dashboard(runtime, authorize=local_user))
    times: list[tuple[float, str]] = []
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost", timeout=60) as browser:
        for _ in range(PAGE_LOADS):
            for page in PAGES:
                started_at = time.perf_counter()
                (await browser.get(page)).raise_for_status()
                times.append(((time.perf_counter() - started_at) * 1e3, page))
            await asyncio.sleep(1)
    for share in (0.5, 0.95):
        milliseconds, page = sorted(times)[int(share * len(times))]
        print(f"  {f'pages of an open dashboard, p{100 * share:.0f}':<34} {milliseconds:>9,.1f} ms  {page}", flush=True)


PAGE_LOADS = 20
PAGES = (
    *("/", "/runs", "/runs?q=state:dead_lettered", "/runs?q=job:bench:rare", "/runs?q=error:ValueError"),
    *(
        "/runs?q=noop%20someone-77",
        "/runs?q=payload.email:someone-77@example.org",
        "/errors",
        "/errors/0000000000000007",
        "/queues",
        "/workers",
    ),
    *("/jobs", "/runs/bulk?action=retry&scope=all&q=state:dead_lettered"),
)


async def replace_half(trial: Trial, runs: int) -> None:
    async with aj.Runtime(store=trial.plan.store, namespace=trial.plan.name).client() as runtime:
        before, after = await replace_old_runs(runtime._session.store, trial.plan.name, runs)
    print_line(f"  {'table size after replacing half':<34} {after / 1e9:>9,.1f} GB  {after / before:.0%}")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.scale.many_runs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=positive_int, default=1_000_000, help="number of finished runs")
    parser.add_argument("--waiting", type=positive_int, default=100_000)
    parser.add_argument("--drained", type=positive_int, default=10_000, help="number of runs per drain")
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"))
    parser.add_argument("--only", choices=(SQLITE, POSTGRESQL))
    args = parse(parser)
    if 2 * args.repeat * args.drained > args.waiting:
        parser.error("--waiting must be at least 2 * --repeat * --drained, because each repeat drains twice.")
    for store in (SQLITE, POSTGRESQL) if args.only is None else (args.only,):
        if reason := missing([store]):
            print_line(f"{store}: skipped, {reason}")
            continue
        with Trial(SYSTEMS[f"{ACTORJOBS} {store}"], directory=args.directory) as trial:
            asyncio.run(measure_queries(trial, args.runs, args.waiting))
            compare_drains(trial, args.drained, args.repeat)
            if store == POSTGRESQL:
                asyncio.run(replace_half(trial, args.runs + args.waiting))


if __name__ == "__main__":
    main()
