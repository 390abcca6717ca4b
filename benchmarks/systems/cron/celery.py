"""Celery beat with a prefork worker, on RabbitMQ."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from benchmarks.systems.cron import count, plan, record_tick

app: Any = import_module("celery").Celery("bench", broker=plan.server)
every_minute: Any = import_module("celery.schedules").crontab()
app.conf.update(
    task_default_queue=plan.name,
    task_ignore_result=True,
    worker_enable_remote_control=False,
    worker_prefetch_multiplier=100,
    event_exchange=f"{plan.name}.events",
    beat_schedule={f"tick-{number}": {"task": "tick", "schedule": every_minute} for number in range(count)},
)


def tick() -> None:
    record_tick()


app.task(tick, name="tick")
