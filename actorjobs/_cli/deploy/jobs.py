"""`actorjobs jobs`: list the jobs of an application."""

from __future__ import annotations

from typing import Any

import typer

from actorjobs._cli.app_loader import load_app
from actorjobs._cli.connection import AppOption, JsonOption
from actorjobs._cli.fitted_table import Column, print_list
from actorjobs._jobs.definition import Definition
from actorjobs._runtime.runtime import get_definitions

app = typer.Typer(no_args_is_help=True)

LIST_COLUMNS = (
    Column("job"),
    Column("queue", min_width=12),
    Column("version", rank=1),
    Column("max attempts", rank=2),
    Column("timeout", rank=3),
    Column("handler", min_width=20, rank=4),
)


@app.command("list")
def list_jobs(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """List the application's jobs with their queues and options. Requires no store."""
    runtime = load_app(app_name)
    jobs = [_describe(job) for name in runtime.job_names if (job := get_definitions(runtime)[name]).name == name]
    print_list(jobs, LIST_COLUMNS, _format_row, as_json)


def _describe(job: Definition) -> dict[str, Any]:
    return {
        "name": job.name,
        "routing_keys": job.routing_keys,
        "queue": job.queue,
        "version": job.version,
        "max_attempts": job.retry.attempts,
        "timeout": job.timeout,
        "is_durable": job.is_durable,
        "script": job.script,
    }


def _format_row(job: dict[str, Any]) -> tuple[object, ...]:
    timeout = "none" if job["timeout"] is None else f"{job['timeout']:g} s"
    return job["name"], job["queue"], job["version"], job["max_attempts"], timeout, job["script"]
