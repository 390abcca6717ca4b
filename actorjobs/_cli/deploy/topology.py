"""`actorjobs topology`: the queues and exchanges that RabbitMQ needs, and what it has."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._cli.connection import AppOption, JsonOption
from actorjobs._cli.output import cell, console, print_json
from actorjobs._runtime import Runtime
from actorjobs._runtime.broker import OpenTopology
from actorjobs.config import EMBEDDED
from actorjobs.errors import InvalidOption

app = typer.Typer(
    help="RabbitMQ's exchanges, queues and bindings. The broker is ACTORJOBS_BROKER_URL's.",
    no_args_is_help=True,
)

QueuesOption = Annotated[
    list[str] | None, typer.Option("-Q", "--queue", help="These queues; otherwise those that the application declares.")
]


@app.command()
def show(queues: QueuesOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Print all parts. Connects to nothing."""
    topology = _open(app_name, queues)
    lines = topology.parts()
    if as_json:
        print_json({"namespace": topology.namespace, "parts": lines})
        return
    for line in lines:
        console().print(cell(line), soft_wrap=True)


@app.command()
def apply(queues: QueuesOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Create what is missing. Changes nothing that exists. Exit with 1 if a part exists with other arguments."""
    topology = _open(app_name, queues)
    asyncio.run(topology.apply())
    if as_json:
        print_json({"applied": len(topology.parts())})
    else:
        console().print(cell(f"{len(topology.parts())} parts are as they should be"))
        _tell_of_no_queues(topology)


@app.command()
def delete(
    queues: QueuesOption = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    app_name: AppOption = None,
    as_json: JsonOption = False,
) -> None:
    """Delete all parts, for example before a namespace is given up. Runs stay in the store."""
    topology = _open(app_name, queues)
    parts = topology.parts()
    if yes or typer.confirm(f"delete {len(parts)} parts of namespace {topology.namespace}?", err=True):
        asyncio.run(topology.delete())
        if as_json:
            print_json({"deleted": len(parts)})
        else:
            console().print(cell(f"{len(parts)} parts are deleted"))


@app.command()
def verify(queues: QueuesOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Name each part that is missing or has other arguments. Exit with 1 if there is one."""
    topology = _open(app_name, queues)
    differences = asyncio.run(topology.verify())
    if as_json:
        print_json({"differences": differences})
    else:
        for difference in differences:
            console().print(cell(str(difference)), soft_wrap=True)
        if not differences:
            console().print("all exchanges and queues are as they should be")
            console().print("(no broker shows its bindings: `topology apply` makes them anew)")
        _tell_of_no_queues(topology)
    if differences:
        raise typer.Exit(1)


def _tell_of_no_queues(topology: OpenTopology) -> None:
    if not topology.queues:
        console().print("no queue was looked at: name the application (--app module:runtime) or queues (-Q NAME)")


def _open(app_name: str | None, queues: list[str] | None) -> OpenTopology:
    runtime: Runtime = load_app_if_any(app_name)
    if runtime.settings.broker_url == EMBEDDED:
        raise InvalidOption("there is no topology without RabbitMQ: set ACTORJOBS_BROKER_URL to amqp://...")
    return OpenTopology(runtime.settings, sorted(queues or runtime.declared_queues))
