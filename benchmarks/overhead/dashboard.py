"""Measure how much open dashboard pages slow down a busy worker.

    python -m benchmarks.overhead.dashboard [--pages 50] [--runs 60000] [--repeat 3] [--systems sqlite postgresql]

One worker process drains empty runs, alternately with and without open pages. Each page
behaves like a browser: it subscribes to server-sent events and reloads after a change,
at most every two seconds. All processes share the machine.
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
from actorjobs._model.run import RunFilter
from benchmarks.features.batches import SQLITE, empty, new_store
from benchmarks.harness.command import parse, positive_int
from benchmarks.harness.plan import ROOT, bare_environment
from benchmarks.systems import POSTGRESQL

PAGES = ("/", "/runs", "/queues", "/workers", "/errors")
CHUNK = 5000
RELOAD_INTERVAL = 2.0
PORT = 18_090
runtime = aj.Runtime(jobs=[empty], queues={"bench": 100})


def start_command(store: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Start an `actorjobs` command against the store."""
    command = [sys.executable, "-m", "actorjobs", *arguments]
    return subprocess.Popen(command, cwd=ROOT, env=bare_environment() | {"ACTORJOBS_STORE_URL": store})


async def watch(browser: httpx.AsyncClient, page: str) -> None:
    """Reload a page after every change, until canceled."""
    while True:
        async with browser.stream("GET", "/live") as events:
            async for line in events.aiter_lines():
                if line == "event: changed":
                    await browser.get(page, headers={"hx-request": "true"})
                    await asyncio.sleep(RELOAD_INTERVAL)


@asynccontextmanager
async def open_pages(store: str, pages: int) -> AsyncGenerator[None]:
    """Start the dashboard and keep `pages` pages open."""
    if not pages:
        yield
        return
    dashboard = start_command(store, "dashboard", "--no-token", "--port", str(PORT))
    opened_at = time.monotonic()
    limits = httpx.Limits(max_connections=None)
    async with httpx.AsyncClient(base_url=f"http://localhost:{PORT}", timeout=60, limits=limits) as browser:
        while True:
            try:
                await browser.get("/")
                break
            except httpx.TransportError:
                await asyncio.sleep(0.1)
        tasks = [asyncio.create_task(watch(browser, PAGES[number % len(PAGES)])) for number in range(pages)]
        yield
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    elapsed = time.monotonic() - opened_at
    print(f"  dashboard process: {100 * stop(dashboard) / elapsed:.0f}% of a core", flush=True)


def stop(process: subprocess.Popen[bytes]) -> float:
    """Terminate a process and return the CPU seconds that it used."""
    process.send_signal(signal.SIGTERM)
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    return used.ru_utime + used.ru_stime


async def measure_drain(store: str, runs: int, pages: int) -> float:
    """Return the drain rate in runs per second."""
    client = aj.Runtime(store=store, jobs=[empty])
    async with client.client():
        for low in range(0, runs, CHUNK):
            await client.dispatch_many([empty.envelope(n) for n in range(low, min(low + CHUNK, runs))])
        async with open_pages(store, pages):
            worker = start_command(store, "worker", "benchmarks.overhead.dashboard:runtime", "--log-level", "warning")
            remaining = runs
            while remaining:
                await asyncio.sleep(0.3)
                remaining = sum(queue.waiting + queue.running for queue in await client.queues.list())
            stop(worker)
        runs_at_edges = [run async for run in _first_and_last_runs(client)]
    started_at = min(run.attempted_at or run.inserted_at for run in runs_at_edges)
    return runs / (max(run.finished_at or started_at for run in runs_at_edges) - started_at).total_seconds()


async def _first_and_last_runs(client: aj.Runtime) -> AsyncGenerator[aj.types.Run]:
    """Yield the newest and oldest runs, which include the first start and last end."""
    newest = await client.runs.list(limit=1000)
    oldest = await client._session.store.runs.list(RunFilter(), limit=1000, cursor=None, oldest_first=True)
    for page in (newest, oldest):
        for run in page:
            yield run


async def compare(system: str, args: argparse.Namespace) -> None:
    rates: dict[int, list[float]] = {0: [], args.pages: []}
    for pages in (0, args.pages) * args.repeat:
        async with new_store(system) as store:
            if store is None:
                print(f"{system}: skipped, no server is configured")
                return
            rates[pages].append(await measure_drain(store, args.runs, pages))
    without_pages = median(rates[0])
    with_pages = median(rates[args.pages])
    share = f"{args.pages} pages open ({with_pages / without_pages:.0%})"
    print(f"{system}: {without_pages:,.0f}/s with no pages open, {with_pages:,.0f}/s with {share}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pages", type=positive_int, default=50)
    parser.add_argument("--runs", type=positive_int, default=60_000)
    parser.add_argument("--repeat", type=positive_int, default=3)
    parser.add_argument("--systems", nargs="+", choices=(SQLITE, POSTGRESQL), default=[SQLITE, POSTGRESQL])
    args = parse(parser)
    print(f"load: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    for system in args.systems:
        asyncio.run(compare(system, args))


if __name__ == "__main__":
    main()
