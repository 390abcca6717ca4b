"""The `worker` command."""

from __future__ import annotations

import logging
import sys
from typing import Annotated

import typer

from actorjobs._cli.app_loader import get_service_name, load_app
from actorjobs._cli.connection import AppArgument
from actorjobs._cli.worker.process import WorkerOptions, needs_fork_server, parse_queues, run_worker, take_parent_pipe
from actorjobs._engine.events import attempt_logger
from actorjobs._imports import WORKER_MODULES, preload
from actorjobs._support import platform
from actorjobs._support.framework_hooks import before_fork
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import FORMATS, configure_logs, default_root_level

MAX_PORT = 65535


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
    """Start a worker that performs runs until SIGTERM or SIGINT."""
    if log_attempts is None and (reload or sys.stderr.isatty()) and log_level.lower() == "info":
        log_attempts = True
    level = _configure_logs(log_level, log_format)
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
        arguments = ["worker", app_name] if app_name else ["worker"]
        arguments += [f"--log-level={log_level}", f"--log-format={log_format}"]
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
    preload(*WORKER_MODULES, "_isolation.parent.runner")
    with default_root_level(level):
        runtime = load_app(app_name)
    if needs_fork_server(runtime):
        for load in before_fork:
            load()
    if log_attempts is not None:  # The application's `dictConfig` would reset an earlier level.
        attempt_logger.setLevel(logging.INFO if log_attempts else logging.WARNING)

    options = WorkerOptions(
        queues=selected_queues,
        burst=burst,
        time_limit=time_limit,
        health_port=health_port,
        metrics_port=metrics_port,
        service_name=get_service_name(app_name),
        processes=processes,
        max_memory=max_memory,
        freeze_timeout=freeze_timeout,
    )
    if is_supervised:
        from actorjobs._cli.worker.supervisor import run_supervisor  # type: ignore[attr-defined, unused-ignore]

        raise typer.Exit(run_supervisor(runtime, options, build_command))
    raise typer.Exit(run_worker(runtime, options))


def _run_reloading(command: list[str]) -> int:
    try:
        from actorjobs._cli.worker.reload import run_reloading
    except ModuleNotFoundError as error:
        raise InvalidOption(f"--reload requires {error.name}. Install actorjobs[reload].") from None
    return run_reloading(command)


def _configure_logs(level: str, log_format: str) -> int:
    level_number = logging.getLevelNamesMapping().get(level.upper())
    if level_number is None:
        raise typer.BadParameter(f"Expected debug, info, warning or error, got {level!r}.", param_hint="--log-level")
    if log_format not in FORMATS:
        raise typer.BadParameter(f"Expected {' or '.join(FORMATS)}, got {log_format!r}.", param_hint="--log-format")
    configure_logs(level_number, log_format)
    return level_number
