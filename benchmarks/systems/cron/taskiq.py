"""The Taskiq scheduler with a worker, on RabbitMQ."""

from __future__ import annotations

from importlib import import_module
from typing import Any

from benchmarks.systems.cron import count, plan, record_tick

taskiq: Any = import_module("taskiq")
taskiq_aio_pika: Any = import_module("taskiq_aio_pika")

broker: Any = taskiq_aio_pika.AioPikaBroker(
    plan.server,
    qos=2 * plan.concurrency,
    exchange=taskiq_aio_pika.Exchange(name=plan.name),
    task_queues=[taskiq_aio_pika.Queue(name=plan.name, durable=True)],
    dead_letter_queue=taskiq_aio_pika.Queue(name=f"{plan.name}.dead", durable=True),
    delay_queue=taskiq_aio_pika.Queue(name=f"{plan.name}.delay", durable=True),
)
scheduler: Any = taskiq.TaskiqScheduler(
    broker, sources=[import_module("taskiq.schedule_sources").LabelScheduleSource(broker)]
)


async def tick() -> None:
    record_tick()


broker.register_task(tick, task_name="tick", schedule=[{"cron": "* * * * *"} for _ in range(count)])
