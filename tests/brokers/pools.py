"""Jobs and helpers for tests that run workers on RabbitMQ."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import Any

import actorjobs as aj
from actorjobs._brokers.rabbitmq.notifier import RabbitNotifier


@dataclass
class Latch:
    """Application state that blocks handlers until the test opens it."""

    started: list[str] = field(default_factory=list[str])
    is_open: asyncio.Event = field(default_factory=asyncio.Event)


@aj.job("brokers:wait", queue="work")
async def wait(ctx: aj.JobContext[Latch]) -> str:
    """Record the start, then wait until the latch opens."""
    ctx.app.started.append(ctx.run_id)
    await ctx.app.is_open.wait()
    return "done"


@aj.job("brokers:quick", queue="work")
async def quick() -> str:
    return "done"


JOBS: list[Any] = [wait, quick]


def notifier_of(runtime: aj.Runtime) -> RabbitNotifier:
    assert isinstance(runtime.broker, RabbitNotifier)
    return runtime.broker


def is_listening(runtime: aj.Runtime) -> bool:
    """Return whether the runtime is consuming from its RabbitMQ queues."""
    return "broker consume" not in runtime.health
