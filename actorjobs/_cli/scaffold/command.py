"""`actorjobs make`: scaffold a new job, optionally with a schedule."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from actorjobs._cli.connection import JsonOption
from actorjobs._cli.output import print_json
from actorjobs._cli.scaffold.files import write_new
from actorjobs._cli.scaffold.names import JobNames, parse_names
from actorjobs._cli.scaffold.paths import ScaffoldPaths, resolve_paths
from actorjobs._cli.scaffold.templates import render_module, render_schedule, render_test
from actorjobs._jobs.options.spec import DEFAULT_QUEUE, check_queue_name
from actorjobs._model.cron import Cron
from actorjobs._support.text import one_line
from actorjobs.errors import InvalidOption

app = typer.Typer(no_args_is_help=True)

Name = Annotated[
    str, typer.Argument(metavar="NAME", help="The job name, such as reports:generate or SendWelcomeEmail.")
]
QueueOption = Annotated[str, typer.Option("--queue", help="The job's queue.")]
DirectoryOption = Annotated[
    str | None,
    typer.Option(
        "--dir", metavar="PATH", help="The package for the job. Default: jobs, inside your package if you have one."
    ),
]


@app.command()
def job(
    name: Name, queue: QueueOption = DEFAULT_QUEUE, directory: DirectoryOption = None, as_json: JsonOption = False
) -> None:
    """Generate a job and its test, and show how to register the job."""
    _scaffold(parse_names(name), queue, directory, None, as_json)


@app.command()
def schedule(
    name: Name,
    cron: Annotated[str, typer.Option(help="A quoted five-field cron expression.")] = "0 7 * * *",
    tz: Annotated[str, typer.Option(help="The time zone of the expression, such as Europe/Berlin.")] = "UTC",
    queue: QueueOption = DEFAULT_QUEUE,
    directory: DirectoryOption = None,
    as_json: JsonOption = False,
) -> None:
    """Generate a job with a test and a schedule, and show how to register them."""
    _scaffold(parse_names(name), queue, directory, Cron(one_line(cron), tz), as_json)


def _scaffold(names: JobNames, queue: str, directory: str | None, cron: Cron | None, as_json: bool) -> None:
    check_queue_name(queue)
    try:
        paths = resolve_paths(Path.cwd(), directory, names.function)
        files = {
            paths.module: render_module(names.job, names.function, queue)
            + ("" if cron is None else render_schedule(names.function, cron)),
            paths.test: render_test(names.job, names.function, queue, paths.import_name),
        }
        written = write_new(files, paths.packages)
    except OSError as error:
        target = error.filename or "to this directory"
        raise InvalidOption(f"Cannot write {target}: {error.strerror or error}.") from None
    _print_instructions(written, names, paths, queue, cron is not None, as_json)


def _print_instructions(
    written: list[Path], names: JobNames, paths: ScaffoldPaths, queue: str, has_schedule: bool, as_json: bool
) -> None:
    schedule = f"{names.function}_schedule"
    statement = f"from {paths.import_name} import {names.function}"
    arguments = f"jobs=[..., {names.function}]"
    if has_schedule:
        statement += f", {schedule}"
        arguments += f", schedules=[..., {schedule}]"
    if as_json:
        register = {"import": statement, "job": names.function, "name": names.job, "queue": queue}
        if has_schedule:
            register["schedule"] = schedule
        print_json({"files": [str(path) for path in written], "register": register})
        return
    lines = [f"Wrote {path}" for path in written]
    lines += ["", f"Register {names.job} in your runtime, unless jobs= already lists its package:", ""]
    lines += [f"    {statement}", f"    Runtime({arguments})"]
    if queue != DEFAULT_QUEUE:
        lines += ["", f'The queue has a default concurrency of 10. To change it, pass queues={{"{queue}": 4}}']
    typer.echo("\n".join(lines))
