"""The commands of `actorjobs`. Those that are not here have a module of their own."""

from __future__ import annotations

import logging
from importlib.metadata import version
from typing import Annotated

import typer

from actorjobs._cli.app_loader import get_service_name, load_app
from actorjobs._cli.celery import canary as trial
from actorjobs._cli.celery import commands as celery
from actorjobs._cli.connection import AppArgument
from actorjobs._cli.deploy import db, topology
from actorjobs._cli.deploy.check import check
from actorjobs._cli.deploy.dashboard import dashboard
from actorjobs._cli.deploy.doctor import doctor
from actorjobs._cli.manage import audit, batches, errors, keys, limits, privacy, queues, runs, schedules, tenants
from actorjobs._cli.manage.dispatch import dispatch
from actorjobs._cli.scaffold import command as make
from actorjobs._cli.worker.process import WorkerOptions, parse_queues, run_worker
from actorjobs._cli.worker.supervisor import run_supervisor
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import FORMATS, configure_logs

HIGHEST_PORT = 65535

app = typer.Typer(
    name="actorjobs",
    help="Background jobs for asyncio, with a record of every run and every attempt.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)
app.add_typer(runs.app, name="runs")
app.add_typer(batches.app, name="batches")
app.add_typer(queues.app, name="queues")
app.add_typer(limits.app, name="limits")
app.add_typer(tenants.app, name="tenants")
app.add_typer(privacy.app, name="privacy")
app.add_typer(schedules.app, name="schedules")
app.add_typer(errors.app, name="errors")
app.add_typer(keys.app, name="keys")
app.add_typer(audit.app, name="audit")
app.add_typer(db.app, name="db")
app.add_typer(topology.app, name="topology")
app.add_typer(make.app, name="make")
app.add_typer(celery.bridge_app, name="bridge")
app.add_typer(celery.migrate_app, name="migrate")
app.add_typer(trial.app, name="try")
app.command()(dispatch)
app.command()(check)
app.command()(doctor)
app.command()(dashboard)
app.command(hidden=True)(trial.run_canary)


def _show_version(is_cancel_requested: bool) -> None:
    if is_cancel_requested:
        typer.echo(f"actorjobs {version('actorjobs')}")
        raise typer.Exit


@app.callback()
def _silence_drivers(
    _: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """They log each lost connection several times, with tracebacks. Our own log has it once."""
    for driver in ("aiormq", "aio_pika"):
        logging.getLogger(driver).setLevel(logging.CRITICAL)


@app.command()
def demo(
    with_dashboard: Annotated[bool, typer.Option("--dashboard", help="Then show its runs in the browser.")] = False,
) -> None:
    """Run a demo that sends mails and webhooks for 2,000 signups, to servers that fail at first."""
    try:
        from actorjobs._cli.demo.command import run_demo
    except ModuleNotFoundError as error:
        raise InvalidOption(f"the demo needs {error.name}: install actorjobs[demo]") from None
    raise typer.Exit(run_demo(with_dashboard=with_dashboard))


@app.command()
def worker(
    app_name: AppArgument = None,
    queues: Annotated[
        list[str] | None,
        typer.Option("-Q", "--queues", help="Only these queues, with their concurrency if given: emails:10,reports."),
    ] = None,
    processes: Annotated[int, typer.Option(min=1, max=256, help="The number of worker processes.")] = 1,
    max_memory: Annotated[
        int | None,
        typer.Option(min=1, metavar="MB", help="Replace a process that takes more, once its runs have ended (Linux)."),
    ] = None,
    burst: Annotated[bool, typer.Option("--burst", help="Exit when no run is due any more.")] = False,
    health_port: Annotated[
        int | None,
        typer.Option(min=1, max=HIGHEST_PORT, help="Serve /live and /ready; process N uses this port + N - 1."),
    ] = None,
    metrics_port: Annotated[
        int | None, typer.Option(min=1, max=HIGHEST_PORT, help="Serve /metrics; process N uses this port + N - 1.")
    ] = None,
    reload: Annotated[
        bool, typer.Option("--reload", help="For development: restart when a .py or .toml file changes.")
    ] = False,
    log_level: Annotated[str, typer.Option(help="debug, info, warning or error.")] = "info",
    log_format: Annotated[str, typer.Option(help="text or json.")] = "text",
) -> None:
    """Start a worker, which performs runs until SIGTERM or SIGINT."""
    _configure_logs(log_level, log_format)
    only = parse_queues(queues or [])
    ports = {"--health-port": health_port, "--metrics-port": metrics_port}
    for option, first in ports.items():
        if first is not None and first + processes - 1 > HIGHEST_PORT:
            raise InvalidOption(f"{option} {first} leaves no port for {processes} processes")

    def child(index: int) -> list[str]:
        """The arguments of one worker process."""
        arguments = [
            "worker",
            *([app_name] if app_name else []),
            f"--log-level={log_level}",
            f"--log-format={log_format}",
        ]
        arguments += [f"--queues={text}" for text in queues or []]
        arguments += [f"{option}={first + index}" for option, first in ports.items() if first is not None]
        return [*arguments, "--burst"] if burst else arguments

    if reload:
        if processes > 1 or burst or max_memory:
            raise InvalidOption(
                "--reload keeps one worker for development: leave out --processes, --max-memory and --burst"
            )
        raise typer.Exit(_run_reloading(child(0)))
    runtime = load_app(app_name)

    def perform(index: int) -> int:
        """The work of one worker process."""
        options = WorkerOptions(
            queues=only,
            burst=burst,
            health_port=health_port and health_port + index,
            metrics_port=metrics_port and metrics_port + index,
            service_name=get_service_name(app_name),
        )
        return run_worker(runtime, options)

    if processes > 1 or max_memory:
        raise typer.Exit(
            run_supervisor(runtime.settings, processes, perform, child, burst=burst, max_memory=max_memory)
        )
    raise typer.Exit(perform(0))


def _run_reloading(command: list[str]) -> int:
    try:
        from actorjobs._cli.worker.reload import run_reloading
    except ModuleNotFoundError as error:
        raise InvalidOption(f"--reload needs {error.name}: install actorjobs[reload]") from None
    return run_reloading(command)


def _configure_logs(level: str, log_format: str) -> None:
    number = logging.getLevelNamesMapping().get(level.upper())
    if number is None:
        raise typer.BadParameter("debug, info, warning or error", param_hint="--log-level")
    if log_format not in FORMATS:
        raise typer.BadParameter(" or ".join(FORMATS), param_hint="--log-format")
    configure_logs(number, log_format)
