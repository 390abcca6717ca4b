"""Connect commands to the runtime and its store."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, TypeVar

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._model.principal import acting_as
from actorjobs._runtime.runtime import Runtime
from actorjobs._store.backends.registry import database_path, parse_url, redact_store_url
from actorjobs._store.store import Store, open_store
from actorjobs._support import platform
from actorjobs._support.clock import SystemClock
from actorjobs.config import Settings
from actorjobs.errors import StoreUnavailable

T = TypeVar("T")

AppArgument = Annotated[
    str | None, typer.Argument(metavar="APP", help="The runtime, as module:attribute. Default: ACTORJOBS_APP.")
]
AppOption = Annotated[
    str | None, typer.Option("--app", help="The runtime, as module:attribute. Default: ACTORJOBS_APP, if set.")
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of text, also for errors.")]


def is_missing_file(settings: Settings) -> bool:
    """Return `True` if opening the store would create a SQLite file."""
    path = database_path(parse_url(settings.store_url))
    return path is not None and Path(path).parent.is_dir() and not Path(path).exists()


def require_store(settings: Settings) -> None:
    """Raise `StoreUnavailable` if opening the store would create a SQLite file."""
    if is_missing_file(settings):
        raise StoreUnavailable(
            f"There is no store at {redact_store_url(settings.store_url)}. Run `actorjobs db upgrade` to create it, "
            "or select another with --store, --env-file or --app."
        )


def with_client(app: str | None, work: Callable[[Runtime], Awaitable[T]], *, create: bool = False) -> T:
    """Open the runtime as a client, call `work`, and return its result.

    A missing SQLite file is an error, unless `create` is set for a change that is useful
    before the first run.
    """
    runtime = load_app_if_any(app)
    if not create:
        require_store(runtime.settings)
    is_new = is_missing_file(runtime.settings)

    async def connect_and_call() -> T:
        async with runtime.client():
            if is_new:
                url = redact_store_url(runtime.settings.store_url)
                typer.echo(f"Created a new store at {url}. Is this the right directory?", err=True)
            return await work(runtime)

    with acting_as(system_user(), via="cli"):
        return asyncio.run(connect_and_call())


def system_user() -> str:
    """Return the name of the current OS user, for the audit log."""
    name = platform.user_name()
    sudo_user = os.environ.get("SUDO_USER")
    return f"{name} (sudo by {sudo_user})" if sudo_user and sudo_user != name else name


def with_run(app: str | None, short_id: str, work: Callable[[Runtime, str], Awaitable[T]]) -> T:
    """Resolve a short run ID, then call `work` with a client and the full ID."""

    async def resolve_and_call(runtime: Runtime) -> T:
        return await work(runtime, await runtime.runs.find(short_id))

    return with_client(app, resolve_and_call)


@asynccontextmanager
async def connected_store(settings: Settings) -> AsyncGenerator[Store]:
    """Open the configured store without checking its schema version."""
    store = await open_store(settings.store_url, namespace=settings.namespace, clock=SystemClock())
    try:
        yield store
    finally:
        await store.close()
