"""`actorjobs demo`: reads signups from a file, dispatches them, shows the progress and checks the result."""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path

from rich.live import Live
from rich.table import Table

import actorjobs as aj
from actorjobs import _codec as codec
from actorjobs._cli.connection import connected_store
from actorjobs._cli.demo.jobs import Signup, deliver, make_runtime, welcome
from actorjobs._cli.demo.servers import Servers, running_servers
from actorjobs._cli.deploy.dashboard import DEFAULT_PORT, serve
from actorjobs._cli.manage.runs import print_run
from actorjobs._cli.output import STYLES, cell, console, print_line, print_table
from actorjobs._model.lifecycle import TERMINAL
from actorjobs.config import load_settings

FILE_NAME = "signups.jsonl"
GROUP_ROWS = 500
REFRESH_SECONDS = 0.2
LONGEST_SECONDS = 900.0
DATABASE = "actorjobs-demo.db"


@dataclass(frozen=True)
class Result:
    """The number of runs that were created, of signups that were in the file twice, and of runs in each state."""

    created: int
    repeated: int
    counts: Mapping[aj.RunState, int]
    seconds: float


def run_demo(*, with_dashboard: bool = False) -> int:
    """Run the demo; the exit status is 1 if the record of the runs does not match what the servers received. With the
    dashboard it goes on until a signal arrives."""
    logging.getLogger("mail.log").setLevel(logging.CRITICAL)
    return 1 if asyncio.run(_run(with_dashboard=with_dashboard)) else 0


async def _run(*, with_dashboard: bool) -> Sequence[str]:
    namespace = f"demo-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    is_given = "ACTORJOBS_STORE_URL" in os.environ or os.environ.get("ACTORJOBS_STORE_URL_FILE")
    store = None if is_given else f"sqlite:///{Path.cwd() / DATABASE}"
    envelopes = read_signups()
    async with connected_store(load_settings(store_url=store)) as opened:
        await opened.migrate()
    async with running_servers() as servers:
        runtime = make_runtime(namespace=namespace, store=store, smtp_port=servers.smtp_port, web_port=servers.web_port)
        async with runtime:
            result = await perform(runtime, envelopes)
            await show_record(runtime, result)
            problems = await check(runtime, servers, envelopes, result)
            for problem in problems:
                console().print(cell(f"ERROR: {problem}"), style="bold red")
            variables = f"ACTORJOBS_NAMESPACE={namespace}"
            variables += f" ACTORJOBS_STORE_URL={runtime.store.url}" if store else ""
            print_line("")
            print_line(f"All runs are in {runtime.store.url}. To look at them:")
            for command in ("runs count", "runs list --state dead_lettered", "runs show RUN"):
                print_line(f"  {variables} {executable_name()} {command}")
            if with_dashboard:
                await serve(runtime, "127.0.0.1", DEFAULT_PORT)
    return problems


def read_signups() -> list[aj.Envelope]:
    """One envelope for each valid line of the file, with the email address as idempotency key."""
    packaged = Path(str(resources.files("actorjobs._cli.demo").joinpath(FILE_NAME)))
    path = packaged if packaged.is_file() else Path(__file__).parents[3] / "examples" / FILE_NAME
    envelopes: list[aj.Envelope] = []
    refused: list[tuple[int, str]] = []
    for number, line in enumerate(path.read_bytes().splitlines(), start=1):
        try:
            signup = Signup.model_validate(welcome.definition.encode_payload(codec.parse(line)))
            envelopes.append(welcome.envelope(signup, idempotency_key=signup.email))
        except aj.PayloadInvalid as error:
            refused.append((number, str(error)))
    print_table(f"{len(envelopes)} signups read, {len(refused)} invalid lines refused", ("line", "reason"), refused)
    return envelopes


async def perform(runtime: aj.Runtime, envelopes: Sequence[aj.Envelope]) -> Result:
    """Dispatch the signups, and show the states until all runs have ended."""
    began = time.monotonic()
    handles: list[aj.RunHandle[object]] = []
    for start in range(0, len(envelopes), GROUP_ROWS):
        handles += await runtime.dispatch_many(envelopes[start : start + GROUP_ROWS])
    with Live(refresh_per_second=8, transient=True) as live:
        while True:
            counts = await runtime.runs.count_by_state()
            seconds = time.monotonic() - began
            live.update(chart(counts, seconds))
            if seconds > LONGEST_SECONDS or not any(counts[state] for state in counts.keys() - TERMINAL):
                break
            await asyncio.sleep(REFRESH_SECONDS)
    repeated = sum(handle.existing for handle in handles)
    return Result(created=len(handles) - repeated, repeated=repeated, counts=counts, seconds=seconds)


