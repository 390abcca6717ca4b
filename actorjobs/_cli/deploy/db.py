"""`actorjobs db`: upgrade and check the schema of the store."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Annotated, TypeVar

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._cli.connection import AppOption, JsonOption, connected_store
from actorjobs._cli.output import print_json, print_line
from actorjobs._store import NEEDED_VERSION, Store, redact_store_url, upgrade_sql
from actorjobs.config import Settings, load_settings

app = typer.Typer(help="Upgrade and check the schema of the store.", no_args_is_help=True)

T = TypeVar("T")

StoreOption = Annotated[str | None, typer.Option("--store", help="The URL of the store. Default: the configured one.")]


@app.command()
def upgrade(store: StoreOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Upgrade the schema to the version that this release needs."""
    settings = _settings(store, app_name)
    _with_store(settings, Store.migrate)
    _print(NEEDED_VERSION, settings, as_json)


@app.command()
def downgrade(store: StoreOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Take back the last upgrade. Run it with the newer release, when all processes have the older one."""
    settings = _settings(store, app_name)
    _with_store(settings, Store.downgrade)
    _print(_with_store(settings, Store.schema_version), settings, as_json)


@app.command()
def current(store: StoreOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show the version of the schema."""
    settings = _settings(store, app_name)
    _print(_with_store(settings, Store.schema_version), settings, as_json)


@app.command()
def check(store: StoreOption = None, app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Exit with 1 unless this release works with the schema."""
    settings = _settings(store, app_name)
    _with_store(settings, Store.check_schema)
    _print(_with_store(settings, Store.schema_version), settings, as_json)


@app.command()
def sql(store: StoreOption = None, app_name: AppOption = None) -> None:
    """Print the SQL that creates the schema, to run it by hand."""
    typer.echo(upgrade_sql(_settings(store, app_name).store_url))


def _print(version: str | None, settings: Settings, as_json: bool) -> None:
    if as_json:
        print_json({"version": version, "needed": NEEDED_VERSION, "store": redact_store_url(settings.store_url)})
    else:
        remark = "as needed" if version == NEEDED_VERSION else f"this release needs {NEEDED_VERSION}"
        print_line(f"{redact_store_url(settings.store_url)}: schema {version or 'missing'}, {remark}")


def _settings(store: str | None, app_name: str | None) -> Settings:
    return load_settings(store_url=store) if store is not None else load_app_if_any(app_name).settings


def _with_store(settings: Settings, work: Callable[[Store], Awaitable[T]]) -> T:
    async def connected() -> T:
        async with connected_store(settings) as store:
            return await work(store)

    return asyncio.run(connected())
