"""What commands use to reach the runtime and its store."""

from __future__ import annotations

import asyncio
import getpass
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._model.principal import acting_as
from actorjobs._runtime import Runtime
from actorjobs._store import Store, open_store, redact_store_url
from actorjobs._store.backends.registry import database_path, parse_url
from actorjobs._support.clock import SystemClock
from actorjobs.config import Settings

T = TypeVar("T")

AppArgument = Annotated[
    str | None, typer.Argument(metavar="[APP]", help="The runtime, as module:attribute. Default: ACTORJOBS_APP.")
]
AppOption = Annotated[
    str | None, typer.Option("--app", help="The runtime, as module:attribute. Default: ACTORJOBS_APP, if it is set.")
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]


def with_client(app: str | None, work: Callable[[Runtime], Awaitable[T]]) -> T:
    """Call `work` with an open client of the application's runtime and return its result."""
    runtime = load_app_if_any(app)
    file = database_path(parse_url(runtime.settings.store_url))
    is_new = file is not None and not Path(file).exists()

    async def connected() -> T:
        async with runtime.client():
            if is_new:
                typer.echo(
                    f"made the new store {redact_store_url(runtime.settings.store_url)}: is this the right folder?",
                    err=True,
                )
            return await work(runtime)

    with acting_as(system_user(), via="cli"):
        return asyncio.run(connected())


def system_user() -> str:
    """Who runs this command, for the audit trail. By the user id: anybody can set `$USER`."""
    try:
        import pwd

        name = pwd.getpwuid(os.getuid()).pw_name
    except ImportError:  # Windows
        name = getpass.getuser()
    except KeyError:  # as in many containers
        name = f"uid {os.getuid()}"
    before = os.environ.get("SUDO_USER")
    return f"{name} (sudo by {before})" if before and before != name else name


def with_run(app: str | None, ending: str, work: Callable[[Runtime, str], Awaitable[T]]) -> T:
    """The same for a command about one run, of which people may give the last characters: `work` gets its id."""

    async def found(runtime: Runtime) -> T:
        return await work(runtime, await runtime.runs.find(ending))

    return with_client(app, found)


@asynccontextmanager
async def connected_store(settings: Settings) -> AsyncGenerator[Store]:
    """The store of these settings, whatever the version of its schema."""
    store = await open_store(settings.store_url, namespace=settings.namespace, clock=SystemClock())
    try:
        yield store
    finally:
        await store.close()
