"""Measure the latency that a dispatch adds to a web request.

    python -m benchmarks.overhead.web [--frameworks starlette fastapi aiohttp]
        [--on sqlite postgresql rabbitmq+postgresql] [--in-thread] [--rate 200] [--seconds 3] [--windows 7]

Requests alternate between an endpoint that dispatches and one that does not. Each
receives `rate` requests per second on a fixed schedule, regardless of response times.
No worker performs the runs.

Each window yields the p50 and p99 of both endpoints. The output shows the medians over
all windows in milliseconds, and separately over the quiet windows, in which the plain
endpoint's p99 was at most 2 ms.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import sys
import tempfile
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from benchmarks.harness import servers
from benchmarks.harness.command import parse, positive_float, positive_int
from benchmarks.harness.workloads import quantile
from benchmarks.overhead.web_server import FRAMEWORKS
from benchmarks.systems import POSTGRESQL, RABBITMQ
from tests.support.ports import free_port

STARTUP_TIMEOUT = 100.0
WARM_UP_SECONDS = 1.0
QUIET_MILLISECONDS = 2.0
HEADERS = {"x-tenant": "acme", "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
"""The headers that the middleware reads."""
STORES = ("sqlite", "postgresql", "rabbitmq+postgresql")


@dataclass(frozen=True, slots=True)
class Window:
    """The sorted response times of both endpoints, in milliseconds."""

    plain: list[float]
    dispatching: list[float]

    def added(self, q: float) -> float:
        return quantile(self.dispatching, q) - quantile(self.plain, q)

    @property
    def is_quiet(self) -> bool:
        """Whether the plain endpoint stayed fast, which indicates an idle machine."""
        return quantile(self.plain, 0.99) <= QUIET_MILLISECONDS


@asynccontextmanager
async def serving(framework: str, settings: Mapping[str, str]) -> AsyncGenerator[str]:
    """Start a server process with these `ACTORJOBS_*` settings, and yield its URL."""
    port = free_port()
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "benchmarks.overhead.web_server", framework, str(port)),
        env={**inherited, **settings},
        cwd=Path(__file__).parents[2],
    )
    try:
        await _wait_until_listening(process, port)
        yield f"http://127.0.0.1:{port}"
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def _wait_until_listening(process: asyncio.subprocess.Process, port: int) -> None:
    deadline = time.monotonic() + STARTUP_TIMEOUT
    while True:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            if process.returncode is not None or time.monotonic() > deadline:
                raise RuntimeError(f"The server is not listening (exit status {process.returncode}).") from None
            await asyncio.sleep(0.1)
        else:
            writer.close()
            return


async def measure(url: str, *, rate: float, seconds: float, windows: int, in_thread: bool = False) -> list[Window]:
    """Request both endpoints alternately, each `rate` times per second."""
    suffix = "-thread" if in_thread else ""
    paths = (f"{url}/plain{suffix}", f"{url}/dispatch{suffix}")
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), headers=HEADERS) as http:
        await _window(http, paths, rate, WARM_UP_SECONDS)
        return [await _window(http, paths, rate, seconds) for _ in range(windows)]


async def _window(http: aiohttp.ClientSession, paths: tuple[str, str], rate: float, seconds: float) -> Window:
    async def time_request(path: str) -> float:
        started_at = time.perf_counter()
        async with http.get(path) as response:
            await response.read()
            response.raise_for_status()
        return (time.perf_counter() - started_at) * 1000

    loop = asyncio.get_running_loop()
    started_at = loop.time()
    requests: list[asyncio.Task[float]] = []
    for number in range(round(rate * seconds) * 2):
        await asyncio.sleep(started_at + number / rate / 2 - loop.time())
        requests.append(asyncio.create_task(time_request(paths[number % 2])))
    durations = await asyncio.gather(*requests)
    return Window(plain=sorted(durations[::2]), dispatching=sorted(durations[1::2]))


def added(windows: list[Window], q: float) -> float:
    """Return the milliseconds added to quantile `q`, as the median over the windows."""
    return statistics.median(window.added(q) for window in windows)


def _summarize_quiet(windows: list[Window]) -> str:
    """Format the number of quiet windows and the added p99 latency in them."""
    quiet = [window for window in windows if window.is_quiet]
    return f"{len(quiet)}: {added(quiet, 0.99):.2f}" if quiet else "none"


@asynccontextmanager
async def _settings(on: str, directory: str) -> AsyncGenerator[dict[str, str]]:
    if on == "sqlite":
        yield {"ACTORJOBS_STORE_URL": f"sqlite:///{directory}/runs.db"}
        return
    broker = servers.server_url(RABBITMQ) if RABBITMQ in on else None
    if reason := servers.missing([POSTGRESQL, *([RABBITMQ] if RABBITMQ in on else [])]):
        raise SystemExit(f"{on}: {reason}")
    url = await servers.server_store(POSTGRESQL)
    assert url is not None
    namespace = f"bench-web-{os.getpid()}"
    settings = {"ACTORJOBS_STORE_URL": url, "ACTORJOBS_NAMESPACE": namespace}
    try:
        yield settings if broker is None else {**settings, "ACTORJOBS_BROKER_URL": broker}
    finally:
        await servers.drop_database(url)
        if broker is not None:
            await servers.delete_namespace(broker, namespace, ["default"])


async def main(args: argparse.Namespace) -> None:
    print(f"{'':32} plain p50    p99   dispatching p50    p99   added to p99   quiet windows")
    for on in args.on:
        for framework in args.frameworks:
            with tempfile.TemporaryDirectory() as directory:
                async with _settings(on, directory) as settings, serving(framework, settings) as url:
                    windows = await measure(
                        url,
                        rate=args.rate,
                        seconds=args.seconds,
                        windows=args.windows,
                        in_thread=args.in_thread,
                    )
            plain = [statistics.median(quantile(window.plain, q) for window in windows) for q in (0.5, 0.99)]
            dispatching = [
                statistics.median(quantile(window.dispatching, q) for window in windows) for q in (0.5, 0.99)
            ]
            print(
                f"{f'{framework} on {on}':32} {plain[0]:9.2f} {plain[1]:6.2f} {dispatching[0]:17.2f} "
                f"{dispatching[1]:6.2f} {added(windows, 0.99):14.2f} {_summarize_quiet(windows):>15}",
                flush=True,
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overhead.web", description=__doc__)
    parser.add_argument("--frameworks", nargs="+", choices=FRAMEWORKS, default=FRAMEWORKS)
    parser.add_argument("--on", nargs="+", choices=STORES, default=("sqlite",))
    parser.add_argument("--in-thread", action="store_true", help="plain functions, which call dispatch_sync")
    parser.add_argument("--rate", type=positive_float, default=200.0)
    parser.add_argument("--seconds", type=positive_float, default=3.0)
    parser.add_argument("--windows", type=positive_int, default=7)
    asyncio.run(main(parse(parser)))
