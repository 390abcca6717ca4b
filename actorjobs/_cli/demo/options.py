"""The options of the `demo` command, whose help works without the demo's dependencies."""

from __future__ import annotations

from typing import Annotated

import typer

from actorjobs.errors import InvalidOption


def demo(
    dashboard: Annotated[bool, typer.Option("--dashboard", help="Serve the dashboard afterward.")] = False,
    rabbitmq: Annotated[
        bool, typer.Option("--rabbitmq", help="Show RabbitMQ's queues, and delete the demo's data afterward.")
    ] = False,
    otlp_url: Annotated[
        str | None,
        typer.Option("--otlp", metavar="URL", help="Export traces to this receiver, over gRPC (HTTP on port 4318)."),
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Also show rejected input, logs, and attempts.")] = False,
) -> None:
    """Run a demo that sends emails and webhooks to flaky servers."""
    try:
        from actorjobs._cli.demo.command import run_demo
    except ModuleNotFoundError as error:
        raise InvalidOption(f"The demo requires {error.name}. Install actorjobs[demo].") from None
    raise typer.Exit(run_demo(dashboard=dashboard, rabbitmq=rabbitmq, otlp_url=otlp_url, verbose=verbose))
