"""Assemble the `actorjobs` command and define its `worker` and `demo` subcommands."""

from __future__ import annotations

import logging
import sys
from importlib.metadata import version
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from actorjobs._cli.app_loader import get_service_name, load_app
from actorjobs._cli.celery import canary
from actorjobs._cli.celery import commands as celery
from actorjobs._cli.connection import AppArgument
from actorjobs._cli.deploy import db, jobs, topology, workers
from actorjobs._cli.deploy.check import check
from actorjobs._cli.deploy.dashboard import dashboard
from actorjobs._cli.deploy.doctor import doctor
from actorjobs._cli.manage import audit, batches, errors, keys, limits, privacy, queues, runs, schedules, tenants
from actorjobs._cli.manage.dispatch import dispatch
from actorjobs._cli.scaffold import command as make
from actorjobs._cli.store_options import add_store_options
from actorjobs._cli.worker.process import WorkerOptions, parse_queues, run_worker, take_parent_pipe
from actorjobs._engine.events import attempt_logger
from actorjobs._support import platform
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import FORMATS, configure_logs

MAX_PORT = 65535


class _RootGroup(TyperGroup):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if "--help" in args or len(args) < 2:  # A group without arguments also prints its help.
            _hide_flag_types(self, ctx)
        return super().parse_args(ctx, args)


def _hide_flag_types(command: Any, ctx: Any) -> None:
    """Remove the `<bool>` that Typer 0.29 shows for flags, which take no value."""
    for parameter in command.get_params(ctx):
        if getattr(parameter, "is_flag", False):
            parameter.metavar = ""
    for subcommand in getattr(command, "commands", {}).values():
        _hide_flag_types(subcommand, ctx)


