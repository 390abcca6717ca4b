"""Connect commands to the runtime and its store."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial, wraps
from inspect import Parameter, Signature, signature
from pathlib import Path
from typing import Annotated, Any

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._model.principal import acting_as
from actorjobs._store.backends.registry import database_path, parse_url, redact_store_url
from actorjobs._store.store import Store, open_store
from actorjobs._support import platform
from actorjobs._support.clock import SystemClock
from actorjobs.config import Settings, check_store_is_intended
from actorjobs.errors import StoreUnavailable

AppArgument = Annotated[
    str | None, typer.Argument(metavar="APP", help="The runtime, as module:attribute. Default: ACTORJOBS_APP.")
]
AppOption = Annotated[
    str | None, typer.Option("--app", help="The runtime, as module:attribute. Default: ACTORJOBS_APP, if set.")
]
Yes = Annotated[bool, typer.Option("--yes", "-y", help="Skip the confirmation prompt.")]
JsonOption = Annotated[bool, typer.Option("--json", help="Print JSON instead of text, also for errors.")]


def is_missing_file(settings: Settings) -> bool:
    """Return `True` if opening the store would create a SQLite file."""
    path = database_path(parse_url(settings.store_url))
    return path is not None and Path(path).parent.is_dir() and not Path(path).exists()


def require_store(settings: Settings) -> None:
    """Check that the store exists, as far as that is possible without connecting.

    Raises:
        InvalidOption: The store was probably selected by accident.
        StoreUnavailable: Opening the store would create a SQLite file.
    """
    check_store_is_intended(settings)
    if is_missing_file(settings):
        raise StoreUnavailable(
            f"There is no store at {redact_store_url(settings.store_url)}. Run `actorjobs db upgrade` to create it, "
            "or select another with --store, --env-file or --app."
        )


def with_client(command: Callable[..., Awaitable[None]], *, create: bool = False) -> Callable[..., None]:
    """Turn an async function into a command with `--app`, and pass it an open client first.

    A missing SQLite file is an error, unless `create` is set and this is not a dry run.
    """

    @wraps(command)
    def run(*args: Any, app_name: str | None, **kwargs: Any) -> None:
        runtime = load_app_if_any(app_name)
        if not create or kwargs.get("dry_run"):
            require_store(runtime.settings)
        is_new = is_missing_file(runtime.settings)

        async def connect_and_call() -> None:
            async with runtime.client():
                if is_new:
                    url = redact_store_url(runtime.settings.store_url)
                    typer.echo(f"Created a new store at {url}. Is this the right directory?", err=True)
                await command(runtime, *args, **kwargs)

        with acting_as(system_user(), via="cli"):
            asyncio.run(connect_and_call())

    _, *parameters = signature(command, eval_str=True).parameters.values()
    app_option = Parameter("app_name", Parameter.KEYWORD_ONLY, default=None, annotation=AppOption)
    # Typer reads the options of a command from its signature.
    vars(run)["__signature__"] = Signature([*parameters, app_option])
    return run


with_creating_client = partial(with_client, create=True)
"""The decorator for a change that is useful before the first run, such as a pause."""


def system_user() -> str:
    """Return the name of the current OS user, for the audit log."""
    name = platform.user_name()
    sudo_user = os.environ.get("SUDO_USER")
    return f"{name} (sudo by {sudo_user})" if sudo_user and sudo_user != name else name


@asynccontextmanager
async def connected_store(settings: Settings) -> AsyncGenerator[Store]:
    """Open the configured store without checking its schema version."""
    store = await open_store(settings.store_url, namespace=settings.namespace, clock=SystemClock())
    try:
        yield store
    finally:
        await store.close()
