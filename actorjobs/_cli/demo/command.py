"""Dispatch the demo's signups, show their progress, and verify the result."""

from __future__ import annotations

import asyncio
import logging
import os
import secrets
import shutil
import signal
import sysconfig
import time
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path

from rich.live import Live
from rich.table import Table

import actorjobs as aj
from actorjobs import _codec as codec
from actorjobs._cli.connection import connected_store
from actorjobs._cli.demo.jobs import Notice, deliver, make_runtime, welcome
from actorjobs._cli.demo.rabbitmq import QueueMonitor, temporary_namespace
from actorjobs._cli.demo.servers import Servers, running_servers
from actorjobs._cli.demo.traces import TraceExport
from actorjobs._cli.deploy.dashboard import DEFAULT_PORT, serve
from actorjobs._cli.manage.runs import print_run
from actorjobs._cli.output import STYLES, cell, console, print_line, print_table
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._support.sequences import batched
from actorjobs._support.text import plural
from actorjobs.config import EMBEDDED, Settings, load_settings
from actorjobs.errors import InvalidOption

FILE_NAME = "signups.jsonl"
CHUNK_SIZE = 500
REFRESH_SECONDS = 0.2
TIMEOUT_SECONDS = 900.0
DATABASE = "actorjobs-demo.db"
ENV_FILE = "actorjobs-demo.env"
PROGRESS_LINES = 5
INTRODUCTION = (
    "This demo sends welcome emails and webhooks for over 2,000 signups, and its failures are intentional: some "
    "input is invalid, both local servers reject requests at first, and a few users have unsubscribed."
)


@dataclass(frozen=True)
class Result:
    """The outcome of the demo. `duplicates` counts repeated signups in the file."""

    created: int
    duplicates: int
    counts: Mapping[str, int]
    seconds: float


def run_demo(*, dashboard: bool, rabbitmq: bool, otlp_url: str | None, verbose: bool) -> int:
    """Run the demo, and return 1 if a check or the trace export fails.

    With `dashboard`, keep serving the dashboard until a signal arrives.
    """
    logging.getLogger("mail.log").setLevel(logging.CRITICAL)
    if not verbose:  # The intentional failures are logged as warnings.
        logging.getLogger("actorjobs").setLevel(logging.ERROR)
    # The random suffix keeps concurrent demos from deleting each other's data.
    namespace = f"demo-{datetime.now(UTC):%Y%m%d-%H%M%S}-{secrets.token_hex(2)}"
    has_store_url = "ACTORJOBS_STORE_URL" in os.environ or os.environ.get("ACTORJOBS_STORE_URL_FILE")
    store = None if has_store_url else f"sqlite:///{Path.cwd() / DATABASE}"
    settings = load_settings(store_url=store, namespace=namespace)
    if rabbitmq and settings.broker_url == EMBEDDED:
        raise InvalidOption("--rabbitmq needs a server. Set ACTORJOBS_BROKER_URL, or let scripts/demo start one.")
    export = None if otlp_url is None else TraceExport(otlp_url)
    # Clean up after SIGTERM as after Ctrl-C, even in a background job, where the shell has disabled SIGINT.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda _number, _frame: signal.raise_signal(signal.SIGINT))
    demo = _run(settings, store, export, dashboard=dashboard, rabbitmq=rabbitmq, verbose=verbose)
    return 1 if asyncio.run(demo) else 0


async def _run(
    settings: Settings, store: str | None, export: TraceExport | None, *, dashboard: bool, rabbitmq: bool, verbose: bool
) -> Sequence[str]:
    print_paragraph(INTRODUCTION)
    envelopes = read_signups(verbose=verbose)
    async with connected_store(settings) as connected:
        await connected.migrate()
    async with temporary_namespace(settings) if rabbitmq else nullcontext(), running_servers() as servers:
        runtime = make_runtime(
            namespace=settings.namespace, store=store, smtp_port=servers.smtp_port, web_port=servers.web.server_port
        )
        async with runtime:
            monitor = QueueMonitor(settings) if rabbitmq else None
            async with nullcontext() if monitor is None else monitor.polling(servers.mail):
                result = await dispatch_and_wait(runtime, envelopes)
            trace_id = None if export is None else await trace_retried_webhook(runtime, servers)
            await print_report(runtime, verbose=verbose)
            errors = list(await verify(runtime, servers, envelopes, result))
            if monitor is not None:
                monitor.print_queues()
                if not monitor.retries:
                    errors.append("No retry appeared in RabbitMQ's delay queues.")
            if export is not None:
                errors += await finish_export(export, trace_id)
            for error in errors:
                console().print(cell(f"ERROR: {error}"), style="bold red")
            if not errors:
                print_result(servers, result)
            if not (rabbitmq or dashboard):
                print_command(settings.namespace, store)
            if dashboard:
                await serve(runtime, "127.0.0.1", DEFAULT_PORT)
    return errors