app = typer.Typer(
    cls=_RootGroup,
    name="actorjobs",
    help="Background jobs for asyncio, with a full history of every run and attempt.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)
app.add_typer(runs.app, name="runs")
app.add_typer(jobs.app, name="jobs")
app.add_typer(workers.app, name="workers")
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
app.add_typer(canary.app, name="try")
app.command()(dispatch)
app.command()(check)
app.command()(doctor)
app.command()(dashboard)
app.command("canary", hidden=True)(canary.run_canary)


def _show_version(requested: bool) -> None:
    if requested:
        typer.echo(f"actorjobs {version('actorjobs')}")
        raise typer.Exit


@app.callback()
def _silence_drivers(
    _: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Silence the AMQP drivers, which log each lost connection several times.

    The broker already logs a lost connection once, without the tracebacks.
    """
    for driver in ("aiormq", "aio_pika"):
        logging.getLogger(driver).setLevel(logging.CRITICAL)


@app.command()
def demo(
    with_dashboard: Annotated[bool, typer.Option("--dashboard", help="Serve the dashboard afterward.")] = False,
    with_rabbitmq: Annotated[
        bool, typer.Option("--rabbitmq", help="Show RabbitMQ's queues, and delete the demo's data afterward.")
    ] = False,
    otlp_url: Annotated[
        str | None,
        typer.Option("--otlp", metavar="URL", help="Export traces to this receiver, over gRPC (HTTP on port 4318)."),
    ] = None,
    verbose: Annotated[bool, typer.Option("--verbose", help="Also show rejected input, logs, and attempts.")] = False,
) -> None:
    """Run a demo that sends emails and webhooks for 2,000 signups to flaky servers."""
    try:
        from actorjobs._cli.demo.command import run_demo
    except ModuleNotFoundError as error:
        raise InvalidOption(f"The demo requires {error.name}. Install actorjobs[demo].") from None
    raise typer.Exit(
        run_demo(with_dashboard=with_dashboard, with_rabbitmq=with_rabbitmq, otlp_url=otlp_url, verbose=verbose)
    )


@app.command()
def worker(
    app_name: AppArgument = None,
    queues: Annotated[
        list[str] | None,
        typer.Option("-Q", "--queues", help="Queues to consume, with optional concurrency: emails:10,reports."),
    ] = None,
    processes: Annotated[int, typer.Option(min=1, max=256, help="The number of worker processes.")] = 1,
    max_memory: Annotated[
        int | None,
        typer.Option(min=1, metavar="MB", help="Gracefully restart a process that uses more memory than this (Linux)."),
    ] = None,
    freeze_timeout: Annotated[
        int | None,
        typer.Option(min=1, metavar="SECONDS", help="Kill and replace a process that is frozen for this long."),
    ] = None,
    burst: Annotated[bool, typer.Option("--burst", help="Exit when no more runs are due.")] = False,
    time_limit: Annotated[
        int | None,
        typer.Option(min=1, metavar="SECONDS", help="With --burst, shut down gracefully after this time."),
    ] = None,
    health_port: Annotated[
        int | None,
        typer.Option(min=1, max=MAX_PORT, help="Serve /live and /ready. Each extra process uses the next port."),
    ] = None,
    metrics_port: Annotated[
        int | None, typer.Option(min=1, max=MAX_PORT, help="Serve /metrics. Each extra process uses the next port.")
    ] = None,
    reload: Annotated[
        bool, typer.Option("--reload", help="Restart when a .py or .toml file changes (for development).")
    ] = False,
    log_level: Annotated[str, typer.Option(help="The log level: debug, info, warning or error.")] = "info",
    log_format: Annotated[str, typer.Option(help="The log format: text or json.")] = "text",
    log_attempts: Annotated[
        bool | None,
        typer.Option(
            help="Log a line per finished attempt. Default: on a terminal, with --reload, or at debug level.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Start a worker that performs runs until it receives SIGTERM or SIGINT."""
    if log_attempts is None and (reload or sys.stderr.isatty()) and log_level.lower() == "info":
        log_attempts = True
    _configure_logs(log_level, log_format)
    if time_limit is not None and not burst:
        raise InvalidOption("--time-limit applies only to a burst worker. Add --burst.")
    supervisor_options = {
        "--processes": processes > 1,
        "--max-memory": max_memory is not None,
        "--freeze-timeout": freeze_timeout is not None,
    }
    for option, is_given in supervisor_options.items():
        if is_given:
            platform.require_posix(option)
    is_supervised = any(supervisor_options.values())
    selected_queues = parse_queues(queues or [])
    ports = {"--health-port": health_port, "--metrics-port": metrics_port}
    for option, base_port in ports.items():
        if base_port is not None and base_port + processes - 1 > MAX_PORT:
            raise InvalidOption(
                f"{option} must be at most {MAX_PORT - processes + 1} for {processes} processes, got {base_port}."
            )

    def build_command(index: int) -> list[str]:
        """Build the command-line arguments for a worker process."""
        arguments = [
            "worker",
            *([app_name] if app_name else []),
            f"--log-level={log_level}",
            f"--log-format={log_format}",
        ]
        if log_attempts is not None:
            arguments.append("--log-attempts" if log_attempts else "--no-log-attempts")
        arguments += [f"--queues={text}" for text in queues or []]
        arguments += [f"{option}={base_port + index}" for option, base_port in ports.items() if base_port is not None]
        return [*arguments, "--burst"] if burst else arguments

    if reload:
        if is_supervised or burst:
            raise InvalidOption(
                "--reload runs one worker and cannot be combined with --processes, --max-memory, --freeze-timeout "
                "or --burst."
            )
        raise typer.Exit(_run_reloading(build_command(0)))
    platform.receive_sigterm(take_parent_pipe)  # The reloader must be able to stop an import that hangs.
    runtime = load_app(app_name)
    if log_attempts is not None:  # The application's `dictConfig` would reset an earlier level.
        attempt_logger.setLevel(logging.INFO if log_attempts else logging.WARNING)

    def run_process(index: int) -> int:
        """Run one worker process and return its exit status."""
        options = WorkerOptions(
            queues=selected_queues,
            burst=burst,
            time_limit=None if is_supervised else time_limit,
            health_port=health_port and health_port + index,
            metrics_port=metrics_port and metrics_port + index,
            service_name=get_service_name(app_name),
        )
        return run_worker(runtime, options)

    if is_supervised:
        from actorjobs._cli.worker.supervisor import run_supervisor  # type: ignore[attr-defined, unused-ignore]

        raise typer.Exit(
            run_supervisor(
                runtime.settings,
                processes,
                run_process,
                build_command,
                burst=burst,
                time_limit=time_limit,
                max_memory=max_memory,
                freeze_timeout=freeze_timeout,
            )
        )
    raise typer.Exit(run_process(0))


def _run_reloading(command: list[str]) -> int:
    try:
        from actorjobs._cli.worker.reload import run_reloading
    except ModuleNotFoundError as error:
        raise InvalidOption(f"--reload requires {error.name}. Install actorjobs[reload].") from None
    return run_reloading(command)


def _configure_logs(level: str, log_format: str) -> None:
    level_number = logging.getLevelNamesMapping().get(level.upper())
    if level_number is None:
        raise typer.BadParameter(f"Expected debug, info, warning or error, got {level!r}.", param_hint="--log-level")
    if log_format not in FORMATS:
        raise typer.BadParameter(f"Expected {' or '.join(FORMATS)}, got {log_format!r}.", param_hint="--log-format")
    configure_logs(level_number, log_format)


add_store_options(app)  # This must follow the last command.
