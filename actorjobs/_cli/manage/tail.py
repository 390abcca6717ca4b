"""`actorjobs runs tail`: follow what happens to runs."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Annotated, Any

import typer

from actorjobs._admin.filters import parse_time
from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._cli.connection import AppOption, JsonOption
from actorjobs._cli.interrupts import ignore_interrupts
from actorjobs._cli.output import cell, print_error, print_json
from actorjobs._cli.selection import Job, Queue, Tenant
from actorjobs._runtime import Change, Runtime
from actorjobs._tasks import start_task

LONGEST_CLOSING_SECONDS = 0.7


def tail(
    state: Annotated[list[str] | None, typer.Option(help="Only changes to this state; may be repeated.")] = None,
    job: Job = None,
    queue: Queue = None,
    tenant: Tenant = None,
    since: Annotated[
        str | None, typer.Option(help="Start at this time: 2026-01-31T12:00Z, or 15m, 2h, 7d ago. Default: now.")
    ] = None,
    limit: Annotated[int | None, typer.Option(min=1, help="Exit after this many lines.")] = None,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Follow what happens to runs in all processes, until Ctrl-C."""
    start = None if since is None else parse_time("--since", since)

    async def work(runtime: Runtime) -> None:
        changes: Any = runtime.runs.tail(
            state=state or None, job=job, queue=queue, tenant=tenant, since=start, on_skipped=_warn_of_missing
        )
        lines = 0
        async with aclosing(changes):
            async for change in changes:
                _print(change, as_json)
                lines += 1
                if lines == limit:
                    return

    with suppress(KeyboardInterrupt):
        asyncio.run(_until_interrupted(load_app_if_any(app_name), work))


async def _until_interrupted(runtime: Runtime, work: Callable[[Runtime], Awaitable[None]]) -> None:
    """Run `work` with an open client until it ends or SIGINT arrives.

    SIGINT must not raise `KeyboardInterrupt` here: if that comes while a thread starts or ends, the thread is never
    joined, and Python waits for it at its exit.
    """

    async def connected() -> None:
        async with runtime.client():
            await work(runtime)

    loop, task = asyncio.get_running_loop(), start_task(connected())

    def stop(_number: int, _frame: object) -> None:
        ignore_interrupts()
        _exit_soon()
        loop.call_soon_threadsafe(task.cancel)

    before = signal.signal(signal.SIGINT, stop)
    with suppress(asyncio.CancelledError):
        await task
    if signal.getsignal(signal.SIGINT) is stop:
        signal.signal(signal.SIGINT, before)


def _exit_soon() -> None:
    """Exit with 0 even if closing the client takes longer: this command only reads, so nothing is lost."""
    timer = threading.Timer(LONGEST_CLOSING_SECONDS, os._exit, (0,))
    timer.daemon = True
    timer.start()


def _print(change: Change, as_json: bool) -> None:
    if as_json:
        print_json(change)
    else:
        entry = change.entry
        said = {key: value for key, value in entry.detail.items() if key != "worker"}
        detail = "".join(f"  {key}: {next(iter(str(value).splitlines()), '')}" for key, value in said.items())
        at = f"{entry.at:%H:%M:%S.%f}"[:-3] + "Z"
        line = f"{at}  {change.run_id}  {change.job}  {entry.event} -> {entry.state}  attempt {entry.attempt}{detail}"
        sys.stdout.write(cell(line).plain + "\n")
    sys.stdout.flush()


def _warn_of_missing(count: int) -> None:
    print_error(f"{count} more runs have changed and are not shown: select fewer with --job or --queue")
