"""The application in Celery on Valkey or Redis: prefork, late acks and no result backend."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from benchmarks.everyday import application
from benchmarks.everyday.application import PAYLOAD, SETTINGS

app: Any = import_module("celery").Celery("everyday", broker=SETTINGS.broker)
app.conf.update(task_acks_late=True, broker_transport_options={"global_keyprefix": SETTINGS.prefix})
task: Any = app.task(name="work")(application.perform)


def plain() -> None:
    application.serve(lambda number: task.delay(number, PAYLOAD))


def django() -> None:
    application.set_up_django()
    application.serve_django(lambda number: task.delay(number, PAYLOAD))
