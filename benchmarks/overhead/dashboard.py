"""What open dashboards cost a worker that drains at full speed.

    python -m benchmarks.overhead.dashboard [--pages 50] [--runs 60000] [--repeat 3] [--systems sqlite postgresql]

One worker process drains empty runs, with nobody watching and with so many pages open, in turn. The pages are followed
as a browser does: server-sent events, and a request after each change, at most every two seconds. Worker, dashboard,
database and the pages share the machine.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from statistics import median

import httpx

import actorjobs as aj
from benchmarks.features.batches import SQLITE, empty, new_store
from benchmarks.harness.command import at_least_one, parse
from benchmarks.harness.plan import ROOT, bare_environment
from benchmarks.systems import POSTGRESQL

PAGES = ("/", "/runs", "/queues", "/workers", "/errors")
CHUNK = 5000
IDLE_POLL_INTERVAL = 2.0
PORT = 18_090
runtime = aj.Runtime(jobs=[empty], queues={"bench": 100})


def started(store: str, *arguments: str) -> subprocess.Popen[bytes]:
    """A process of actorjobs on this store."""
    command = [sys.executable, "-m", "actorjobs", *arguments]
    return subprocess.Popen(command, cwd=ROOT, env=bare_environment() | {"ACTORJOBS_STORE_URL": store})


async def watch(browser: httpx.AsyncClient, page: str) -> None:
    """Follow a page for ever."""
    while True:
        async with browser.stream("GET", "/live") as events:
            async for line in events.aiter_lines():
                if line == "event: changed":
                    await browser.get(page, headers={"hx-request": "true"})
                    await asyncio.sleep(IDLE_POLL_INTERVAL)


@asynccontextmanager
async def watched(store: str, pages: int) -> AsyncGenerator[None]:
    """So many pages are open."""
    if not pages:
        yield
        return
    dashboard, watching_since = started(store, "dashboard", "--no-token", "--port", str(PORT)), time.monotonic()
    limits = httpx.Limits(max_connections=None)
    async with httpx.AsyncClient(base_url=f"http://localhost:{PORT}", timeout=60, limits=limits) as browser:
        while True:
            try:
                await browser.get("/")
                break
            except httpx.TransportError:
                await asyncio.sleep(0.1)
        watching = [asyncio.create_task(watch(browser, PAGES[number % len(PAGES)])) for number in range(pages)]
        yield
        for task in watching:
            task.cancel()
        await asyncio.wait(watching)
    began = time.monotonic() - watching_since
    print(f"  the dashboard's process took {100 * stop(dashboard) / began:.0f} % of a core", flush=True)


def stop(process: subprocess.Popen[bytes]) -> float:
    """End a process. Returns the seconds of processor time that it took."""
    process.send_signal(signal.SIGTERM)
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return used.ru_utime + used.ru_stime


async def drained(store: str, runs: int, pages: int) -> float:
    """Runs a second."""
    client = aj.Runtime(store=store, jobs=[empty])
    async with client.client():
        for low in range(0, runs, CHUNK):
            await client.dispatch_many([empty.envelope(n) for n in range(low, min(low + CHUNK, runs))])
        async with watched(store, pages):
            worker = started(store, "worker", "benchmarks.overhead.dashboard:runtime", "--log-level", "warning")
            left = runs
            while left:
                await asyncio.sleep(0.3)
                left = sum(queue.waiting + queue.running for queue in await client.queues.list())
            stop(worker)
        ended = [run async for run in _edges(client)]
    began = min(run.attempted_at or run.inserted_at for run in ended)
    return runs / (max(run.finished_at or began for run in ended) - began).total_seconds()


async def _edges(client: aj.Runtime) -> AsyncGenerator[aj.Run]:
    """The first and the last runs, which began first and ended last."""
    newest = await client.runs.list(limit=1000)
    oldest = await client.store.runs.list(aj.RunFilter(), limit=1000, cursor=None, oldest_first=True)
    for page in (newest, oldest):
        for run in page:
            yield run


async def compare(system: str, asked: argparse.Namespace) -> None:
    rates: dict[int, list[float]] = {0: [], asked.pages: []}
    for pages in (0, asked.pages) * asked.repeat:
        async with new_store(system) as store:
            if store is None:
                print(f"{system}: skipped, there is no server")
                return
            rates[pages].append(await drained(store, asked.runs, pages))
    alone, watched_ = median(rates[0]), median(rates[asked.pages])
    share = f"{asked.pages} pages open ({watched_ / alone:.0%})"
    print(f"{system}: {alone:,.0f}/s with nobody watching, {watched_:,.0f}/s with {share}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pages", type=at_least_one, default=50)
    parser.add_argument("--runs", type=at_least_one, default=60_000)
    parser.add_argument("--repeat", type=at_least_one, default=3)
    parser.add_argument("--systems", nargs="+", choices=(SQLITE, POSTGRESQL), default=[SQLITE, POSTGRESQL])
    asked = parse(parser)
    print(f"load: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    for system in asked.systems:
        asyncio.run(compare(system, asked))


if __name__ == "__main__":
    main()