async def trace_retried_webhook(runtime: aj.Runtime, servers: Servers) -> str | None:
    """Deliver one more webhook, which is rejected twice, and return its trace ID.

    The other retries happen early, and a viewer may keep only the latest traces.
    """
    servers.web.reject_next = 2
    handle = await deliver.dispatch(Notice(email="latecomer@example.org", plan="team"))
    await handle.result(timeout=TIMEOUT_SECONDS)
    return (await runtime.runs.get(handle.id)).trace_id


async def finish_export(export: TraceExport, trace_id: str | None) -> Sequence[str]:
    """Flush the traces, print the ID of the last trace, and return any errors."""
    error = await asyncio.to_thread(export.finish)
    if error is not None:
        return [f"Could not export the traces. Check the --otlp URL and OTEL_EXPORTER_OTLP_PROTOCOL. {error}"]
    print_line(f"Exported the traces. The last one shows a webhook that was retried twice: {trace_id}")
    return []


def print_paragraph(text: str, style: str = "") -> None:
    console().print(cell(text), style=style)
    print_line("")


def print_result(servers: Servers, result: Result) -> None:
    """Print the result, which `verify` has compared with what the servers received."""
    print_line(f"Actors kept {len(servers.mail.sessions)} SMTP connections open for all the emails.")
    print_line(f"Idempotency keys dropped {plural(result.duplicates, 'duplicate signup')}.")
    print_paragraph(
        f"The {result.counts[aj.RunState.DEAD_LETTERED]} dead letters are the webhooks of the unsubscribed users."
    )
    print_paragraph(
        f"Verified in {result.seconds:.1f} s: {result.created:,} users got one email each, and "
        f"{plural(len(servers.web.accepted), 'webhook')} arrived.",
        style="bold green",
    )


def print_command(namespace: str, store: str | None) -> None:
    """Print a command that opens the runs. A file holds its settings, so it suits any shell."""
    store_line = "" if store is None else f"ACTORJOBS_STORE_URL=sqlite:///{DATABASE}\n"
    Path(ENV_FILE).write_text(f"ACTORJOBS_NAMESPACE={namespace}\n{store_line}", encoding="utf-8")
    print_line(
        "Unset ACTORJOBS_NAMESPACE, and explore the runs:"
        if "ACTORJOBS_NAMESPACE" in os.environ
        else "Explore the runs:"
    )
    print_line(f"  {executable_name()} dashboard --env-file {ENV_FILE}")


def read_signups(*, verbose: bool) -> list[aj.Envelope]:
    """Build an envelope per valid signup, with its email as the idempotency key."""
    packaged = Path(str(resources.files("actorjobs._cli.demo").joinpath(FILE_NAME)))
    path = packaged if packaged.is_file() else Path(__file__).parents[3] / "examples" / FILE_NAME
    envelopes: list[aj.Envelope] = []
    rejected: list[tuple[int, str]] = []
    for number, line in enumerate(path.read_bytes().splitlines(), start=1):
        try:
            signup = get_definition(welcome).payload.codec.adopt(codec.parse(line))
            envelopes.append(welcome.envelope(signup, idempotency_key=signup.email))
        except aj.PayloadInvalid as error:
            rejected.append((number, str(error)))
    print_line(f"Read {len(envelopes):,} signups, and skipped {plural(len(rejected), 'invalid line')}.")
    if verbose:
        print_table("", ("line", "reason"), rejected)
    return envelopes


async def dispatch_and_wait(runtime: aj.Runtime, envelopes: Sequence[aj.Envelope]) -> Result:
    """Dispatch the signups and show live state counts until all runs have finished."""
    started_at = time.monotonic()
    handles: list[aj.RunHandle[object]] = []
    for group in batched(envelopes, CHUNK_SIZE):
        handles += await runtime.dispatch_many(group)
    printed = 0
    with Live(refresh_per_second=8, transient=True) as live:
        while True:
            counts = (await runtime.runs.counts()).states
            seconds = time.monotonic() - started_at
            live.update(build_chart(counts, seconds))
            finished = sum(counts[state] for state in TERMINAL)
            total = sum(counts.values())
            if not live.console.is_interactive and PROGRESS_LINES * finished // total > printed:
                printed = PROGRESS_LINES * finished // total
                print_line(f"{seconds:5.1f} s  {finished:,} of {total:,} runs finished")
            if seconds > TIMEOUT_SECONDS or finished == total:
                break
            await asyncio.sleep(REFRESH_SECONDS)
    duplicates = sum(handle.existing for handle in handles)
    return Result(created=len(handles) - duplicates, duplicates=duplicates, counts=counts, seconds=seconds)


