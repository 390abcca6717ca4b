"""`actorjobs dashboard`: serve the dashboard and the admin API."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import secrets
import signal
import socket as sockets
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Annotated, Any

import typer

from actorjobs._cli.app_loader import load_app_if_any, load_object
from actorjobs._cli.connection import AppOption, system_user
from actorjobs._cli.output import print_line
from actorjobs._imports import CLIENT_MODULES, preload
from actorjobs._runtime.runtime import Runtime
from actorjobs._support import platform
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import configure_logs

DEFAULT_PORT = 8090
SECRET_BYTES = 16
SHUTDOWN_TIMEOUT = 3
"""The grace period for requests, in seconds. Event streams close within a second."""


def dashboard(
    app_name: AppOption = None,
    host: Annotated[
        str, typer.Option(help="The host to bind to. A non-loopback host requires --tokens or --authorize.")
    ] = "127.0.0.1",
    port: Annotated[int, typer.Option(min=0, max=65535, help="The port to listen on.")] = DEFAULT_PORT,
    tokens: Annotated[
        Path | None,
        typer.Option(help="A TOML file with one table per user: token, role, permissions, queues, jobs, tenants."),
    ] = None,
    authorize: Annotated[
        str | None,
        typer.Option(
            help="A function that authenticates requests, such as actorjobs.web.django:staff.", metavar="NAME"
        ),
    ] = None,
    login_url: Annotated[
        str | None, typer.Option(help="The login page for --authorize, such as /admin/login/?next={next}")
    ] = None,
    no_token: Annotated[
        bool, typer.Option("--no-token", help="Disable authentication. Anyone who can reach the port gets access.")
    ] = False,
    trace_url: Annotated[
        str | None, typer.Option(help="A URL template for traces, such as https://traces.example.com/trace/{trace_id}")
    ] = None,
    name: Annotated[str, typer.Option(help="The name in the page header, such as your application's.")] = "actorjobs",
    environment: Annotated[str | None, typer.Option(help="The label below the name, such as production.")] = None,
    root_path: Annotated[
        str, typer.Option(help="The path prefix behind a proxy, such as /ops/jobs.", metavar="PATH")
    ] = "",
) -> None:
    """Serve the web dashboard and the admin API.

    The printed URL contains a new access token on every start, unless you pass --tokens
    or --authorize.
    """
    if tokens is None and authorize is None and not _is_loopback(host):
        raise InvalidOption(f"Anyone who can reach {host} could change any run. Pass --tokens or omit --host.")
    configure_logs(logging.INFO, "text")
    if root_path and not (root_path.startswith("/") and root_path.strip("/")):
        raise InvalidOption(f"Expected --root-path to be a path such as /ops/jobs, got {root_path!r}.")
    runtime = load_app_if_any(app_name)
    secret = None if tokens or authorize or no_token else secrets.token_urlsafe(SECRET_BYTES)
    options: dict[str, Any] = {"trace_url": trace_url, "login_url": login_url, "name": name, "environment": environment}
    app_factory = partial(create_dashboard, tokens=tokens, authorize=authorize, secret=secret, **options)
    start = f"signin?token={secret}" if secret else ""
    asyncio.run(serve(runtime, host, port, app_factory, root_path.rstrip("/"), start))


def create_dashboard(
    runtime: Runtime,
    *,
    tokens: Path | None = None,
    authorize: str | None = None,
    secret: str | None = None,
    **options: Any,
) -> Any:
    """Create a `Dashboard` that authenticates with `tokens`, `secret`, or `authorize`.

    If none of them is given, any user on this machine has access. `options` are passed
    to `Dashboard`.
    """
    from actorjobs.web import Dashboard, Tokens, User
    from actorjobs.web._auth.permissions import local_user

    authorizers: list[Any] = [Tokens.read(tokens)] if tokens else []
    authorizers += [Tokens({secret: User(name=system_user(), role="admin")})] if secret else []
    authorizers += [load_object(authorize, object)] if authorize else []
    return Dashboard(runtime, authorize=authorizers or local_user, **options)


async def serve(
    runtime: Runtime,
    host: str,
    port: int,
    app_factory: Callable[[Runtime], Any] = create_dashboard,
    root_path: str = "",
    start: str = "",
) -> None:
    """Serve the dashboard until a signal arrives.

    Open the runtime as a client if necessary, and print the URL of the page named by
    `start`.

    Raises:
        InvalidOption: The port is in use, or the `dashboard` extra is not installed.
    """
    try:
        import uvicorn

        dashboard_app = app_factory(runtime)
    except ImportError as error:
        raise InvalidOption(f"The dashboard requires actorjobs[dashboard] to be installed: {error}") from None

    class Server(uvicorn.Server):
        def handle_exit(self, sig: int, frame: FrameType | None) -> None:
            dashboard_app.close_streams()
            super().handle_exit(sig, frame)

    app = _mount_at(root_path, dashboard_app) if root_path else dashboard_app
    config = uvicorn.Config(app, log_level="warning", lifespan="off", timeout_graceful_shutdown=SHUTDOWN_TIMEOUT)
    with _listen(host, port) as socket:
        url_host = f"[{host}]" if ":" in host else host
        port = socket.getsockname()[1]
        preload(*CLIENT_MODULES)
        async with nullcontext() if runtime.is_open else runtime.client():
            print_line(f"Dashboard for {runtime.store.url} at http://{url_host}:{port}{root_path}/{start}")
            for number in platform.STOP_SIGNALS:
                signal.signal(number, lambda _number, _frame: None)  # Uvicorn re-raises the signal after shutdown.
            await Server(config).serve(sockets=[socket])


def _mount_at(root_path: str, dashboard_app: Any) -> Any:
    """Mount an ASGI app at `root_path`, whether or not the proxy strips that prefix."""

    async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
        path: str = scope["path"]
        has_prefix = path == root_path or path.startswith(f"{root_path}/")
        full_path = path if has_prefix else root_path + path
        await dashboard_app(scope | {"root_path": root_path, "path": full_path}, receive, send)

    return app


def _listen(host: str, port: int) -> sockets.socket:
    """Create the listening socket. Uvicorn would log an error and exit on failure."""
    try:
        return sockets.create_server((host, port), family=sockets.AF_INET6 if ":" in host else sockets.AF_INET)
    except OSError as error:
        raise InvalidOption(f"Cannot listen on {host}:{port}: {error.strerror or error}. Try --port 0.") from None


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
