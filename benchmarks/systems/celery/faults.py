"""Fault adapter for Celery with the prefork pool, on RabbitMQ or Valkey.

The durable settings follow these pages:

- Late acknowledgments and `task_reject_on_worker_lost`:
  https://docs.celeryq.dev/en/v5.6.3/userguide/tasks.html
- Quorum queues and `confirm_publish`:
  https://docs.celeryq.dev/en/latest/getting-started/backends-and-brokers/rabbitmq.html
- `visibility_timeout`, whose default is an hour, and `global_keyprefix`:
  https://docs.celeryq.dev/en/latest/getting-started/backends-and-brokers/redis.html
- `unacked_restore_throttle`, without which a worker scans for expired messages only
  every 100 seconds: the docstring of `kombu.transport.redis`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from benchmarks.faults import evidence
from benchmarks.faults.presets import Config, Send
from benchmarks.systems.celery import create_app

config = Config.current()
app = create_app(config.name, config.broker, **config.options)
work: Any = app.task(evidence.perform_blocking, name="work")


@asynccontextmanager
async def open_sender() -> AsyncGenerator[Send]:
    app.finalize()
    yield partial(asyncio.to_thread, work.delay)
