"""What a store with very many runs costs: looking into it, draining it, and deleting old runs.

    python -m benchmarks.scale.many_runs [--runs 1000000] [--waiting 100000] [--folder /var/tmp]
        [--only sqlite|postgresql]

Fills a SQLite file, and a database on the server at ACTORJOBS_TEST_POSTGRES_URL, with runs that are over and some that
wait, then prints

- milliseconds per question. A search that ends at its time limit says how far it came;
- runs drained a second in an empty store, in the full one, and there while old runs are deleted;
- on PostgreSQL, how much larger the tables are after half of the runs were replaced.

Ten million runs take 8 GB and half an hour. Both stores are removed in the end.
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
from actorjobs.web import Dashboard
from actorjobs.web._auth.permissions import local_user
from benchmarks.harness.command import at_least_one, parse
from benchmarks.harness.fixtures import fill
from benchmarks.harness.rounds import say
from benchmarks.harness.servers import missing
from benchmarks.harness.trial import Trial
from benchmarks.scale.retention import compare_drains, turned_over
from benchmarks.systems import OURS, POSTGRESQL, SQLITE, SYSTEMS


async def timed(name: str, ask: Callable[[], Awaitable[Any]]) -> Any:
    times: list[float] = []
    answer: Any = None
    for _ in range(3):
        began = time.perf_counter()
        answer = await ask()
        times.append((time.perf_counter() - began) * 1e3)
    shown = f"{len(answer)} runs" + ("" if answer.cursor is None else ", goes on") if hasattr(answer, "cursor") else ""
    print(f"  {name:<34} {sorted(times)[1]:>9,.1f} ms  {shown}", flush=True)
    return answer


async def to_the_end(runtime: aj.Runtime, **criteria: Any) -> int:
    found, cursor, pages = 0, None, 0
    while pages == 0 or cursor is not None:
        page = await runtime.runs.list(limit=100, cursor=cursor, **criteria)
        found, cursor, pages = found + len(page), page.cursor, pages + 1
    return found


async def hundredth(runtime: aj.Runtime) -> str | None:
    cursor = None
    for _ in range(99):
        cursor = (await runtime.runs.list(limit=100, cursor=cursor)).cursor
    return cursor


async def look(trial: Trial, runs: int, waiting: int) -> None:
    """Fill the store, and ask it what people ask."""
    runtime = aj.Runtime(store=trial.plan.store, namespace=trial.plan.name)
    async with runtime.client():
        began = time.perf_counter()
        await fill(runtime.store.engine, runs + waiting, namespace=trial.plan.name, waiting=waiting)
        taken = time.perf_counter() - began
        say(f"{trial.system.store}: {runs:,} runs that are over, {waiting:,} that wait, filled in {taken:.0f} s")
        listed = runtime.runs.list
        await timed("first page", lambda: listed(limit=100))
        cursor = await hundredth(runtime)
        await timed("100th page", lambda: listed(limit=100, cursor=cursor))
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
            ("tenant=nobody", {"tenant": "nobody"}),
            ("search=someone-77@", {"search": "someone-77@"}),
            ("search=noop someone-77@, 0.15 s", {"search": "noop someone-77@", "search_seconds": 0.15}),
        )
        for label, criteria in searches:
            await timed(label, partial(listed, limit=100, **criteria))
        began = time.perf_counter()
        found = await to_the_end(runtime, search="someone-77@")
        print(f"  {'search to the end':<34} {(time.perf_counter() - began) * 1e3:>9,.1f} ms  {found} runs", flush=True)
        oldest = (await runtime.store.runs.list(aj.RunFilter(), limit=1, cursor=None, oldest_first=True))[0].id
        await timed("find the oldest run by its end", lambda: runtime.runs.find(oldest[-12:]))
        await timed("counts", runtime.runs.counts)
        await timed("counts, job=bench:rare", lambda: runtime.runs.counts(job="bench:rare"))
        await timed("count_by_state", runtime.runs.count_by_state)
        await timed("count_by_state, job=bench:rare", lambda: runtime.runs.count_by_state(job="bench:rare"))
        await timed("queues.list", runtime.queues.list)
        await measure_pages(runtime)


async def measure_pages(runtime: aj.Runtime) -> None:
    """The pages of the dashboard, each time of a new one: nothing is known from before."""

    async def ask(page: str) -> None:
        site = httpx.ASGITransport(Dashboard(runtime, authorize=local_user))
        async with httpx.AsyncClient(transport=site, base_url="http://localhost", timeout=60) as browser:
            (await browser.get(page)).raise_for_status()

    for page in PAGES:
        await timed(f"page {page}", partial(ask, page))
    site, times = httpx.ASGITransport(Dashboard(runtime, authorize=local_user)), list[tuple[float, str]]()
    async with httpx.AsyncClient(transport=site, base_url="http://localhost", timeout=60) as browser:
        for _ in range(VISITS):
            for page in PAGES:
                began = time.perf_counter()
                (await browser.get(page)).raise_for_status()
                times.append(((time.perf_counter() - began) * 1e3, page))
            await asyncio.sleep(1)
    for share in (0.5, 0.95):
        at, page = sorted(times)[int(share * len(times))]
        print(f"  {f'pages of an open dashboard, p{100 * share:.0f}':<34} {at:>9,.1f} ms  {page}", flush=True)


VISITS = 20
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
    *("/jobs", "/runs/bulk?verb=retry&scope=all&q=state:dead_lettered"),
)


async def replace_half(trial: Trial, runs: int) -> None:
    async with aj.Runtime(store=trial.plan.store, namespace=trial.plan.name).client() as runtime:
        before, after = await turned_over(runtime.store, trial.plan.name, runs)
    say(f"  {'tables after half was replaced':<34} {after / 1e9:>9,.1f} GB  {after / before:.0%}")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.scale.many_runs", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=at_least_one, default=1_000_000, help="that are over")
    parser.add_argument("--waiting", type=at_least_one, default=100_000)
    parser.add_argument("--drained", type=at_least_one, default=10_000, help="at a time")
    parser.add_argument("--repeat", type=at_least_one, default=3)
    parser.add_argument("--folder", type=Path, default=Path("/var/tmp"))
    parser.add_argument("--only", choices=(SQLITE, POSTGRESQL))
    asked = parse(parser)
    if 2 * asked.repeat * asked.drained > asked.waiting:
        parser.error("more runs have to wait: each repeat drains twice")
    for store in (SQLITE, POSTGRESQL) if asked.only is None else (asked.only,):
        if why := missing([store]):
            say(f"{store}: skipped, {why}")
            continue
        with Trial(SYSTEMS[f"{OURS} {store}"], folder=asked.folder) as trial:
            asyncio.run(look(trial, asked.runs, asked.waiting))
            compare_drains(trial, asked.drained, asked.repeat)
            if store == POSTGRESQL:
                asyncio.run(replace_half(trial, asked.runs + asked.waiting))


if __name__ == "__main__":
    main()
