"""`actorjobs make`: write the source files of a new job, with a schedule if wanted."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from actorjobs._cli.connection import JsonOption
from actorjobs._cli.output import print_json
from actorjobs._cli.scaffold.files import write_new
from actorjobs._cli.scaffold.names import JobNames, read_names
from actorjobs._cli.scaffold.paths import ScaffoldPaths, resolve_paths
from actorjobs._cli.scaffold.templates import module_text, schedule_text, test_text
from actorjobs._jobs.options.spec import DEFAULT_QUEUE, check_queue_name
from actorjobs._model.cron import Cron
from actorjobs._support.text import one_line
from actorjobs.errors import InvalidOption

app = typer.Typer(help="Write the source files of a new job.", no_args_is_help=True)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The job, like reports:generate or SendWelcomeEmail.")]
QueueOption = Annotated[str, typer.Option("--queue", help="The queue of the job.")]
FolderOption = Annotated[
    str | None,
    typer.Option(
        "--dir", metavar="PATH", help="The package for the job. Default: jobs, in your package if there is one."
    ),
]


@app.command()
def job(
    name: Name, queue: QueueOption = DEFAULT_QUEUE, folder: FolderOption = None, as_json: JsonOption = False
) -> None:
    """Write a job and its test, and show how to register it."""
    _make(read_names(name), queue, folder, None, as_json)


@app.command()
def schedule(
    name: Name,
    cron: Annotated[str, typer.Option(help="When to run it: five fields in quotes.")] = "0 7 * * *",
    tz: Annotated[str, typer.Option(help="The time zone of these times, like Europe/Berlin.")] = "UTC",
    queue: QueueOption = DEFAULT_QUEUE,
    folder: FolderOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write a job with its test and its schedule, and show how to register them."""
    _make(read_names(name), queue, folder, Cron(one_line(cron), tz), as_json)


def _make(names: JobNames, queue: str, folder: str | None, cron: Cron | None, as_json: bool) -> None:
    check_queue_name(queue)
    try:
        places = resolve_paths(Path.cwd(), folder, names.function)
        files = {
            places.module: module_text(names.job, names.function, queue)
            + ("" if cron is None else schedule_text(names.function, cron)),
            places.test: test_text(names.job, names.function, queue, places.import_name),
        }
        written = write_new(files, places.packages)
    except OSError as error:
        raise InvalidOption(f"{error.filename or 'this folder'} cannot be written: {error.strerror or error}") from None
    _print(written, names, places, queue, cron is not None, as_json)


def _print(
    written: list[Path], names: JobNames, places: ScaffoldPaths, queue: str, has_schedule: bool, as_json: bool
) -> None:
    schedule = f"{names.function}_schedule"
    statement = f"from {places.import_name} import {names.function}{f', {schedule}' * has_schedule}"
    if as_json:
        register = {"import": statement, "job": names.function, "name": names.job, "queue": queue}
        if has_schedule:
            register["schedule"] = schedule
        print_json({"files": [str(path) for path in written], "register": register})
        return
    lines = [*(f"wrote {path}" for path in written), "", f"Register {names.job} in your runtime:", ""]
    schedules = f", schedules=[..., {schedule}]" * has_schedule
    lines += [f"    {statement}", f"    Runtime(jobs=[..., {names.function}]{schedules})"]
    if queue != DEFAULT_QUEUE:
        lines += ["", f'The concurrency of its queue is 10. To change it: queues={{"{queue}": 4}}']
    typer.echo("\n".join(lines))
