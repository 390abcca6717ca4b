"""`actorjobs workers`: list the workers of a namespace."""

from __future__ import annotations

from typing import Any

import typer

from actorjobs._cli.connection import JsonOption, with_client
from actorjobs._cli.fitted_table import Column, print_list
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
    """List the active and recently dead workers with their queues and errors."""
    workers = await get_admin(runtime).reports.workers()
    workers.sort(key=lambda worker: (worker.is_dead, worker.host, worker.id))
    print_list([_describe(worker) for worker in workers], LIST_COLUMNS, _format_row, as_json)


def _describe(worker: WorkerInfo) -> dict[str, Any]:
    metadata = worker.metadata or WorkerMetadata()
    return {
        "id": worker.id,
        "host": worker.host,
        "pid": worker.pid,
        "is_dead": worker.is_dead,
        "started_at": worker.started_at,
        "last_heartbeat_at": worker.last_heartbeat_at,
        "version": metadata.version,
        "queues": metadata.queues,
        "jobs": sorted(metadata.jobs),
        "errors": {**metadata.startup_errors, **metadata.errors},
    }


def _format_row(worker: dict[str, Any]) -> tuple[object, ...]:
    queues = ",".join(f"{name}:{concurrency}" for name, concurrency in worker["queues"].items())
    errors = "; ".join(f"{component}: {error}" for component, error in worker["errors"].items())
    status = "dead" if worker["is_dead"] else errors or "active"
    return (
        worker["id"],
        worker["host"],
        worker["pid"],
        queues,
        worker["started_at"],
        worker["last_heartbeat_at"],
        status,
    )
