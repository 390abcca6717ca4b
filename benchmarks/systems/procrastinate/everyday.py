"""The application in Procrastinate on PostgreSQL, with psycopg."""

from __future__ import annotations

import time
from importlib import import_module
from typing import Any

from benchmarks.everyday import application
from benchmarks.everyday.application import PAYLOAD, SETTINGS
from benchmarks.systems.procrastinate import create_app, migrate, run_worker

app = create_app(SETTINGS.store)


async def perform(number: int, data: dict[str, Any]) -> Any:
    return application.perform(number, data)


task: Any = app.task(name="work")(perform)


async def prepare() -> None:
    await migrate(app)


async def work() -> None:
    await run_worker(app, SETTINGS.concurrency)


def plain() -> None:
    with app.open():
        application.serve(lambda number: task.defer(number=number, data=PAYLOAD))


async def burst() -> None:
    async with app.open_async():
        await application.serve_async(
            lambda number: task.defer_async(number=number, data=PAYLOAD), in_flight=application.IN_FLIGHT
        )


def django() -> None:
    application.set_up_django("procrastinate.contrib.django")
    django_task = import_module("procrastinate.contrib.django").app.task(name="work")(perform)
    application.serve_django(lambda number: django_task.defer(number=number, data=PAYLOAD))


async def purge() -> None:
    async with app.open_async():
        await app.job_manager.delete_old_jobs(nb_hours=(time.time() - SETTINGS.cutoff) / 3600)
