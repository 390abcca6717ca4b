"""`actorjobs workers`: list the workers of a namespace."""

from __future__ import annotations

from datetime import datetime
from typing import Any

import typer

from actorjobs._admin.diagnostics.worker_states import WorkerState, get_worker_state
from actorjobs._cli.connection import JsonOption, with_client
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._cli.output import format_time, print_line, print_table
from actorjobs._runtime.runtime import Runtime, get_admin
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.reports import WorkerInfo

app = typer.Typer(no_args_is_help=True)

LIST_COLUMNS = (
    Column("worker"),
    Column("host", min_width=12, rank=1),
    Column("pid", rank=2),
    Column("queues", min_width=16),
    Column("started", rank=4),
    Column("last heartbeat", rank=3),
    Column("status", min_width=20),
)


@app.command("list")
@with_client
async def list_workers(runtime: Runtime, as_json: JsonOption = False) -> None:
    """List the active and recently dead workers with their queues, actors and errors."""
    reports = get_admin(runtime).reports
    workers = await reports.workers()
    workers.sort(key=lambda worker: (worker.is_dead, worker.host, worker.id))
    now = await reports.now()
    print_list([_describe(worker, now) for worker in workers], LIST_COLUMNS, _format_row, as_json)
    if not as_json:
        for worker in workers:
            _print_actors(worker)


def _describe(worker: WorkerInfo, now: datetime) -> dict[str, Any]:
    metadata = worker.metadata or WorkerMetadata()
    unavailable = {f"queue {queue}": error for queue, error in metadata.unavailable_queues.items()}
    return {
        "id": worker.id,
        "host": worker.host,
        "pid": worker.pid,
        "state": get_worker_state(worker, now),
        "is_dead": worker.is_dead,
        "started_at": worker.started_at,
        "last_heartbeat_at": worker.last_heartbeat_at,
        "version": metadata.version,
        "queues": metadata.queues,
        "jobs": sorted(metadata.jobs),
        "actors": metadata.actors,
        "errors": {**metadata.startup_errors, **metadata.errors, **unavailable},
    }


def _format_row(worker: dict[str, Any]) -> tuple[object, ...]:
    queues = ",".join(f"{name}:{concurrency}" for name, concurrency in worker["queues"].items())
    errors = "; ".join(f"{component}: {error}" for component, error in worker["errors"].items())
    status = worker["state"]
    if errors and status is not WorkerState.DEAD:
        status = f"{status}: {errors}"
    return (
        worker["id"],
        worker["host"],
        worker["pid"],
        queues,
        worker["started_at"],
        worker["last_heartbeat_at"],
        status,
    )


def _print_actors(worker: WorkerInfo) -> None:
    """Print a table of a worker's actors, followed by their errors in full."""
    metadata = worker.metadata
    if worker.is_dead or metadata is None or not metadata.actors:
        return
    rows: list[tuple[object, ...]] = []
    for queue, status in metadata.actors.items():
        ready = f"{status.ready} of {metadata.queues.get(queue, 0)}"
        restarts = ", ".join(f"{reason}={count}" for reason, count in status.restarts.items())
        rows.append((queue, status.name, ready, restarts or "none"))
    print_line("")
    print_table(f"Actors of {worker.id}", ("queue", "actor", "ready", "restarts"), rows)
    for queue, status in metadata.actors.items():
        reason = metadata.unavailable_queues.get(queue)
        if reason is not None:
            print_line(f"Queue {queue} is unavailable: {reason}")
        if status.last_error is not None:
            at = "" if status.last_error_at is None else f" at {format_time(status.last_error_at, 'seconds')}"
            label = "Last" if metadata.has_failing_actors(queue) else "Resolved"
            print_line(f"{label} actor error in queue {queue}{at}: {status.last_error}")
