"""`actorjobs dashboard`: serves the dashboard and the admin API."""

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
from actorjobs._runtime import Runtime
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import configure_logs

DEFAULT_PORT = 8090
SECRET_BYTES = 16
STOP_SECONDS = 3
"""How long requests may keep the server from ending. Open pages, which listen for news, let it go within a second."""


def dashboard(
    app_name: AppOption = None,
    store: Annotated[str | None, typer.Option(help="The address of the store, if there is no application.")] = None,
    host: Annotated[
        str, typer.Option(help="The address to listen at. Others than this machine need --tokens or --authorize.")
    ] = ("127.0.0.1"),
    port: Annotated[int, typer.Option(min=0, max=65535, help="The port.")] = DEFAULT_PORT,
    tokens: Annotated[
        Path | None,
        typer.Option(help="A TOML file with a table for each user: token, role, may, queues, jobs, tenants."),
    ] = None,
    authorize: Annotated[
        str | None,
        typer.Option(help="A function that says who makes a request, like actorjobs.web.django:staff.", metavar="NAME"),
    ] = None,
    login_url: Annotated[
        str | None, typer.Option(help="Where those people log in, like /admin/login/?next={next}")
    ] = None,
    no_token: Annotated[
        bool, typer.Option("--no-token", help="Let everybody in who reaches this port of the machine.")
    ] = False,
    trace_url: Annotated[
        str | None, typer.Option(help="Where traces are: https://traces.example.com/trace/{trace_id}")
    ] = None,
    name: Annotated[str, typer.Option(help="What stands above each page, like the name of your application.")] = (
        "actorjobs"
    ),
    environment: Annotated[str | None, typer.Option(help="What stands below it, like production.")] = None,
    root_path: Annotated[str, typer.Option(help="Where a proxy shows it, like /ops/jobs.", metavar="PATH")] = "",
) -> None:
    """Show all runs in the browser, and serve the admin API.

    The address that it prints has a token. It is a new one at each start, unless you give --tokens or --authorize."""
    if app_name is not None and store is not None:
        raise InvalidOption("give --app or --store, not both: the application has a store")
    if tokens is None and authorize is None and not _is_loopback(host):
        raise InvalidOption(f"whoever reaches {host} could change every run: give --tokens, or leave out --host")
    configure_logs(logging.INFO, "text")
    if root_path and not (root_path.startswith("/") and root_path.strip("/")):
        raise InvalidOption(f"--root-path is a path like /ops/jobs, not {root_path!r}")
    runtime = load_app_if_any(app_name) if store is None else Runtime(store=store)
    secret = None if tokens or authorize or no_token else secrets.token_urlsafe(SECRET_BYTES)
    words: dict[str, Any] = {"trace_url": trace_url, "login_url": login_url, "name": name, "environment": environment}
    site = partial(create_dashboard, tokens=tokens, authorize=authorize, secret=secret, **words)
    start = f"signin?token={secret}" if secret else ""
    asyncio.run(serve(runtime, host, port, site, root_path.rstrip("/"), start))


def create_dashboard(
    runtime: Runtime,
    *,
    tokens: Path | None = None,
    authorize: str | None = None,
    secret: str | None = None,
    **options: Any,
) -> Any:
    """The dashboard, with the options of `Dashboard`, for those with one of the `tokens`, those whom the function
    `authorize` knows, or with this `secret`; without any of these for everybody on this machine."""
    from actorjobs.web import Dashboard, Tokens, User
    from actorjobs.web._auth.permissions import local_user

    ways: list[Any] = [Tokens.read(tokens)] if tokens else []
    ways += [Tokens({secret: User(name=system_user(), role="admin")})] if secret else []
    ways += [load_object(authorize, object)] if authorize else []
    return Dashboard(runtime, authorize=ways or local_user, **options)


async def serve(
    runtime: Runtime,
    host: str,
    port: int,
    site_of: Callable[[Runtime], Any] = create_dashboard,
    root_path: str = "",
    start: str = "",
) -> None:
    """Serve the dashboard until a signal arrives. Opens the runtime as a client if it is not open, and prints the
    address of the page `start`. `InvalidOption` if the port is taken."""
    try:
        import uvicorn

        site = site_of(runtime)
    except ImportError as missing:
        raise InvalidOption(f"{missing}: install actorjobs[dashboard]") from None

    class Server(uvicorn.Server):
        def handle_exit(self, sig: int, frame: FrameType | None) -> None:
            site.close_streams()
            super().handle_exit(sig, frame)

    app = _below(root_path, site) if root_path else site
    config = uvicorn.Config(app, log_level="warning", lifespan="off", timeout_graceful_shutdown=STOP_SECONDS)
    with _listening(host, port) as socket:
        shown, port = f"[{host}]" if ":" in host else host, socket.getsockname()[1]
        async with nullcontext() if runtime.is_open else runtime.client():
            print_line(f"dashboard of {runtime.store.url} at http://{shown}:{port}{root_path}/{start}")
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, _ignore)  # the server raises them again once it has stopped
            await Server(config).serve(sockets=[socket])


def _below(root_path: str, site: Any) -> Any:
    """The site at this path, whether a proxy strips the path from its requests or leaves it."""

    async def app(scope: dict[str, Any], receive: Any, send: Any) -> None:
        path: str = scope["path"]
        is_whole = path == root_path or path.startswith(f"{root_path}/")
        await site(scope | {"root_path": root_path, "path": path if is_whole else root_path + path}, receive, send)

    return app


def _ignore(number: int, frame: object) -> None:
    """A signal that was obeyed before."""


def _listening(host: str, port: int) -> sockets.socket:
    """A socket at that address. Made here, because the server would log an error and exit."""
    try:
        return sockets.create_server((host, port), family=sockets.AF_INET6 if ":" in host else sockets.AF_INET)
    except OSError as error:
        raise InvalidOption(f"nothing can listen at {host}:{port}: {error.strerror or error}; try --port 0") from None


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