def chart(counts: Mapping[aj.RunState, int], seconds: float) -> Table:
    """The number of runs in each state, with bars."""
    total = max(1, sum(counts.values()))
    table = Table(title=f"{seconds:5.1f} s", title_justify="left", box=None, show_header=False)
    for state, number in counts.items():
        bar = "█" * round(40 * number / total) or ("▏" if number else "")
        table.add_row(cell(state), f"{number:>6}", f"[{STYLES.get(state, 'blue')}]{bar}[/]")
    return table


async def show_record(runtime: aj.Runtime, result: Result) -> None:
    """Print the states, the attempts of each job, some dead letters and the history of one run."""
    print_table(
        f"{result.created} signups accepted ({result.repeated} lines were repeated) in {result.seconds:.1f} s",
        ("state", "runs"),
        [(state, number) for state, number in result.counts.items() if number],
    )
    runs = await every_run(runtime)
    rows: list[tuple[object, ...]] = []
    for job in (welcome.name, deliver.name):
        tries = [run.attempt for run in runs if run.job == job]
        dead = sum(run.job == job and run.state is aj.RunState.DEAD_LETTERED for run in runs)
        rows.append((job, len(tries), sum(tries), sum(tries) - len(tries), sum(n > 1 for n in tries), dead))
    print_table("attempts", ("job", "runs", "attempts", "retries", "runs retried", "dead letters"), rows)
    dead_letters = [run for run in runs if run.state is aj.RunState.DEAD_LETTERED]
    print_table(
        "dead letters (the first five)",
        ("run", "reason", "last error"),
        [(run.id, run.reason, run.errors[-1].message) for run in dead_letters[:5]],
    )
    run = max((run for run in runs if run.state is aj.RunState.SUCCEEDED), key=lambda run: run.attempt)
    print_line("The run with the most attempts:")
    print_run(run, await runtime.runs.attempts(run.id), await runtime.runs.history(run.id))


async def every_run(runtime: aj.Runtime) -> list[aj.Run]:
    page = await runtime.runs.list(limit=1000)
    runs = list(page.runs)
    while page.cursor is not None:
        page = await runtime.runs.list(limit=1000, cursor=page.cursor)
        runs += page.runs
    return runs


async def check(
    runtime: aj.Runtime, servers: Servers, envelopes: Sequence[aj.Envelope], result: Result
) -> Sequence[str]:
    """Compare the record of the runs with what the servers received, and return all differences."""
    problems: list[str] = []
    unfinished = sum(number for state, number in result.counts.items() if state not in TERMINAL)
    if unfinished:
        problems.append(f"{unfinished} runs had not ended after {LONGEST_SECONDS:.0f} s")
    addresses = {envelope.idempotency_key for envelope in envelopes}
    mailed = servers.mail.delivered
    if set(mailed) != addresses or result.created != len(addresses):
        problems.append(
            f"{len(addresses)} people signed up, {result.created} runs were created, {len(mailed)} got mail"
        )
    if more := [address for address, times in mailed.items() if times > 1]:
        problems.append(f"{len(more)} people got more than one mail")
    webhooks = await runtime.runs.count_by_state(job=deliver.name)
    succeeded, arrived = webhooks[aj.RunState.SUCCEEDED], len(servers.web.accepted)
    if succeeded != arrived:
        problems.append(f"{succeeded} webhooks succeeded, {arrived} arrived")
    if not (servers.mail.rejected and servers.web.rejected and webhooks[aj.RunState.DEAD_LETTERED]):
        problems.append("the servers refused nothing, so the demo showed no retry")
    return problems


def executable_name() -> str:
    """How to call this `actorjobs` in the shell: by its name or, if the shell would not find it, by its path."""
    path = str(Path(sys.executable).with_name("actorjobs"))
    return "actorjobs" if shutil.which("actorjobs") == path else path
