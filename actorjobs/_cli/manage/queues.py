"""`actorjobs queues`: list, pause, resume, scale and purge queues."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import typer

from actorjobs._cli.confirm import change, confirm
from actorjobs._cli.connection import JsonOption, Yes, with_client, with_creating_client
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._cli.output import print_error
from actorjobs._cli.selection import Selection
from actorjobs._model.lifecycle import WAITING
from actorjobs._runtime.runtime import Runtime, get_admin
from actorjobs._store.records import QueueInfo
from actorjobs._store.reports import WorkerInfo
from actorjobs._support.text import plural
from actorjobs.errors import InvalidOption

app = typer.Typer(no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="QUEUE", help="The name of the queue.")]

LIST_COLUMNS = (
    Column("queue"),
    Column("waiting"),
    Column("ready"),
    Column("running"),
    Column("paused"),
    Column("concurrency", rank=1),
    Column("reason", min_width=12, rank=2),
)


@app.command("list")
@with_client
async def list_queues(runtime: Runtime, as_json: JsonOption = False) -> None:
    """List all queues with their waiting and running runs.

    A waiting run is also "ready" once it is due.

    The "concurrency" column is per worker process. It shows the value from `queues scale`,
    or else the values that active workers use, or else the value that the application declares.
    """
    queues = await runtime.queues.list()
    _print_queues(runtime, queues, as_json, await get_admin(runtime).reports.active_workers())


@app.command()
@with_creating_client
async def pause(
    runtime: Runtime,
    name: Name,
    reason: Annotated[str | None, typer.Option(help="A reason to show in `queues list`.")] = None,
    as_json: JsonOption = False,
) -> None:
    """Pause a queue. Running runs continue, but no new runs start."""
    _print_queues(runtime, [await runtime.queues.pause(name, reason=reason)], as_json)


@app.command()
@with_client
async def resume(runtime: Runtime, name: Name, as_json: JsonOption = False) -> None:
    """Resume a paused queue."""
    _print_queues(runtime, [await runtime.queues.resume(name)], as_json)


@app.command()
@with_creating_client
async def scale(
    runtime: Runtime,
    name: Name,
    concurrency: Annotated[
        int | None, typer.Argument(min=1, max=10_000, help="The number of concurrent runs per worker process.")
    ] = None,
    reset: Annotated[bool, typer.Option("--reset", help="Restore the declared concurrency.")] = False,
    as_json: JsonOption = False,
) -> None:
    """Override a queue's concurrency in every worker process until it is reset."""
    if (concurrency is None and not reset) or (concurrency is not None and reset):
        raise InvalidOption("Specify either a new concurrency or --reset.")
    _print_queues(runtime, [await runtime.queues.scale(name, concurrency)], as_json)


@app.command()
@with_client
async def purge(
    runtime: Runtime,
    name: Name,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count the waiting runs.")] = False,
    yes: Yes = False,
    half_finished: Annotated[
        bool, typer.Option("--include-half-finished", help="Also delete durable runs that have already started.")
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Delete all waiting runs in a queue, due or not. Running runs continue.

    A durable run that is sleeping or waiting is half-finished, and deleting it skips its
    compensation. Such runs are kept unless you confirm separately or pass
    --include-half-finished.
    """
    waiting = Selection(queue=name, state=sorted(WAITING), dry_run=dry_run, yes=yes)
    has_journal = None if half_finished or await _confirm_half_finished(runtime, waiting) else False
    await change(runtime, "delete", waiting, as_json, has_journal=has_journal, reason=None)


async def _confirm_half_finished(runtime: Runtime, waiting: Selection) -> bool:
    """Report the selected runs that have a journal, and ask whether to delete them."""
    count = (await runtime.runs.delete_many(**waiting.bulk_options(), has_journal=True, dry_run=True)).matched
    if not count:
        return False
    runs = plural(count, "half-finished durable run")
    print_error(f"Queue {waiting.queue} has {runs}. Unlike `runs cancel`, deleting a run skips its compensation.")
    if waiting.yes or waiting.dry_run:
        print_error("Half-finished runs are kept. Pass --include-half-finished to delete them.")
        return False
    return confirm(f"Include the {runs}?")


def _print_queues(
    runtime: Runtime, queues: Sequence[QueueInfo], as_json: bool, workers: Sequence[WorkerInfo] = ()
) -> None:
    def format_row(queue: QueueInfo) -> Sequence[object]:
        is_paused = "yes" if queue.is_paused else "no"
        ready = f"{queue.ready} (+{queue.unrecorded} unrecorded)" if queue.unrecorded else queue.ready
        concurrency = _format_concurrency(runtime, queue, workers)
        return queue.name, queue.waiting, ready, queue.running, is_paused, concurrency, queue.reason

    print_list(queues, LIST_COLUMNS, format_row, as_json)


def _format_concurrency(runtime: Runtime, queue: QueueInfo, workers: Sequence[WorkerInfo]) -> str:
    """Return the operator's override, or else the values that workers use, or else the declared value."""
    if queue.concurrency is not None:
        return f"{queue.concurrency} (overridden)"
    served = [worker.metadata.queues for worker in workers if worker.metadata is not None]
    in_use = sorted({queues[queue.name] for queues in served if queue.name in queues})
    if in_use:
        return ", ".join(map(str, in_use))
    declared = runtime.declared_queues.get(queue.name)
    return "unknown" if declared is None else str(declared.concurrency)
