"""The application in Celery on Valkey or Redis: prefork, late acks and no result backend."""

from __future__ import annotations

from typing import Any

from benchmarks.everyday import application
from benchmarks.everyday.application import PAYLOAD, SETTINGS
from benchmarks.systems.celery import create_app

app = create_app(SETTINGS.prefix, SETTINGS.broker, task_acks_late=True)
task: Any = app.task(name="work")(application.perform)


def plain() -> None:
    application.serve(lambda number: task.delay(number, PAYLOAD))


def django() -> None:
    application.set_up_django()
    application.serve_django(lambda number: task.delay(number, PAYLOAD))
