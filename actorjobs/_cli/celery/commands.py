"""`actorjobs bridge celery` and `actorjobs migrate celery`, for applications that move from Celery."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from types import ModuleType
from typing import Annotated, Any

import typer

from actorjobs._cli.app_loader import add_cwd_to_path, get_service_name, import_failed, load_app
from actorjobs._cli.connection import AppArgument
from actorjobs._cli.output import print_line
from actorjobs._cli.scaffold.files import write_new
from actorjobs._runtime import Runtime
from actorjobs.config import EMBEDDED
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import configure_logs
from actorjobs.telemetry.setup import configure

bridge_app = typer.Typer(help="Make runs of what the producers of another system publish.", no_args_is_help=True)

migrate_app = typer.Typer(help="Write jobs for the tasks of another system.", no_args_is_help=True)


@bridge_app.command("celery")
def bridge(
    app_name: AppArgument = None,
    queues: Annotated[list[str] | None, typer.Option("-Q", "--queues", help="Celery's queues: celery,emails.")] = None,
    url: Annotated[
        str | None, typer.Option(help="Celery's broker. Default: that of --app, or ACTORJOBS_BROKER_URL.")
    ] = None,
    prefetch: Annotated[int, typer.Option(min=1, max=65535, help="Messages of each queue at the same time.")] = 100,
    celery_app: Annotated[
        str | None,
        typer.Option(
            "--app", metavar="CELERY_APP", help="Take the broker and its options from here: myproj.celery:app."
        ),
    ] = None,
    requeue_rejected: Annotated[
        bool, typer.Option("--return-refused", help="Only move what was refused back to its queue, and exit.")
    ] = False,
) -> None:
    """Make a run of each task that Celery producers publish, until SIGTERM or SIGINT."""
    names = [name for text in queues or [] for name in text.split(",") if name]
    if not names:
        raise InvalidOption("which queues? Name those that Celery producers publish to: -Q celery")
    integration = load_integration()
    configure_logs(logging.INFO, "text")
    runtime = load_app(app_name)
    app = None if celery_app is None else load_celery_app(celery_app)[0]
    address = url or (runtime.settings.broker_url if app is None else None)
    if address == EMBEDDED:
        raise InvalidOption("where is Celery's broker? Give --app myproj.celery:app, or --url redis://host/0")
    if requeue_rejected:
        for name, count in asyncio.run(integration.requeue_rejected(names, url=address, app=app)).items():
            print_line(f"{name}: {count} messages returned")
        return
    bridge = integration.CeleryBridge(runtime, queues=names, url=address, app=app, prefetch=prefetch)
    asyncio.run(_serve(runtime, bridge, get_service_name(app_name)))


@migrate_app.command("celery")
def migrate(
    celery_app: Annotated[str, typer.Argument(metavar="CELERY_APP", help="The application: myproj.celery:app.")],
    to: Annotated[Path | None, typer.Option(metavar="FILE", help="The new module. Default: it is printed.")] = None,
    types: Annotated[bool, typer.Option(help="Check arguments against the type hints, which Celery does not.")] = True,
) -> None:
    """Write jobs, schedules and a runtime for a Celery application, and list what needs a person."""
    app, name = load_celery_app(celery_app)
    module = {} if to is None else {"module": _module_of(to)}
    migration = load_integration().migrate(app, name, with_types=types, **module)
    if to is None:
        typer.echo(migration.source, nl=False)
        return
    try:
        write_new({to: migration.source}, packages=())
    except OSError as error:
        raise InvalidOption(f"{to} cannot be written: {error.strerror or error}") from None
    print_line(f"wrote {to} (jobs: {migration.jobs}, schedules: {migration.schedules})")
    for note in migration.notes:
        print_line(note)


def _module_of(file: Path) -> str:
    """The name by which this file is imported here. If it is elsewhere, its folder has to be on the path."""
    parts = Path(os.path.relpath(file)).with_suffix("").parts
    return file.stem if os.pardir in parts else ".".join(parts)


def load_celery_app(name: str) -> tuple[Any, str]:
    """The Celery application that `celery -A` finds by this name, and its place as module:attribute."""
    integration = load_integration()
    add_cwd_to_path()
    try:
        found: tuple[Any, str] = integration.find_application(name)
    except InvalidOption:
        raise
    except Exception as error:
        raise import_failed(name.partition(":")[0], error) from error
    return found


def load_integration() -> ModuleType:
    """`actorjobs.integrations.celery`. `InvalidOption` if Celery is not installed."""
    try:
        from actorjobs.integrations import celery
    except ModuleNotFoundError as error:
        raise InvalidOption(f"this needs {error.name}: install actorjobs[celery]") from None
    return celery


async def _serve(runtime: Runtime, bridge: AbstractAsyncContextManager[object], service_name: str) -> None:
    """Keep the bridge open until a signal arrives."""
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop.set)
    async with configure(service_name=service_name), runtime.client(), bridge:
        await stop.wait()
