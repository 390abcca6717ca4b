"""`actorjobs bridge celery` and `actorjobs migrate celery`."""

from __future__ import annotations

import asyncio
import logging
import os
from contextlib import AbstractAsyncContextManager
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any

import typer

from actorjobs._cli.app_loader import add_cwd_to_path, get_service_name, import_failed, load_app
from actorjobs._cli.connection import AppArgument
from actorjobs._cli.output import print_line
from actorjobs._cli.scaffold.files import write_new
from actorjobs._imports import CLIENT_MODULES, preload
from actorjobs._runtime.runtime import Runtime
from actorjobs._support import platform
from actorjobs._support.text import plural
from actorjobs.config import EMBEDDED
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import configure_logs, enable_loggers
from actorjobs.telemetry.setup import configure

bridge_app = typer.Typer(no_args_is_help=True)

migrate_app = typer.Typer(no_args_is_help=True)


@bridge_app.command("celery")
def bridge(
    app_name: AppArgument = None,
    queues: Annotated[list[str] | None, typer.Option("-Q", "--queues", help="Celery queues: celery,emails.")] = None,
    url: Annotated[
        str | None, typer.Option(help="Celery's broker URL. Default: the broker of --app, or ACTORJOBS_BROKER_URL.")
    ] = None,
    prefetch: Annotated[int, typer.Option(min=1, max=65535, help="The prefetch count per queue.")] = 100,
    celery_app: Annotated[
        str | None,
        typer.Option("--app", metavar="CELERY_APP", help="Read the broker settings from this app: myproj.celery:app."),
    ] = None,
    requeue_rejected: Annotated[
        bool, typer.Option("--requeue-rejected", help="Move rejected messages back to their queues and exit.")
    ] = False,
) -> None:
    """Dispatch a run for each published Celery task until SIGTERM or SIGINT."""
    names = [name for text in queues or [] for name in text.split(",") if name]
    if not names:
        raise InvalidOption("No queues specified. Pass the queues that Celery producers publish to, such as -Q celery.")
    require_celery()
    from actorjobs.integrations import celery as integration

    configure_logs(logging.INFO, "text")
    runtime = load_app(app_name)
    app = None if celery_app is None else _load_celery_app(celery_app)[0]
    enable_loggers()
    broker_url = url or (runtime.settings.broker_url if app is None else None)
    if broker_url == EMBEDDED:
        raise InvalidOption("No Celery broker specified. Pass --app myproj.celery:app or --url redis://host/0.")
    if requeue_rejected:
        for name, count in asyncio.run(integration.requeue_rejected(names, url=broker_url, app=app)).items():
            print_line(f"{name}: requeued {plural(count, 'message')}")
        return
    bridge = integration.CeleryBridge(runtime, queues=names, url=broker_url, app=app, prefetch=prefetch)
    asyncio.run(_serve(runtime, bridge, get_service_name(app_name)))


@migrate_app.command("celery")
def migrate(
    celery_app: Annotated[str, typer.Argument(metavar="CELERY_APP", help="The Celery app, such as myproj.celery:app.")],
    to: Annotated[
        Path | None, typer.Option(metavar="FILE", help="The module to write. Default: standard output.")
    ] = None,
) -> None:
    """Generate jobs, schedules and a runtime from a Celery app.

    Anything that must be migrated manually is listed.
    """
    app, name = _load_celery_app(celery_app)
    from actorjobs.integrations.celery._migration.module import migrate as migrate_tasks

    module: dict[str, Any] = {} if to is None else {"module": _get_module_name(to)}
    migration = migrate_tasks(app, name, **module)
    if to is None:
        typer.echo(migration.source, nl=False)
        return
    try:
        write_new({to: migration.source}, packages=())
    except OSError as error:
        raise InvalidOption(f"Cannot write {to}: {error.strerror or error}.") from None
    print_line(f"Wrote {to} ({plural(migration.jobs, 'job')}, {plural(migration.schedules, 'schedule')}).")
    for note in migration.notes:
        print_line(note)


def _get_module_name(file: Path) -> str:
    """Return the file's import name, relative to the current directory.

    A file outside that directory is assumed to be directly on the import path.
    """
    path = Path(os.path.abspath(file)).with_suffix("")
    return ".".join(path.relative_to(Path.cwd()).parts) if path.is_relative_to(Path.cwd()) else file.stem


def _load_celery_app(name: str) -> tuple[Any, str]:
    """Load a Celery app as `celery -A` does, and return it with its import path."""
    require_celery()
    from actorjobs.integrations.celery._app_loader import find_application

    add_cwd_to_path()
    try:
        return find_application(name)
    except InvalidOption:
        raise
    except Exception as error:
        raise import_failed(name.partition(":")[0], error) from error


def require_celery() -> None:
    """Import the Celery integration, raising `InvalidOption` if Celery is missing."""
    try:
        import_module("actorjobs.integrations.celery")
    except ModuleNotFoundError as error:
        raise InvalidOption(f"This command requires {error.name}. Install actorjobs[celery].") from None


async def _serve(runtime: Runtime, bridge: AbstractAsyncContextManager[object], service_name: str) -> None:
    """Keep the bridge open until a signal arrives."""
    stop = asyncio.Event()
    platform.on_stop_signal(stop.set)
    preload(*CLIENT_MODULES)
    async with configure(service_name=service_name), runtime.client(), bridge:
        await stop.wait()
