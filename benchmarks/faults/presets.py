"""Describe each system that `benchmarks.faults` tests: its servers, worker command and settings.

Each system has a `faults` module in `benchmarks.systems`, which only its workers and
its producer import. It defines `open_sender`, which prepares the schema or the queues
and yields a coroutine function that dispatches one job.
"""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks.systems import (
    ACTORJOBS,
    POSTGRESQL,
    RABBITMQ,
    VALKEY,
    actorjobs,
    celery,
    dramatiq,
    procrastinate,
    taskiq,
)

SLOTS = 8
"""The number of jobs that one worker runs concurrently."""
VARIABLE = "FAULTS_CONFIG"

Send = Callable[[str, float], Awaitable[object]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The settings that the driver passes to an adapter."""

    name: str
    """A unique name for queues and exchanges, because systems share the broker."""
    database: str
    broker: str
    options: dict[str, Any]
    is_sync: bool

    @classmethod
    def current(cls) -> Config:
        return cls(**json.loads(os.environ[VARIABLE]))


@dataclass(frozen=True, slots=True, kw_only=True)
class System:
    """A system and its settings."""

    name: str
    label: str
    module: str
    environment: str | None = None
    """The virtual environment in `.bench/`, or `None` for the driver's environment."""
    store: str | None = None
    broker: str | None = None
    worker: str
    """The arguments for `python -m`, where `{adapter}` is the adapter module."""
    options: dict[str, Any] = field(default_factory=dict)
    """The settings that differ from the system's defaults."""
    is_sync: bool = False
    """Whether to use a `def` handler, if the adapter has both kinds."""
    redelivery_seconds: float
    """The time after a fault within which the system's timers may still repeat a finished job."""
    faults: tuple[str, ...] | None = None
    """The faults in which a variant's setting matters, or `None` for all faults."""

    @property
    def adapter(self) -> str:
        return f"benchmarks.systems.{self.module}.faults"


_ACTORJOBS = System(
    name=ACTORJOBS,
    label="actorjobs",
    module=ACTORJOBS,
    store=POSTGRESQL,
    broker=RABBITMQ,
    worker=actorjobs.build_worker_command(),
    redelivery_seconds=35,
)


def _variant(name: str, setting: str, value: object, *faults: str) -> System:
    label = f"actorjobs, `{setting}={json.dumps(value)}`"
    return replace(_ACTORJOBS, name=f"{ACTORJOBS}-{name}", label=label, options={setting: value}, faults=faults)


def _celery(name: str, label: str, broker: str, options: dict[str, Any]) -> System:
    return System(
        name=name,
        label=label,
        module="celery",
        environment="celery-redis",
        broker=broker,
        worker=celery.build_worker_command(SLOTS),
        options=options,
        redelivery_seconds=45,
    )


_LATE_ACKS = {
    "task_acks_late": True,
    "task_reject_on_worker_lost": True,
    "worker_prefetch_multiplier": 1,
    "worker_cancel_long_running_tasks_on_connection_loss": True,
}
_QUORUM_QUEUE = {
    "task_default_queue_type": "quorum",
    "task_default_exchange_type": "topic",
    "broker_transport_options": {"confirm_publish": True},
}
_FAST_REDELIVERY = {"broker_transport_options": {"visibility_timeout": 30, "unacked_restore_throttle": 1}}

_ALL = [
    _ACTORJOBS,
    replace(
        _ACTORJOBS,
        name=f"{ACTORJOBS}-sync",
        label="actorjobs, `def` handler",
        is_sync=True,
        faults=("kill", "term", "freeze", "partition", "database", "database-long", "database-outlasted", "poison"),
    ),
    _variant("lease", "lease", 3, "kill", "freeze", "partition", "database"),
    _variant("continue", "on_lease_loss", "continue", "partition", "database-long"),
    _variant("wait", "dispatch_timeout", 30, "database", "database-long"),
    _celery("celery-rabbitmq", "Celery default, RabbitMQ", RABBITMQ, {}),
    _celery("celery-rabbitmq-durable", "Celery durable, RabbitMQ", RABBITMQ, _LATE_ACKS | _QUORUM_QUEUE),
    _celery("celery-valkey", "Celery default, Valkey", VALKEY, {}),
    _celery("celery-valkey-durable", "Celery durable, Valkey", VALKEY, _LATE_ACKS | _FAST_REDELIVERY),
    System(
        name="dramatiq",
        label="Dramatiq",
        module="dramatiq",
        environment="dramatiq",
        broker=RABBITMQ,
        worker=dramatiq.build_worker_command(1, SLOTS),
        options={"confirm_delivery": True},
        redelivery_seconds=20,
    ),
    System(
        name="taskiq",
        label="Taskiq",
        module="taskiq",
        environment="taskiq",
        broker=RABBITMQ,
        worker=taskiq.build_worker_command(SLOTS),
        options={"qos": SLOTS},
        redelivery_seconds=20,
    ),
    System(
        name="procrastinate",
        label="Procrastinate",
        module="procrastinate",
        environment="procrastinate",
        store=POSTGRESQL,
        worker=procrastinate.build_worker_command(SLOTS),
        options={"retry": 5, "retry_stalled_jobs_cron": "* * * * * */10"},
        redelivery_seconds=55,
    ),
    System(
        name="pgqueuer",
        label="PgQueuer",
        module="pgqueuer",
        environment="pgqueuer",
        store=POSTGRESQL,
        worker="{adapter}",
        options={
            "batch_size": SLOTS // 2,
            "max_concurrent_tasks": SLOTS,
            "restart_on_failure": True,
            "shutdown_on_listener_failure": True,
        },
        redelivery_seconds=65,
    ),
]

SYSTEMS = {system.name: system for system in _ALL}