def build_chart(counts: Mapping[str, int], seconds: float) -> Table:
    """Build a bar chart of the number of runs in each state."""
    total = max(1, sum(counts.values()))
    table = Table(title=f"{seconds:5.1f} s", title_justify="left", box=None, show_header=False)
    for state in aj.RunState:
        number = counts[state]
        bar = "█" * round(40 * number / total) or ("▏" if number else "")
        table.add_row(cell(state), f"{number:>6}", f"[{STYLES.get(state, 'blue')}]{bar}[/]")
    return table


async def print_report(runtime: aj.Runtime, *, verbose: bool) -> None:
    """Print the attempts per job and, if `verbose`, some dead letters and a run's history."""
    runs = await list_all_runs(runtime)
    rows: list[tuple[object, ...]] = []
    for job in (welcome.name, deliver.name):
        attempts = [run.attempt for run in runs if run.job == job]
        dead = sum(run.job == job and run.state is aj.RunState.DEAD_LETTERED for run in runs)
        retried = sum(count > 1 for count in attempts)
        rows.append((job, len(attempts), sum(attempts), sum(attempts) - len(attempts), retried, dead))
    print_table("", ("job", "runs", "attempts", "retries", "runs retried", "dead letters"), rows)
    if not verbose:
        return
    dead_letters = [run for run in runs if run.state is aj.RunState.DEAD_LETTERED]
    print_table(
        "Dead letters (first five)",
        ("run", "reason", "last error"),
        [(run.id, run.reason, run.errors[-1].message) for run in dead_letters[:5]],
    )
    run = max((run for run in runs if run.state is aj.RunState.SUCCEEDED), key=lambda run: run.attempt)
    print_line(f"The run with the most attempts: {run.id}")
    print_run(run, await runtime.runs.attempts(run.id), await runtime.runs.history(run.id))


async def list_all_runs(runtime: aj.Runtime) -> list[aj.types.Run]:
    page = await runtime.runs.list(limit=1000)
    runs = list(page.runs)
    while page.cursor is not None:
        page = await runtime.runs.list(limit=1000, cursor=page.cursor)
        runs += page.runs
    return runs


async def verify(
    runtime: aj.Runtime, servers: Servers, envelopes: Sequence[aj.Envelope], result: Result
) -> Sequence[str]:
    """Return any mismatches between the stored runs and what the servers received."""
    errors: list[str] = []
    unfinished = sum(number for state, number in result.counts.items() if state not in TERMINAL)
    if unfinished:
        errors.append(f"{plural(unfinished, 'run')} did not finish within {TIMEOUT_SECONDS:.0f} s.")
    addresses = {envelope.idempotency_key for envelope in envelopes}
    mailed = servers.mail.delivered
    if set(mailed) != addresses or result.created != len(addresses):
        errors.append(
            f"Expected a run and an email for each of {plural(len(addresses), 'signup')}, "
            f"got {plural(result.created, 'run')} and {plural(len(mailed), 'recipient')}."
        )
    emailed_twice = [address for address, times in mailed.items() if times > 1]
    if emailed_twice:
        errors.append(f"{plural(len(emailed_twice), 'recipient')} received more than one email.")
    webhooks = (await runtime.runs.counts(job=deliver.name)).states
    succeeded = webhooks[aj.RunState.SUCCEEDED]
    arrived = len(servers.web.accepted)
    if succeeded != arrived:
        errors.append(f"{plural(succeeded, 'webhook')} succeeded, but {arrived} arrived.")
    if result.counts[aj.RunState.DEAD_LETTERED] != len(servers.web.unsubscribed):
        errors.append("The number of dead letters differs from the number of unsubscribed users.")
    if not (servers.mail.rejected and servers.web.rejected and webhooks[aj.RunState.DEAD_LETTERED]):
        errors.append("The servers rejected nothing, so the demo showed no retries.")
    return errors


def executable_name() -> str:
    """Return `actorjobs` if this executable is on `PATH`, otherwise its path."""
    path = Path(sysconfig.get_path("scripts"), "actorjobs")
    if Path(shutil.which("actorjobs") or "").parent == path.parent:
        return "actorjobs"
    return str(path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path)
