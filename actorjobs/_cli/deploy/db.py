"""`actorjobs db`: upgrade and check the database schema."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Literal, TypeVar

import typer

from actorjobs._cli.app_loader import load_app_if_any
from actorjobs._cli.connection import AppOption, JsonOption, connected_store, is_missing_file, require_store
from actorjobs._cli.output import print_result
from actorjobs._cli.store_options import get_store_option
from actorjobs._store.backends.registry import redact_store_url, upgrade_sql
from actorjobs._store.schema.tables import HEAD
from actorjobs._store.store import Store
from actorjobs.config import Settings, check_store_is_intended, load_settings

app = typer.Typer(no_args_is_help=True)

T = TypeVar("T")


@app.command()
def upgrade(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Upgrade the schema to the version that this release requires.

    The output says whether the schema was created, upgraded, or unchanged.
    """
    settings = _resolve_settings(app_name)
    outcome, version = _with_store(settings, _migrate)
    url = redact_store_url(settings.store_url)
    description = {
        "created": "created a new store",
        "upgraded": "upgraded the schema",
        "unchanged": "schema is already up to date",
    }[outcome]
    result = {"version": version, "needed": HEAD, "store": url, "outcome": outcome}
    print_result(result, f"{url}: {description} ({version})", as_json)


@app.command()
def downgrade(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Roll back the last schema upgrade.

    Run this with the newer release, after all processes have returned to the older one.
    """
    settings = _resolve_settings(app_name)
    require_store(settings)
    _with_store(settings, Store.downgrade)
    _print_version(_with_store(settings, Store.schema_version), settings, as_json)


@app.command()
def current(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Show the current schema version."""
    settings = _resolve_settings(app_name)
    version = None if is_missing_file(settings) else _with_store(settings, Store.schema_version)
    _print_version(version, settings, as_json)


@app.command()
def check(app_name: AppOption = None, as_json: JsonOption = False) -> None:
    """Exit with status 1 if the schema is incompatible with this release."""
    settings = _resolve_settings(app_name)
    require_store(settings)
    _with_store(settings, Store.check_schema)
    _print_version(_with_store(settings, Store.schema_version), settings, as_json)


@app.command()
def sql(app_name: AppOption = None) -> None:
    """Print the SQL that creates the schema, so that you can apply it manually."""
    typer.echo(upgrade_sql(_resolve_settings(app_name).store_url))


async def _migrate(store: Store) -> tuple[Literal["created", "upgraded", "unchanged"], str]:
    """Upgrade the schema, and return the outcome and the resulting version."""
    previous = await store.schema_version()
    was_interrupted = previous == HEAD and bool(await store.missing_indexes())
    await store.migrate()
    if previous is None:
        return "created", HEAD
    if previous < HEAD or was_interrupted:
        return "upgraded", HEAD
    return "unchanged", previous


def _print_version(version: str | None, settings: Settings, as_json: bool) -> None:
    url = redact_store_url(settings.store_url)
    state = (
        f"up to date ({version})" if version == HEAD else f"{version or 'missing'}, but this release requires {HEAD}"
    )
    print_result({"version": version, "needed": HEAD, "store": url}, f"{url}: schema is {state}", as_json)


def _resolve_settings(app_name: str | None) -> Settings:
    # With --store, the application need not be importable.
    settings = load_settings() if get_store_option() else load_app_if_any(app_name).settings
    check_store_is_intended(settings)
    return settings


def _with_store(settings: Settings, work: Callable[[Store], Awaitable[T]]) -> T:
    async def connect_and_call() -> T:
        async with connected_store(settings) as store:
            return await work(store)

    return asyncio.run(connect_and_call())
