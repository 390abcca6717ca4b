"""Procrastinate on PostgreSQL, with psycopg."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def build_worker_command(concurrency: int) -> str:
    return f"procrastinate --app {{adapter}}.app worker --concurrency {concurrency}"


def create_app(url: str) -> Any:
    procrastinate = import_module("procrastinate")
    return procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url))


async def migrate(app: Any) -> None:
    async with app.open_async():
        await app.schema_manager.apply_schema_async()


async def run_worker(app: Any, concurrency: int) -> None:
    """Run a worker in this process. Unlike the worker command, it uses the caller's event loop."""
    async with app.open_async():
        await app.run_worker_async(concurrency=concurrency)
