"""`actorjobs topology`: manage RabbitMQ exchanges, queues and bindings."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._cli.connection import AppOption, JsonOption, Yes
from actorjobs._cli.output import print_json, print_line, print_result
from actorjobs._runtime.broker import OpenTopology
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.text import plural
from actorjobs.config import EMBEDDED
from actorjobs.errors import InvalidOption

app = typer.Typer(no_args_is_help=True)

QueuesOption = Annotated[
    list[str] | None, typer.Option("-Q", "--queue", help="The queues to include. Default: all declared queues.")
]


@app.command()
def show(queues: QueuesOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Print the required exchanges, queues and bindings without connecting."""
    topology = _load_topology(app_name, queues)
    lines = topology.describe()
    transient = topology.describe_transient()
    if as_json:
        print_json({"namespace": topology.namespace, "parts": lines, "transient_parts": transient})
        return
    for line in lines + transient:
        print_line(line)


@app.command()
def apply(queues: QueuesOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Create missing resources, leaving existing ones unchanged.

    Exits with status 1 if a resource exists with different arguments.
    """
    topology = _load_topology(app_name, queues)
    asyncio.run(topology.apply())
    if as_json:
        print_json({"applied": len(topology.describe())})
    else:
        print_line(f"Topology is up to date ({plural(len(topology.describe()), 'resource')}).")
        _warn_if_no_queues(topology)


@app.command()
def delete(
    queues: QueuesOption = None, yes: Yes = False, app_name: AppOption = None, as_json: JsonOption = False
) -> None:
    """Delete all of the namespace's resources.

    Runs stay in the store, but rejected messages and published jobs that no worker has
    recorded yet are lost. With -Q, nothing is deleted if there are rejected messages.
    """
    topology = _load_topology(app_name, queues)
    resources = topology.describe()
    losses = "unrecorded jobs" if queues else "unrecorded jobs and rejected messages"
    if yes or typer.confirm(
        f"Delete {plural(len(resources), 'resource')} in namespace {topology.namespace}, including any {losses}?",
        err=True,
    ):
        asyncio.run(topology.delete(protect_rejected=bool(queues)))
        print_result({"deleted": len(resources)}, f"Deleted {plural(len(resources), 'resource')}.", as_json)


@app.command()
def verify(queues: QueuesOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """List missing or mismatched resources. Exits with status 1 if there are any."""
    topology = _load_topology(app_name, queues)
    differences = asyncio.run(topology.verify())
    if as_json:
        print_json({"differences": differences})
    else:
        for difference in differences:
            print_line(str(difference))
        if not differences:
            print_line("All exchanges and queues are up to date.")
            print_line("Bindings cannot be inspected. `topology apply` recreates them.")
        _warn_if_no_queues(topology)
    if differences:
        raise typer.Exit(1)


def _warn_if_no_queues(topology: OpenTopology) -> None:
    if not topology.queues:
        print_line("No queues were checked. Pass --app module:runtime or -Q NAME.")


def _load_topology(app_name: str | None, queues: list[str] | None) -> OpenTopology:
    runtime: Runtime = load_app_if_any(app_name)
    if runtime.settings.broker_url == EMBEDDED:
        raise InvalidOption("Topology commands require RabbitMQ. Set ACTORJOBS_BROKER_URL to an amqp:// URL.")
    return OpenTopology(runtime.settings, sorted(queues or runtime.declared_queues))
